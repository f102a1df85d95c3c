"""The cost model, which chooses an algorithm between nodes and predicts its time.

A time is a sum of rounds x latency, bytes over the network x seconds per byte, bytes folded x
seconds per byte, and the node's own collectives, as in Thakur, Rabenseifner & Gropp, IJHPCA 19(1),
2005, doi:10.1177/1094342005051521. The amounts are counted in the schedules that run. The constants
are those of a fast fabric until `python -m hpcai.doctor --tune` fits them and writes them to a
cache; they hold for any number of nodes. The library's own MPI_Allreduce is a candidate only where
measured. On GPUs the same model has other constants (`on_gpus`).

The choice decides the order of the sums. So it never depends on a timing in the run, and all ranks
must use the same constants.

To *fold* is to reduce elementwise. The *opening* is the exchange in which ranks compare their calls
(algorithms/opening.py). A *lap* is a reduce-scatter or an all-gather, and a *rail* is one rank of
each node. The *library* is MPI.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms import counter, opening, table
from hpcai.comm.algorithms.schedule import FABRIC, Call, Pacing
from hpcai.comm.algorithms.table import SHORT, WorldShape
from hpcai.comm.base import tuning_cache
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.protocols import Transport, is_encrypted
from hpcai.comm.transport.mpi import ulfm
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array

FILE = "collectives"
"""The name of the constants' file in the tuning cache."""

SECOND_FILE = "allreduce"
"""Stored tunings may have this name too. It is only read."""

RING_LATENCIES = 4
"""The ring is chosen once a node's bytes of one step take this many latencies to send.

The ring uses only the links between neighbors. So it is preferred even if the model finds it slower
than recursive halving, by a fraction of up to 1 / RING_LATENCIES.
"""

IN_PLACE_LAPS = 0.25
"""The laps that a one-lap collective saves by sending its array in the opening.

It is less than 1 because that lap would move a part of the array in place, without copies.
"""

UNSEGMENTED = Pacing(segment_bytes=1 << 62, depth=1)
"""For counting: segments follow each other without a pause, so they add no rounds."""


class Constants(NamedTuple):
    """The costs of a machine, in seconds.

    Attributes:
        message_s: the latency of a message.
        network_byte_s: a byte over the network.
        fold_byte_s: a folded byte.
        node_call_s, node_byte_s: a collective on a node, and each byte in it.
        library_call_s, library_byte_s: MPI_Allreduce, and each byte in it; 0 if not measured.
        flag_s, system_call_s, memory_byte_s, crossing_byte_s: what a node's size adds to its
            collectives, as counted in `NodeWork`. They are assumptions, and 0 if `node_call_s` and
            `node_byte_s` were measured on a node of that size.
    """

    message_s: float = 2e-6
    network_byte_s: float = 0.05e-9
    fold_byte_s: float = 0.04e-9
    node_call_s: float = 5e-6
    node_byte_s: float = 0.2e-9
    library_call_s: float = 0.0
    library_byte_s: float = 0.0
    flag_s: float = 0.1e-6
    system_call_s: float = 1e-6
    memory_byte_s: float = 1 / 400e9
    crossing_byte_s: float = 1 / 100e9


ASSUMED = ("flag_s", "system_call_s", "memory_byte_s", "crossing_byte_s")
"""The constants that are neither fitted nor stored: one size of node cannot tell them apart."""


def with_measured_node(constants: Constants) -> Constants:
    """Return the constants for the size of node on which they were measured.

    The measured `node_call_s` and `node_byte_s` include the ASSUMED costs, which would otherwise
    count twice.
    """
    return constants._replace(**dict.fromkeys(ASSUMED, 0.0))


MAX_SHARING_CORES = 16
"""A step of a schedule is long enough for about so many threads of a rank."""


def with_cores(constants: Constants, cores: int) -> Constants:
    """Return the constants for ranks of so many cores, which share their folds and copies.

    Only constants that still have their defaults are divided, since a measurement includes the
    threads. The result is only for forecasts: if it chose algorithms, sums would depend on threads.
    """
    assumed = Constants()._asdict()
    shared = {
        name: assumed[name] / min(cores, MAX_SHARING_CORES)
        for name in ("fold_byte_s", "node_byte_s")
        if getattr(constants, name) == assumed[name]
    }
    return constants._replace(**shared)


