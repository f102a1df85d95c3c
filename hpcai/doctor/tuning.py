"""`hpcai doctor --tune`: time the algorithms of collectives here, and cache the result."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from hpcai.comm.algorithms.table import SHORT, WorldShape
from hpcai.comm.base import tuning_cache
from hpcai.comm.base.levels import has_two_levels
from hpcai.comm.base.protocols import is_encrypted
from hpcai.comm.base.timing import Work, seconds_of
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import cost_model
from hpcai.comm.gpu import winners
from hpcai.comm.gpu.device import device_of
from hpcai.comm.transport.shared_memory import staging
from hpcai.comm.watchdog import streams
from hpcai.common.text import format_size
from hpcai.errors import UsageError
from hpcai.ops.gpu import collective_launches, device
from hpcai.reduce import measure_seconds

SIZES = tuple(8**k for k in range(1, 10))
"""Bytes of the arrays that --tune reduces: 8 B to 128 MiB."""

LONG_BYTES = 1 << 20
"""An array of so many bytes is long: the ranks have then chosen how such arrays travel."""

MAX_RING_RANKS = 256
"""With more ranks, and several on a node, the ring through all of them is too slow to try."""

TURN_S = 0.4
"""The time for one algorithm at one size."""

LONGEST_S = 1.0
"""After a call that takes this long, no larger sizes are tried."""


def tune(comm: Communicator, largest: int) -> int:
    """Time the algorithms, fit the cost model's constants, and print and cache them. Collective.

    It is for ranks that do not all share memory; node_tuning.py is for those.

    Returns: the number of failures: 1 if the cache cannot be written, else 0.
    """
    if comm.size == 1:
        if comm.rank == 0:
            print("\nnothing to tune with 1 rank: start 2 or more, on one node or several")
        return 0
    shape = comm.selection().shape
    names = runnable(comm)
    timings = [(name, nbytes, seconds) for nbytes, name, seconds in measure(comm, names, largest)]
    overhead_s = checking_s(comm)
    auto_timings = []  # the times under "auto", which skips the checks of a named algorithm
    for name, nbytes, seconds in timings:
        if name != "mpi":
            seconds = max(seconds - overhead_s, seconds / 20)  # stays positive despite noise
        auto_timings.append((name, nbytes, seconds))
    constants = cost_model.fit(auto_timings, shape)
    if comm.rank == 0:
        show(timings, names, shape, constants)
    library = comm.transport.describe()
    return save_to_cache(
        comm,
        lambda: cost_model.save(constants, library, shape),
        cost_model.key(library, shape),
    )


def tune_gpus(comm: Communicator, largest: int) -> int:
    """If all ranks have GPUs, cache their costs, and the fastest all-reduce for each size.

    Return the number of failures. Collective.
    """
    local_rank = comm.split_by_node().rank
    try:
        xp = comm.on_all(lambda: device.gpu(local_rank))
    except UsageError:
        return 0
    names = runnable(comm)
    if not names:
        return 0
    transfers = device_of(comm, xp)
    transfers.winners = {}  # so that "auto" is the untuned choice
    transfers.speaks = False  # its advice is to tune
    costs = gpu_costs(comm, xp, min(largest, SIZES[-1]))
    transfers.use_costs(costs)
    if not comm.shares_memory:
        names.insert(0, "auto")
    elif not transfers.why:
        names = ["node"]  # the others make the host wait, which costs a step more than shows here
    nccl = "the job encrypts its messages" if is_encrypted(comm.transport) else transfers.nccl
    if not isinstance(nccl, str):
        names.append("nccl")
    times = defaultdict[int, dict[str, float]](dict)
    for nbytes, name, seconds in measure(comm, names, largest, xp):
        times[nbytes][name] = seconds
    fastest = {nbytes: min(row, key=row.__getitem__) for nbytes, row in times.items()}
    if comm.rank == 0:
        print(f"\nmicroseconds on GPUs{'' if 'nccl' in names else f' (without NCCL: {nccl})'}")
        print_head(*names, "choice")
        for nbytes, row in times.items():
            print_row(nbytes, *microseconds(row.values()), fastest[nbytes])
        print_constants(costs._asdict())
    if max(fastest) < LONG_BYTES:  # short arrays say nothing about longer ones
        fastest[8 * max(fastest)] = "auto"

    def save() -> object:
        tuning_cache.write(cost_model.GPU_FILE, {transfers.hardware: costs._asdict()})
        return winners.save(transfers.key, fastest)

    return save_to_cache(comm, save, transfers.key)


def gpu_costs(comm: Communicator, xp: Any, fold_bytes: int) -> cost_model.GpuCosts:
    """Measure the slowest rank's launches, events, waits and folds. Collective."""
    x = xp.zeros(max(1, fold_bytes // 4), np.float32)
    event = xp.cuda.Event(disable_timing=True)

    def launch(nbytes: int = 4) -> None:
        start = device.address(x)
        collective_launches.fold_pair(start, start, start, nbytes, x.dtype, "sum", 1).run(xp)

    def step(nbytes: int = 4) -> None:
        launch(nbytes)
        event.record()
        streams.synchronize(event, comm.transport, "a trial of the GPU")

    calls = launch, event.record, step, lambda: step(x.nbytes)
    launch_s, event_s, step_s, fold_s = (measure_seconds(comm, call, 10) for call in calls)
    wait_s = max(0.0, step_s - launch_s - event_s)
    costs = cost_model.GpuCosts(launch_s, event_s, wait_s)
    if fold_s > 2 * step_s:  # else the array is too short to tell
        costs = costs._replace(fold_byte_s=(fold_s - step_s) / x.nbytes)
    return costs


def checking_s(comm: Communicator) -> float:
    """Return the seconds that checks add to a call that names its algorithm. Collective."""
    calls = [_reduction(comm, np.zeros(0, np.float32), name) for name in ("ring", "auto")]
    timings = [[seconds_of(comm, call, 20) for call in calls] for _ in range(5)]
    named_s, auto_s = np.median(timings, axis=0)
    return max(0.0, float(named_s - auto_s))


def format_limits(limits: staging.Limits) -> str:
    """Return limits such as "allreduce 8 MiB, broadcast 128 KiB"."""
    return ", ".join(f"{kind} {format_size(nbytes)}" for kind, nbytes in limits._asdict().items())


def save_to_cache(comm: Communicator, save: Callable[[], object], key: str) -> int:
    """Write the tuning result on rank 0, and print its path.

    Return the number of failures. Collective.
    """
    try:
        path = comm.on_root(save)
    except OSError as error:
        if comm.rank == 0:
            print(
                f"hpcai.doctor: error: what was tuned could not be kept: {error}; set HPCAI_CACHE "
                "to a folder",
                file=sys.stderr,
            )
        return 1
    if comm.rank == 0:
        print(f"\nkept in {path} for {key}")
    return 0


def runnable(comm: Communicator) -> list[str]:
    """Return the names of the algorithms that can run among these ranks; empty for one rank."""
    if comm.size == 1:
        return []
    names = ["node"] if comm.shares_memory else []
    two_levels = has_two_levels(comm.layout)
    if not two_levels or comm.size <= MAX_RING_RANKS:
        names.append("ring")
    names.append("halving_doubling")
    if two_levels:
        names.append("hierarchical")
    if hasattr(comm.transport, "library_allreduce") and not is_encrypted(comm.transport):
        names.append("mpi")
    return names


def measure(
    comm: Communicator, names: list[str], largest: int, xp: Any = np
) -> Iterator[tuple[int, str, float]]:
    """Yield (bytes, algorithm, seconds a call). Collective.

    The algorithms take turns at each size. The seconds are the median over all rounds of the
    slowest rank's time. Ranks connect to their neighbors at the first long array, so each algorithm
    reduces a long array first.
    """
    for name in names:
        seconds_of(comm, _reduction(comm, xp.zeros(LONG_BYTES // 4, np.float32), name))
    for nbytes in [size for size in SIZES if size <= max(largest, SIZES[0])]:
        x = xp.zeros(max(1, nbytes // 4), np.float32)
        calls = [_reduction(comm, x, name) for name in names]
        first_call_s = [seconds_of(comm, call) for call in calls]
        rounds = int(np.clip(TURN_S / max(first_call_s), 3, 30))
        counts = [int(np.clip(2e-3 / seconds, 1, 20)) for seconds in first_call_s]  # for about 2 ms
        turns = list(zip(calls, counts, strict=True))
        times = [[seconds_of(comm, *turn) for turn in turns] for _ in range(rounds)]
        for name, seconds in zip(names, np.median(times, axis=0).tolist(), strict=True):
            yield nbytes, name, seconds
        if max(first_call_s) > LONGEST_S:
            return


def _reduction(comm: Communicator, x: np.ndarray, name: str) -> Work:
    return lambda: device.synchronize(comm.allreduce(x, algorithm=name, out=x))


def show(
    measured: list[tuple[str, int, float]],
    names: list[str],
    shape: WorldShape,
    constants: cost_model.Constants,
) -> None:
    """Print the measured times, the fitted model's choice, and its loss against the fastest."""
    times = {(name, nbytes): seconds for name, nbytes, seconds in measured}
    print_head(*(f"{name}, us" for name in names), "choice", "slower than the best by")
    for nbytes in sorted({nbytes for _, nbytes, _ in measured}):
        row = {name: times[name, nbytes] for name in names}
        choice = cost_model.choose(nbytes, shape, constants)
        # With one rank on each node, the hierarchical algorithm is the ring.
        timed_as = "ring" if choice == "hierarchical" and choice not in row else choice
        slower = "" if choice == SHORT else f"{row[timed_as] / min(row.values()) - 1:.0%}"
        print_row(nbytes, *microseconds(row.values()), choice, slower)
    print_constants(cost_model.fitted(constants))


def print_constants(by_name: dict[str, float]) -> None:
    """Print constants of the cost model on a line of their own."""
    print("\n" + ", ".join(f"{name} {value:.3g}" for name, value in by_name.items()))


def print_head(*titles: str) -> None:
    """Begin a Markdown table that has a row for each size."""
    print("\n| bytes", *titles, sep=" | ", end=" |\n")
    print("|---|" + "---|" * len(titles))


def print_row(nbytes: int, *cells: str) -> None:
    """Print the row of a size."""
    print(f"| {format_size(nbytes)} | {' | '.join(cells)} |")


def microseconds(times: Iterable[float], decimals: int = 0) -> list[str]:
    """Format seconds as microseconds."""
    return [f"{1e6 * seconds:,.{decimals}f}" for seconds in times]
