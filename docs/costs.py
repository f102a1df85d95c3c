"""Communication costs of algorithms and reducers, for the page of algorithms.

tests/test_docs.py checks them by counting.

An array has n bytes (f32). Collectives run on N nodes; reducers on P ranks of one node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple


class Collective(NamedTuple):
    """A long collective, and the bytes that leave the busiest of N nodes of L ranks for an f32
    array of n bytes.
    """

    kind: str
    between_nodes: str
    bytes_in_words: str
    source: str
    nbytes: Callable[[int, int, int], float]


COLLECTIVES = (
    Collective(
        "allreduce",
        "a reduce-scatter, then an all-gather",
        "`2n(N-1)/N`",
        "Jia et al., arXiv:1807.11205",
        lambda N, L, n: 2 * n * (N - 1) / N,
    ),
    Collective(
        "reduce_scatter",
        "a lap of the ring, or recursive halving",
        "`n(N-1)/N`",
        "Patarasuk & Yuan, JPDC 69(2), 2009; Träff, arXiv:2410.14234",
        lambda N, L, n: n * (N - 1) / N,
    ),
    Collective(
        "allgather",
        "a lap of the ring, or recursive doubling",
        "`n(N-1)/N`",
        "",
        lambda N, L, n: n * (N - 1) / N,
    ),
    Collective(
        "broadcast",
        "a chain; medium arrays are scattered and gathered",
        "n; for medium arrays 2n at most",
        "",
        lambda N, L, n: n,
    ),
    Collective(
        "alltoall",
        "one message from each node to each rank; short ones in log2 N rounds",
        "`n(N-1)/N` for each rank of the node",
        "Bruck et al., IEEE TPDS 8(11), 1997",
        lambda N, L, n: L * n * (N - 1) / N,
    ),
)


class Compression(NamedTuple):
    """A choice of --compress: its error, its collective, and the bytes that a rank sends for m f32
    elements on P ranks.
    """

    choice: str
    error: str
    by: str
    bytes_in_words: str
    source: str
    nbytes: Callable[[int, int], float]


def _scattered(per_element: float) -> Callable[[int, int], float]:
    """Return the byte count of a scattered reduction: one payload on two ranks, 2(P-1)/P of a
    payload on more.
    """
    return lambda P, m: per_element * m * (1 if P <= 2 else 2 * (P - 1) / P)


COMPRESSIONS = (
    Compression("none", "none", "all-reduce", "`8m(P-1)/P`", "", lambda P, m: 8 * m * (P - 1) / P),
    Compression(
        "bf16",
        "2^-8 of each value",
        "wire format",
        "`4m(P-1)/P` and scales: 4 bytes for 256 elements",
        "",
        _scattered(2 + 4 / 256),
    ),
    Compression(
        "fp16",
        "2^-11 of each value",
        "wire format",
        "`4m(P-1)/P` and scales",
        "",
        _scattered(2 + 4 / 256),
    ),
    Compression(
        "fp8",
        "1/16 of each value",
        "wire format",
        "`2m(P-1)/P` and scales",
        "Micikevicius et al., arXiv:2209.05433",
        _scattered(1 + 4 / 256),
    ),
    Compression(
        "int8",
        "1/254 of the largest in a block of 256",
        "wire format",
        "`2m(P-1)/P` and scales",
        "Dettmers, arXiv:1511.04561",
        _scattered(1 + 4 / 256),
    ),
    Compression(
        "int4",
        "1/14 of the largest in a block of 256",
        "wire format",
        "`m(P-1)/P` and scales",
        "Alistarh et al., arXiv:1610.02132",
        _scattered(1 / 2 + 4 / 256),
    ),
    Compression(
        "fp8sr",
        "twice as much as fp8, without bias",
        "wire format",
        "as fp8",
        "",
        _scattered(1 + 4 / 256),
    ),
    Compression(
        "int8sr",
        "twice as much as int8, without bias",
        "wire format",
        "as int8",
        "",
        _scattered(1 + 4 / 256),
    ),
    Compression(
        "int4sr",
        "twice as much as int4, without bias",
        "wire format",
        "as int4",
        "",
        _scattered(1 / 2 + 4 / 256),
    ),
    Compression(
        "sign",
        "all but the sign and a block's mean magnitude",
        "wire format",
        "`m(P-1)/(4P)` and scales",
        "Seide et al., Interspeech 2014",
        _scattered(1 / 8 + 4 / 256),
    ),
    Compression(
        "int8sum",
        "half a level of 127 // P on either side",
        "all-reduce of integers",
        "`2(P-1)/P (m + m/64)`",
        "Li et al., NSDI 2024, arXiv:2302.08545",
        lambda P, m: 2 * (P - 1) / P * (m + m / 64),
    ),
    Compression(
        "dynamiq:5",
        "half a level of 2 to 8 bits, scaled for 16 elements",
        "scatter",
        "`5m(P-1)/(4P)` with scales",
        "after Han et al., arXiv:2602.08923",
        _scattered(5 / 8),
    ),
    Compression(
        "topk:0.01",
        "all but the largest hundredth",
        "gather",
        "8 bytes for each chosen element, times P-1",
        "Aji & Heafield, arXiv:1704.05021",
        lambda P, m: 0.08 * m * (P - 1),
    ),
    Compression(
        "randomk:0.01",
        "all but a random hundredth, in blocks of 64",
        "all-reduce of values",
        "`8(P-1)/P` for each chosen element",
        "Stich et al., arXiv:1809.07599",
        lambda P, m: 0.08 * m * (P - 1) / P,
    ),
    Compression(
        "reproducible",
        "2^-46 of the largest",
        "all-reduce of i64",
        "`16m(P-1)/P`",
        "after Demmel & Nguyen, ARITH 2013",
        lambda P, m: 16 * m * (P - 1) / P,
    ),
)


def table(name: str) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the header and the rows of the table "collectives" or "compression"."""
    if name == "collectives":
        head = ("call", "between the nodes", "bytes from a node", "source")
        return head, [
            (f"`{row.kind}`", row.between_nodes, row.bytes_in_words, row.source)
            for row in COLLECTIVES
        ]
    head = ("`--compress`", "what is lost", "how it travels", "bytes of a rank", "source")
    return head, [
        (f"`{row.choice}`", row.error, row.by, row.bytes_in_words, row.source)
        for row in COMPRESSIONS
    ]