class GpuCosts(NamedTuple):
    """The seconds that a GPU adds, with their Python. The defaults are assumptions for an A100.

    Attributes:
        launch_s: the host queues a kernel.
        event_s: it records an event, or makes a stream wait for one.
        wait_s: it waits for a short kernel that it has just queued.
        fold_byte_s: a folded byte.
    """

    launch_s: float = 15e-6
    event_s: float = 5e-6
    wait_s: float = 25e-6
    fold_byte_s: float = 3 / 1.3e12


GPU_FILE = "gpu_costs"
"""The file of the tuning cache that has the `GpuCosts`, by the kind of GPU and of host."""

NVLINK_BYTE_S = 1 / 230e9
"""The assumed seconds of a byte between the GPUs of a node."""


def load_gpu_costs(gpu_key: str) -> GpuCosts:
    """Return the costs that tuning has measured, or else the assumed ones."""

    def parse(entry: Mapping[str, Any]) -> GpuCosts:
        costs = GpuCosts(**entry)
        # A damaged cache must not put a NaN or a negative time into the choice.
        return costs if all(0 <= seconds < math.inf for seconds in costs) else GpuCosts()

    return tuning_cache.read(GPU_FILE, parse).get(gpu_key, GpuCosts())


def on_gpus(hosts: Constants, gpu: GpuCosts, per_node: int) -> Constants:
    """Return the constants for GPU arrays, on nodes of `per_node` ranks.

    A round of messages follows a kernel, for which the host must wait. In a collective on a node,
    the hosts meet twice, and each time a stream waits for the events of all ranks.
    """
    # MPI_Allreduce was timed on host arrays, and the ASSUMED costs are those of a host's memory.
    return with_measured_node(_without_library(hosts))._replace(
        message_s=hosts.message_s + gpu.launch_s + gpu.event_s + gpu.wait_s,
        fold_byte_s=gpu.fold_byte_s,
        node_call_s=gpu.launch_s + 2 * (hosts.node_call_s + per_node * gpu.event_s),
        node_byte_s=NVLINK_BYTE_S,
    )


TRANSFER_PER_LATENCY = 4
"""The transfer of a bucket or a stage takes about this many times as long as its latency.

A larger factor wastes less time on latency, but leaves fewer buckets to overlap.
"""


def efficient_bytes(layout: NodeLayout, constants: Constants, extra_s: float = 0.0) -> float:
    """Return the bytes of the shortest all-reduce whose transfer outweighs its latency.

    Callers size their buckets by it. On one node nothing is sent, and the result is infinite.

    extra_s: the caller's own latency.
    """
    nodes = len(layout.nodes)
    ring_steps = 2 * (nodes - 1)
    # A node of several ranks makes a reduce-scatter before the ring, and an all-gather after it.
    node_calls = 2 if layout.largest > 1 else 0
    latency_s = ring_steps * constants.message_s + node_calls * constants.node_call_s + extra_s
    byte_s = ring_steps / nodes * constants.network_byte_s
    return TRANSFER_PER_LATENCY * latency_s / byte_s if byte_s else math.inf


def _without_library(constants: Constants) -> Constants:
    """Return the constants with MPI_Allreduce marked as not measured.

    `choose_for` then never chooses the library.
    """
    return constants._replace(library_call_s=0.0, library_byte_s=0.0)


def _f32_allreduce(nbytes: int) -> Call:
    """Return the call that stands for any all-reduce of so many bytes; the model has no dtypes."""
    return Call("allreduce", length=ceil_div(nbytes, 4), itemsize=4)


@lru_cache(maxsize=256)
def terms(algorithm: str, nbytes: int, shape: WorldShape) -> list[float]:
    """Return the factor of each field of `Constants` in the time of an all-reduce of `nbytes`.

    The factors are counted in the schedule itself, so the model cannot disagree with what is sent.
    Building a schedule is slow on many nodes, hence the cache.

    >>> terms("ring", 1000, WorldShape(nodes=2, per_node=1, ranks=2))
    [3, 1008, 500, 0, 0, 0, 0, 0, 0, 0, 0]
    """
    if algorithm == "mpi":
        return _factors(library_call_s=1, library_byte_s=nbytes)
    layout = shape.layout()
    call = _f32_allreduce(nbytes)
    work = counter.work_of(table.build(layout, 0, call, algorithm, UNSEGMENTED), layout.domains)
    rails = table.rails(layout, call, algorithm)  # they share the node's link
    return terms_of(work, rails * work.sent_bytes)


