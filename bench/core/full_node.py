"""What an all-reduce moves on a node of 128 ranks, beside Open MPI's algorithms.

Nothing is run or timed.

python -m bench.core.full_node
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.output import print_header, print_row
from hpcai.comm.algorithms import node_counter
from hpcai.comm.algorithms.schedule import CACHE_LINE, Call, OnNode
from hpcai.comm.base import domains
from hpcai.common.text import format_bytes, format_size

RANKS = 128
DOMAINS = (2, 8)
SIZES = (8, 256, 4 << 10, 64 << 10, 1 << 20, 25 << 20, 256 << 20)
DISTANCES = [1 << bit for bit in range(RANKS.bit_length() - 1)]

Messages = Iterator[tuple[int, float]]
"""What a rank sends: to which peer, and which fraction of the array."""


def recursive_doubling(rank: int) -> Messages:
    for distance in DISTANCES:
        yield rank ^ distance, 1


def rabenseifner(rank: int) -> Messages:
    """Halve with the nearest peer first, and double on the way back."""
    for distance in DISTANCES * 2:
        yield rank ^ distance, 1 / (2 * distance)


def ring(rank: int) -> Messages:
    yield (rank + 1) % RANKS, 2 * (RANKS - 1) / RANKS


RIVALS = {"Rabenseifner": rabenseifner, "ring": ring, "recursive doubling": recursive_doubling}


def crossings(algorithm: str, count: int) -> float:
    """Return how many times the array passes between so many domains of consecutive ranks."""
    per_domain = RANKS // count
    return sum(
        fraction
        for rank in range(RANKS)
        for peer, fraction in RIVALS[algorithm](rank)
        if peer // per_domain != rank // per_domain
    )


def main() -> None:
    own_columns = ("hpcai", "its headers", "barriers", "flags polled", "system calls")
    print_header("domains", "n", *own_columns, *RIVALS)
    for count in DOMAINS:
        node = domains.in_blocks(RANKS, count)
        for nbytes in SIZES:
            step = OnNode("allreduce", Call("allreduce", nbytes // 4, 4).array, 4, range(RANKS), 0)
            work = node_counter.count(step, node)
            # A report goes up and the verdict down; with a short array also along the chain.
            lines = (3 if work.barriers == 1 else 2) * (count - 1) * work.barriers
            if work.barriers > 1 and nbytes <= node_counter.SHORT:  # the flags of turns
                lines += (count - 1) * min(RANKS // count, -(-nbytes // CACHE_LINE))
            print_row(
                count,
                format_size(nbytes),
                f"{work.crossing_bytes / nbytes:.0f} n",
                format_bytes(lines * CACHE_LINE),
                f"{work.barriers:,}",
                node_counter.polled_flags(node),
                work.system_calls,
                *(f"{crossings(name, count):.3g} n" for name in RIVALS),
            )


if __name__ == "__main__":
    main()
