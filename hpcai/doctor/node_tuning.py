"""`hpcai doctor --tune` on one node: time the ways of ordinary arrays, and cache the fastest."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import node_counter
from hpcai.comm.base.timing import seconds_of
from hpcai.comm.communicator import Communicator
from hpcai.comm.transport.shared_memory import staging, ways
from hpcai.comm.transport.shared_memory.node import Node
from hpcai.comm.transport.shared_memory.ways import Ways
from hpcai.common.text import format_size
from hpcai.doctor import tuning

SIZES = tuple(1 << k for k in range(10, 26))
"""Bytes of the arrays: 1 KiB to 32 MiB. Longer arrays go the way of the longest."""

FIRST_STAGED_BYTES = 16 << 10
"""Below this size only the all-reduce has several ways."""

TURNS = 15
"""How often each way is timed."""

GAIN = 0.95
"""MPI, or a shorter segment, must take at most this fraction of the time to be chosen."""

SEGMENTS = "segments"
ATTACH = "cross-memory attach"
MPI = "MPI"

ALL_STAGED = staging.uniform_limits(1 << 40)
NONE_STAGED = staging.uniform_limits(0)


class WaySetting(NamedTuple):
    """What makes a node's ranks take one way."""

    limits: staging.Limits
    ways: Ways


Table = dict[int, dict[str, float]]
"""For each size, the seconds of each way that exists for it."""


def tune(comm: Communicator, largest: int) -> int:
    """Time the ways, print them, and cache the best. Collective.

    Returns: the number of failures: 1 if the cache cannot be written, else 0.
    """
    memory = comm.dispatch.memory
    assert memory is not None
    sizes = [size for size in SIZES if size <= max(largest, FIRST_STAGED_BYTES)]
    tuned = Ways(_tune_segments(comm, memory, sizes[-1]))
    limits = {}
    for kind in staging.Limits._fields:
        table = {}
        for nbytes in sizes:
            if len(settings := _settings(memory, kind, nbytes, tuned)) > 1:
                table[nbytes] = way_times(comm, kind, nbytes, settings)
        if with_attach := {nbytes: row for nbytes, row in table.items() if ATTACH in row}:
            limits[kind] = _staged_limit(with_attach, getattr(memory.staged, kind))
        choices = {
            nbytes: _choice(row, is_staged=nbytes <= limits.get(kind, nbytes))
            for nbytes, row in table.items()
        }
        if kind == "allreduce":
            tuned = tuned._replace(mpi_sizes=_mpi_sizes(choices))
        if comm.rank == 0 and table:
            _print_table(kind, table, choices)

    all_limits = memory.staged._replace(**limits)
    if comm.rank == 0 and limits:
        listed = ", ".join(f"{kind} {format_size(nbytes)}" for kind, nbytes in limits.items())
        print(f"\nthrough segments up to: {listed}")
    if limits and tuning.save_to_cache(
        comm, lambda: staging.save(all_limits, comm.size), staging.key(comm.size)
    ):
        return 1
    return tuning.save_to_cache(comm, lambda: ways.save(memory.ways_key, tuned), memory.ways_key)