def terms_of(work: counter.Work, link_bytes: float) -> list[float]:
    """Return the factors of `Constants` for a rank's work, while its node sends `link_bytes`.

    A time is linear in the constants, so that `fit` is one least-squares problem.
    """
    return _factors(
        message_s=work.rounds,
        network_byte_s=link_bytes,
        fold_byte_s=work.folded_bytes,
        node_call_s=work.node_calls,
        node_byte_s=work.node_bytes,
        flag_s=work.node.flags,
        system_call_s=work.node.system_calls,
        memory_byte_s=work.node.memory_bytes,
        crossing_byte_s=work.node.crossing_bytes,
    )


def _factors(**by_constant: float) -> list[float]:
    """Return the factors in the order of `Constants`, for a dot product; 0 for those not named."""
    return [by_constant.get(name, 0) for name in Constants._fields]


def predict(algorithm: str, nbytes: int, shape: WorldShape, constants: Constants) -> float:
    """Return the predicted seconds of an all-reduce of `nbytes` bytes."""
    return float(np.dot(terms(algorithm, nbytes, shape), constants))


def choose(nbytes: int, shape: WorldShape, constants: Constants) -> str:
    """Return the algorithm for an all-reduce of `nbytes` bytes.

    >>> [choose(nbytes, WorldShape(16, 1, 16), Constants()) for nbytes in (8, 1 << 20, 1 << 30)]
    ['short', 'halving_doubling', 'hierarchical']
    """
    return choose_for(_f32_allreduce(nbytes), shape, constants)


@lru_cache(maxsize=1024)
def choose_for(call: Call, shape: WorldShape, constants: Constants) -> str:
    """Return the algorithm for a call."""
    algorithm = _choose_schedule(call, shape, constants)
    # MPI's own algorithm is unknown, so it competes only where tuning has timed it.
    if call.kind == "allreduce" and constants.library_byte_s:
        nbytes = call.length * call.fold_itemsize
        library_s = predict("mpi", nbytes, shape, constants)
        # This schedule sends 16-bit floats as they are, while MPI and SHORT send them as f32.
        if algorithm != SHORT and table.sends_to_owners(shape.layout(), call, algorithm):
            nbytes = call.array.nbytes
        schedule_s = predict(algorithm, nbytes, shape, constants)
        if library_s < schedule_s:
            return "mpi"
    return algorithm


def _choose_schedule(call: Call, shape: WorldShape, constants: Constants) -> str:
    """Return the best of hpcai's own algorithms for a call.

    Halving and the ring send the same bytes, in log2 N and in N rounds a lap. So halving is for
    arrays whose time is mostly latency; see RING_LATENCIES.
    """
    if _is_short(call, shape, constants):
        return SHORT
    node_step_s = call.length * call.fold_itemsize / shape.nodes * constants.network_byte_s
    if call.kind == "alltoall":
        # Bundles forward the rows in log2 N rounds, in place of a message to each node. But a
        # byte then crosses log2(N) / 2 links, and all ranks of a node send.
        extra_s = node_step_s * shape.rails * (math.log2(shape.nodes) / 2 - 1)
        # Up to 4 nodes `extra_s` is not positive, but log2 N rounds then save at most one message.
        bundles_are_cheap = 0 < extra_s < constants.message_s / RING_LATENCIES
        return "halving_doubling" if bundles_are_cheap else "hierarchical"
    if shape.nodes <= 3:  # the ring takes no more rounds than halving
        return "hierarchical"
    is_latency_bound = node_step_s < RING_LATENCIES * constants.message_s
    if is_latency_bound or _ring_waits_for_folds(call, shape, constants):
        return "halving_doubling"
    return "hierarchical"


