"""Random collectives under real MPI: kind, size, dtype, operation, algorithm, symmetric or not (or
on some ranks), in place or not, through segments or not, on sub-communicators too; a few of them
are refused, since a rank calls something else.

`make fuzz` runs 100,000 of them, with the ways between ranks forced on and off; the test suite some
hundreds. All ranks draw the same calls from one seed. Rank 0 prints how many went which way
(`pytest -rP`). Messages are tried by threads too, on a transport that reads late.

Long arrays repeat the numbers of PERIOD elements, which costs less than the collectives themselves.
Chunks and segments begin elsewhere in a period, so a misplaced one is seen. All sums are exact, so
their order does not matter.
"""

import contextlib
import os
from collections import Counter
from typing import NamedTuple

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.common.text import counted
from hpcai.common.xp import DTYPES
from hpcai.errors import RankMismatch
from tests.support.collectives import in_place
from tests.support.comm.late import LateTransport
from tests.support.comm.pacing import cut_finely
from tests.support.laws import OPS, assert_reduced, shares

HEAP = 1 << 21
PERIOD = 1021
COUNT = int(os.environ.get("HPCAI_FUZZ", "400"))
KINDS = ["allreduce"] * 8 + ["reduce_scatter", "allgather", "broadcast", "alltoall"] * 6
KINDS += ["iallreduce"] * 2 + ["refused"]
LENGTHS = [
    0,
    1,
    1,
    7,
    7,
    100,
    100,
    100,
    *[2000] * 4,
    *[16_000] * 4,
    50_000,
    50_000,
    150_000,
    150_000,
]
ALGORITHMS = ["auto"] * 3 + ["ring", "halving_doubling", "hierarchical", "mpi"]


class Drawn(NamedTuple):
    """One call; `symmetric` is "all", "some" or "none" of the ranks, `offset` where a symmetric
    array begins.
    """

    kind: str
    name: str
    op: str
    n: int
    symmetric: str
    algorithm: str
    offset: int
    staged_bytes: int
    root: int
    seed: int


def draw(rng):
    kind, name, op, n, more, symmetric, algorithm, offset, staged_bytes, root, seed = map(
        int, rng.integers(1 << 30, size=11)
    )
    return Drawn(
        KINDS[kind % len(KINDS)],
        list(DTYPES)[name % len(DTYPES)],
        OPS[op % len(OPS)],
        LENGTHS[n % len(LENGTHS)] + more % 5,
        ("none", "some", "all")[symmetric % 3],
        ALGORITHMS[algorithm % len(ALGORITHMS)],
        offset % 8,
        (0, 20_000, 1 << 30)[staged_bytes % 3],
        root,
        seed,
    )