def describe(memory: Node) -> str:
    """Return the sizes that tuning has left to MPI, as the end of a sentence; "" without any."""
    sizes = sorted(memory.ways.mpi_sizes) if memory.allows_mpi else []
    starts = [size // 2 for size in sizes if size // 2 not in sizes]
    ends = [size for size in sizes if 2 * size not in sizes]
    ranges = [
        f"above {format_size(start)}" + (f" up to {format_size(end)}" if end <= SIZES[-1] else "")
        for start, end in zip(starts, ends, strict=True)
    ]
    return f"; as tuned, MPI sums f32 and f64 {', and '.join(ranges)}" if ranges else ""


def _settings(memory: Node, kind: str, nbytes: int, tuned: Ways) -> dict[str, WaySetting]:
    """Return the ways that exist for a call, by their names."""
    settings = {SEGMENTS: WaySetting(ALL_STAGED, tuned)}
    ranks = memory.transport.size
    is_long = ranks == 2 or nbytes > node_counter.min_staged_bytes(kind, ranks)
    may_attach = memory.has_cross_memory_attach and nbytes >= FIRST_STAGED_BYTES and is_long
    if may_attach and node_counter.suits_attach(kind, memory.domains):
        settings[ATTACH] = WaySetting(NONE_STAGED, tuned)
    if kind == "allreduce" and memory.allows_mpi:
        settings[MPI] = WaySetting(ALL_STAGED, tuned._replace(mpi_sizes=(nbytes,)))
    return settings


def _tune_segments(comm: Communicator, memory: Node, nbytes: int) -> int:
    """Return the best limit for the segments of an all-reduce, and print the times. Collective."""
    untuned = Ways().longest_segment
    if nbytes < tuning.LONG_BYTES:  # a short array says nothing about the segments of long ones
        return untuned
    longest = node_counter.allreduce_segment(nbytes, memory.domains, memory.threads)
    lengths = [longest >> shift for shift in range(4) if longest >> shift >= node_counter.SHORT]
    if len(lengths) < 2:
        return untuned
    settings = {format_size(length): WaySetting(ALL_STAGED, Ways(length)) for length in lengths}
    times = list(way_times(comm, "allreduce", nbytes, settings).values())
    best = times.index(min(times)) if min(times) <= GAIN * times[0] else 0
    if comm.rank == 0:
        print("\nmicroseconds of allreduce, by the length of a thread's segments")
        tuning.print_head(*settings, "choice")
        tuning.print_row(nbytes, *tuning.microseconds(times, 1), format_size(lengths[best]))
    return lengths[best] if best else untuned


def way_times(
    comm: Communicator, kind: str, nbytes: int, settings: Mapping[str, WaySetting]
) -> dict[str, float]:
    """Return a collective's seconds under each setting. Collective.

    The settings take turns, and the array is written before each call. Each time is the median of
    the slowest rank's times.
    """
    memory = comm.dispatch.memory
    assert memory is not None
    rows = 1 if kind == "allreduce" else comm.size
    x = np.zeros((rows, max(1, nbytes // 4 // rows)), np.float32)
    source = np.zeros_like(x)
    calls_per_turn = max(2, min(10, (1 << 21) // nbytes))
    samples: dict[str, list[float]] = {name: [] for name in settings}
    for _ in range(TURNS):
        for name, setting in settings.items():
            with memory.trying(*setting):
                for _ in range(calls_per_turn):
                    x[:] = source
                    samples[name].append(seconds_of(comm, lambda: _call(comm, kind, x)))
    return {name: statistics.median(seconds) for name, seconds in samples.items()}


def _call(comm: Communicator, kind: str, x: np.ndarray) -> object:
    """Make a call as "auto" does, whatever $HPCAI_ALGORITHM says."""
    return comm.collective(kind, x, "sum" if "reduce" in kind else "", 0, "auto")


def _staged_limit(table: Table, present: int) -> int:
    """Return the best limit. If segments win up to the last size, a higher one stays."""
    staged_s = [row[SEGMENTS] for row in table.values()]
    attached_s = [row[ATTACH] for row in table.values()]
    best = staging.best_limit(list(table), staged_s, attached_s)
    return max(best, present) if best == max(table) else best


def _choice(row: Mapping[str, float], is_staged: bool) -> str:
    own = SEGMENTS if is_staged or ATTACH not in row else ATTACH
    return MPI if MPI in row and row[MPI] <= GAIN * row[own] else own


def _mpi_sizes(choices: Mapping[int, str]) -> tuple[int, ...]:
    sizes = [nbytes for nbytes, choice in choices.items() if choice == MPI]
    if SIZES[-1] in sizes:
        sizes += [1 << k for k in range(SIZES[-1].bit_length(), ways.MAX_SIZE.bit_length())]
    return tuple(sizes)


def _print_table(kind: str, table: Table, choices: Mapping[int, str]) -> None:
    names: Sequence[str] = list(table[max(table)])
    print(f"\nmicroseconds of {kind}")
    tuning.print_head(*names, "choice")
    for nbytes, row in table.items():
        cells = (tuning.microseconds([row[name]], 1)[0] if name in row else "" for name in names)
        tuning.print_row(nbytes, *cells, choices[nbytes])