def _ring_waits_for_folds(call: Call, shape: WorldShape, constants: Constants) -> bool:
    """Return whether the ring's folds make it too slow.

    If a chunk is a single segment, the link idles during each fold. In recursive halving it idles
    only for the last segment of a round. A reduce-scatter is judged as an all-reduce, so that both
    fold in the same order.

    In a simulation of 1,024 nodes with one rail, such a ring took 1.7 times as long as halving.
    """
    chunk_bytes = call.length * call.fold_itemsize / (shape.rails * shape.nodes)
    # Other calls fold nothing, and a longer chunk is folded while its next segment travels.
    if call.kind not in ("allreduce", "reduce_scatter") or chunk_bytes > FABRIC.segment_bytes:
        return False
    rounds = math.ceil(math.log2(shape.nodes))
    steps = shape.nodes - 1
    folded_bytes = steps * chunk_bytes
    network_s = 2 * shape.rails * folded_bytes * constants.network_byte_s
    ring_s = network_s + 2 * steps * constants.message_s + folded_bytes * constants.fold_byte_s
    waited_bytes = min(folded_bytes, rounds * FABRIC.segment_bytes)
    halving_s = network_s + 2 * rounds * constants.message_s + waited_bytes * constants.fold_byte_s
    return ring_s > (1 + 1 / RING_LATENCIES) * halving_s


def _is_short(call: Call, shape: WorldShape, constants: Constants) -> bool:
    """Return whether to send the array in the opening.

    That saves the rounds of a lap or two, but moves the full array in each round.
    """
    nbytes = opening.payload_bytes(call, shape.ranks)
    rounds = math.ceil(math.log2(max(2, shape.nodes)))
    # A broadcast to more than 3 nodes is a scatter and an all-gather.
    has_two_laps = call.kind == "allreduce" or (call.kind == "broadcast" and shape.nodes > 3)
    laps = 2 if has_two_laps else IN_PLACE_LAPS
    # The opening sends and folds the array in every round, and copies it in and out. The laps would
    # send and fold it about once.
    extra_byte_s = (rounds - 1) * constants.network_byte_s + (rounds + 1) * constants.fold_byte_s
    extra_s = nbytes * extra_byte_s
    return (
        # On one node the opening has no exchange that could carry the array.
        shape.nodes > 1
        # The opening's receives have this fixed size, whatever the tuning says.
        and nbytes <= opening.SHORT_BYTES
        and extra_s <= laps * rounds * constants.message_s
    )


def fit(measured: Sequence[tuple[str, int, float]], shape: WorldShape) -> Constants:
    """Fit non-negative constants by least squares of the relative errors.

    Each measurement is (algorithm, bytes, seconds).

    Times span several orders of magnitude, so absolute errors would fit only the longest arrays.
    """
    seconds = np.array([time_s for _, _, time_s in measured])
    # Each row is divided by its time, so that the target is 1 and the errors are relative.
    rows = np.array([terms(name, nbytes, shape) for name, nbytes, _ in measured]) / seconds[:, None]
    # A constant that no measurement depends on keeps its default; a 0 would make that work free.
    # One size of node cannot tell the ASSUMED constants from `node_call_s` and `node_byte_s`.
    is_measured = rows.any(0) & ~np.isin(Constants._fields, ASSUMED)
    values = np.where(is_measured, 0.0, Constants())
    values[is_measured] = _nonnegative_lstsq(rows[:, is_measured])
    return with_measured_node(Constants(*values.tolist()))


def _nonnegative_lstsq(rows: Array) -> Array:
    """Solve rows @ values = 1 by least squares with values >= 0.

    Noise can make a cost negative, so that more work would seem faster. The most negative value is
    fixed at 0, and the others are fitted again, until none is negative.
    """
    # Columns count rounds or bytes. Scaling them keeps the units from deciding which one is
    # dropped.
    scale = np.abs(rows).max(0)
    active = np.arange(rows.shape[1])
    while len(active):
        # numpy 1 warns unless `rcond` is given.
        solved, *_ = np.linalg.lstsq(
            rows[:, active] / scale[active], np.ones(len(rows)), rcond=None
        )
        if (solved >= 0).all():
            break
        active = np.delete(active, solved.argmin())
    values = np.zeros(rows.shape[1])
    if len(active):
        values[active] = solved / scale[active]
    return values


class Selection(NamedTuple):
    """The shape of a communicator, the constants for it, and the constants' source (see `load`)."""

    shape: WorldShape
    constants: Constants
    source: str


def agree(transport: Transport, layout: NodeLayout) -> Selection:
    """Return the same selection on all ranks of `transport`; rank 0 reads the cache. Collective.

    Hosts may have different caches, and ranks with different constants would run different
    schedules for one call.
    """
    shape = WorldShape.of(layout)
    loaded = load(transport.describe(), shape) if transport.rank == 0 else None
    constants, source = transport.broadcast_object(loaded)
    if ulfm.enabled() or is_encrypted(transport):
        # the library's sums may be wrong if a rank fails, and are not encrypted
        constants = _without_library(constants)
    return Selection(shape, constants, source)