def fitted(drawn, ranks):
    """The same call with an array that so many ranks can make: rows are alike, and the heap has
    room.
    """
    n = min(drawn.n, HEAP // DTYPES[drawn.name].itemsize - 8)
    return drawn._replace(n=n - n % ranks * (drawn.kind == "alltoall"))


class Parts(NamedTuple):
    """Each rank's array of n elements: a period, which is repeated."""

    periods: list[np.ndarray]
    n: int

    def of(self, rank, part=slice(None)):
        begin, end, _ = part.indices(self.n)
        return np.resize(np.roll(self.periods[rank], -begin), end - begin)

    def rolled(self, by):
        return self._replace(periods=[np.roll(period, by) for period in self.periods])


def parts_of(drawn, ranks):
    whole = shares(ranks, min(drawn.n, PERIOD), "i64", drawn.seed)
    scale = 1 if drawn.name.startswith("i") else 1 / 8  # sums of f16 do not overflow
    return Parts([(period * scale).astype(DTYPES[drawn.name]) for period in whole], drawn.n)


@pytest.mark.mpi
@pytest.mark.timeout(3000)
@pytest.mark.parametrize("per_node", [None, 1, 2])
def test_random_collectives_equal_numpy(comm, monkeypatch, per_node):
    if per_node is not None:
        monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
        comm = comm.split(0)
    rng = np.random.default_rng(int(os.environ.get("HPCAI_FUZZ_SEED", "0")))
    groups = [comm, comm.split(0, key=-comm.rank)]
    if comm.size > 2:
        groups += [comm.split(comm.rank % 2), comm.split(0 if comm.rank else None)]
    heap = [[g.symmetric_empty(HEAP, np.uint8) if g else None for _ in range(2)] for g in groups]
    ways = Counter()
    for _ in range(COUNT):
        which = int(rng.integers(len(groups)))
        drawn = draw(rng)
        if (group := groups[which]) is None:
            continue
        drawn = fitted(drawn, group.size)
        parts = parts_of(drawn, group.size)
        x = parts.of(group.rank)
        if drawn.symmetric == "all" or (
            drawn.symmetric == "some" and (group.rank + drawn.seed) % 2
        ):
            x = heap[which][drawn.seed % 2].view(DTYPES[drawn.name])[
                drawn.offset : drawn.offset + drawn.n
            ]
            x[:] = parts.of(group.rank)
        ways[way(group, drawn, x.nbytes)] += 1
        if group.shares_memory:
            # which not all processors have by default
            group._memory.native.both_ways = drawn.seed % 2 == 0
        with (
            group.staged_up_to(drawn.staged_bytes)
            if group.shares_memory
            else contextlib.nullcontext()
        ):
            call(group, drawn, x, parts)
    ways = comm.allgather_object(ways)[-1]  # the last rank is in all groups
    if comm.rank == 0:
        went = ", ".join(f"{count} {words}" for words, count in sorted(ways.items()))
        print(f"{counted(comm.size, 'rank')}: {ways.total()} collectives, no wrong byte: {went}")


@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.slow
def test_arrays_in_flight_are_not_written(size, monkeypatch):
    monkeypatch.setenv("HPCAI_NODE", "0")
    monkeypatch.setattr(threads, "ThreadTransport", LateTransport)
    cut_finely(monkeypatch, 800)

    def program(comm):
        rng = np.random.default_rng(size)
        for _ in range(COUNT // 10):
            drawn = draw(rng)
            algorithm = drawn.algorithm.replace("mpi", "ring")
            drawn = fitted(drawn._replace(n=min(drawn.n, 16_000), algorithm=algorithm), size)
            parts = parts_of(drawn, size)
            call(comm, drawn, parts.of(comm.rank), parts)

    threads.run(size, program)


def call(group, drawn, x, parts):
    """Make the call, and compare what it gives with numpy's."""
    kind = drawn.kind
    op = drawn.op
    algorithm = "auto" if drawn.algorithm == "auto" else "ring"
    if has_source(group, drawn):
        from_source(group, drawn, x, parts, algorithm)
    elif kind in ("allreduce", "iallreduce"):
        returned = in_place(getattr(group, kind), x, op, algorithm=drawn.algorithm)
        if kind == "iallreduce":
            returned.wait()
        check_reduced(x, parts, slice(None), drawn)
    elif kind == "reduce_scatter":
        check_reduced(
            group.reduce_scatter(x, op, algorithm=algorithm), parts, group.chunk(drawn.n), drawn
        )
    elif kind == "allgather":
        assert_same(in_place(group.allgather, x, algorithm=algorithm), gathered(group, parts))
    elif kind == "alltoall":
        group.alltoall(x.reshape(group.size, -1))
        assert_same(
            x, np.concatenate([parts.of(rank, group.chunk(drawn.n)) for rank in range(group.size)])
        )
    elif kind == "broadcast":
        root = drawn.root % group.size
        assert_same(group.broadcast(x, root, algorithm=algorithm), parts.of(root))
    else:
        refused(group, drawn, x)


def has_source(group, drawn):
    """Return whether this rank passes `out`. In a call none do, every other one, or all."""
    if drawn.kind == "allgather" and drawn.n % group.size:
        return False
    is_ordinary = drawn.kind in (
        "allreduce",
        "reduce_scatter",
        "allgather",
        "broadcast",
        "alltoall",
    )
    return is_ordinary and (False, group.rank % 2, True)[drawn.seed // 6 % 3]


def from_source(group, drawn, x, parts, algorithm):
    """As `call`, with `out`. x, which may be symmetric, is the source or the target."""
    kind = drawn.kind
    chunk = group.chunk(drawn.n)
    source, out = x.copy(), x
    if drawn.seed // 18 % 2:
        source, out = x[:], x.copy()
    out[:] = 77
    source.flags.writeable = False
    if kind == "allreduce":
        group.allreduce(source, drawn.op, out=out, algorithm=drawn.algorithm)
        check_reduced(out, parts, slice(None), drawn)
    elif kind == "reduce_scatter":
        group.reduce_scatter(source, drawn.op, out=out[chunk], algorithm=algorithm)
        check_reduced(out[chunk], parts, chunk, drawn)
    elif kind == "allgather":
        group.allgather(source[chunk], out, algorithm=algorithm)
        assert_same(out, gathered(group, parts))
    elif kind == "alltoall":
        group.alltoall(source.reshape(group.size, -1), out.reshape(group.size, -1))
        assert_same(out, np.concatenate([parts.of(rank, chunk) for rank in range(group.size)]))
    else:
        root = drawn.root % group.size
        assert_same(group.broadcast(source, root, out=out, algorithm=algorithm), parts.of(root))
    assert_same(source, parts.of(group.rank))


def check_reduced(result, parts, part, drawn):
    """The first period equals numpy's, the others the first."""
    first = slice(part.start or 0, (part.start or 0) + min(PERIOD, result.size))
    assert_reduced(
        result[:PERIOD],
        [parts.of(rank, first) for rank in range(len(parts.periods))],
        drawn.op,
        drawn.name,
    )
    assert_same(result[PERIOD:], result[:-PERIOD])


def assert_same(result, expected):
    if not np.array_equal(result, expected):
        # which says where, and takes as long as a collective
        np.testing.assert_array_equal(result, expected)


def gathered(group, parts):
    return np.concatenate(
        [parts.of(rank, group.chunk(parts.n, rank)) for rank in range(group.size)]
    )


def refused(group, drawn, x):
    """One rank calls with another operation: all are told, and nothing of it is left for the next
    call.
    """
    odd = drawn.root % group.size == group.rank
    with pytest.raises(RankMismatch) if group.size > 1 else contextlib.nullcontext():
        group.allreduce(x, OPS[(OPS.index(drawn.op) + odd) % len(OPS)])


def way(group, drawn, nbytes):
    """How the bytes go, in words (kernels/cpu/node/node.cpp decides)."""
    if drawn.kind == "refused":
        return "refused"
    if group.size == 1 or not nbytes:
        return "empty or of one rank"
    if not group.shares_memory or (drawn.algorithm != "auto" and drawn.kind != "alltoall"):
        return "by messages"
    if drawn.symmetric != "none" and nbytes > 512:
        return f"in symmetric arrays of {drawn.symmetric} ranks"
    if drawn.kind in ("allreduce", "iallreduce") and nbytes <= 8192:
        return "with the call"
    return (
        "by segments"
        if nbytes <= drawn.staged_bytes or not group.has_cross_memory_attach
        else "by cross-memory attach"
    )