def key(library: str, shape: WorldShape) -> str:
    """Return the cache's key, which names the world shape, the machine and the MPI library.

    A home directory may serve several machines and MPIs, whose constants must not mix.
    """
    return f"{shape.ranks} ranks, {shape.nodes} nodes on {tuning_cache.machine()}; {library}"


def load(library: str, shape: WorldShape) -> tuple[Constants, str]:
    """Return the constants for this machine, and their source.

    The source is "tuned" (for this shape), "tuned for another shape", or "untuned". An untuned
    shape takes the constants of a tuned shape, except the library's, which hold for one shape only.
    """
    cache_key = key(library, shape)
    tuned = _read()
    if cache_key in tuned:
        return with_measured_node(tuned[cache_key]), "tuned"
    machine = cache_key.split(" on ", 1)[1]  # the processor and the MPI library; see `key`
    # Sorted, so that the choice, and with it the sums, does not depend on the order of tunings.
    for name in sorted(tuned):
        # -1, since a key of another version may have no " on ".
        if name.split(" on ", 1)[-1] == machine:
            return _for_other_job(name, tuned[name], shape.per_node), "tuned for another shape"
    return Constants(), "untuned"


def load_nearest(per_node: int) -> tuple[str, Constants] | None:
    """Return a cache key and constants for nodes of `per_node` ranks; None if nothing is tuned.

    It is for forecasts, and needs no running job. Unlike `load`, it accepts the entries of other
    machines, since a login node may have another processor than the job.
    """
    here = f" on {tuning_cache.machine()};"

    def preference(name: str) -> tuple[bool, int]:
        # Another processor has other costs, so its entry is only a fallback. A forecast is usually
        # for more nodes than any tuning had, so the tuning with the most is the nearest.
        _, nodes = _ranks_and_nodes(name)
        return here in name, nodes

    tuned = _read()
    if not tuned:
        return None
    # Sorted, so that a tie does not depend on the order of tunings.
    name = max(sorted(tuned), key=preference)
    return name, _for_other_job(name, tuned[name], per_node)


def _ranks_and_nodes(cache_key: str) -> tuple[int, int]:
    """Return the numbers of a key such as "8 ranks, 2 nodes on MACHINE; LIBRARY"; else zeros.

    A key of another form, as from another version, must not fail the job.
    """
    numbers = re.match("([0-9]+) ranks, ([0-9]+) nodes on ", cache_key)
    return (int(numbers[1]), int(numbers[2])) if numbers else (0, 0)


def _for_other_job(cache_key: str, constants: Constants, per_node: int) -> Constants:
    """Return an entry's constants for any number of nodes of `per_node` ranks.

    A measurement includes the ASSUMED costs only for its own size of node, and the time of
    MPI_Allreduce holds only for its own number of ranks.
    """
    ranks, nodes = _ranks_and_nodes(cache_key)
    if ranks == nodes * per_node:
        constants = with_measured_node(constants)
    return _without_library(constants)


def save(constants: Constants, library: str, shape: WorldShape) -> Path:
    """Add or replace the constants of this machine and shape in the cache; returns its path.

    Raises: OSError.
    """
    # The file also has the tunings of other machines and shapes, which must stay.
    entries = _read() | {key(library, shape): constants}
    return tuning_cache.write(FILE, {name: fitted(entry) for name, entry in entries.items()})


def fitted(constants: Constants) -> dict[str, float]:
    """Return the constants that tuning finds, by name.

    The ASSUMED ones are left out, so that they have their defaults for another size of node.
    """
    return {name: value for name, value in constants._asdict().items() if name not in ASSUMED}


def _read() -> dict[str, Constants]:
    """Return the cache's constants by key. An entry of FILE replaces one of SECOND_FILE."""

    def parse(entry: Mapping[str, Any]) -> Constants:
        # A value that is no number, or a field of a newer version, raises here. The cache then
        # skips that entry, and the job still runs.
        return Constants(**{name: float(value) for name, value in entry.items()})

    return tuning_cache.read(SECOND_FILE, parse) | tuning_cache.read(FILE, parse)
