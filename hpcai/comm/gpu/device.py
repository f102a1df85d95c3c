"""Collectives on GPU arrays.

A communicator makes its `Device` in its first collective on such an array, on all ranks.

The ranks compare their calls in host memory. Then the ranks of one node work in each other's GPU
memory (node.py), and ranks on several nodes run schedules on the GPU executor (executor.py). NCCL
takes what the user or tuning has given it (nccl.py, winners.py).
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

import numpy as np

from hpcai.comm.algorithms import node_messages, schedule
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import Builder, Call, Pacing, Rail, Schedule, Span
from hpcai.comm.algorithms.table import WorldShape
from hpcai.comm.base import tuning_cache, votes
from hpcai.comm.base.protocols import SplittableComm, is_encrypted
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.dispatch import Dispatch
from hpcai.comm.executors.plan_cache import Plan
from hpcai.comm.executors.python import Buffers, Routine
from hpcai.comm.executors.runner import call_of
from hpcai.comm.gpu import memory, mpi_aware, peers, pinned, winners, workspace
from hpcai.comm.gpu.direct import NodeCall
from hpcai.comm.gpu.executor import GpuExecutor
from hpcai.comm.gpu.nccl import STALL_ADVICE, Carrier, Nccl, network_warning
from hpcai.comm.gpu.node import ELEMENTWISE, NodeGpus
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.watchdog import streams
from hpcai.comm.watchdog.guard import CallGuard
from hpcai.common import log
from hpcai.common.text import counted
from hpcai.common.xp import Array, copy_into, namespace, on_host, to_host
from hpcai.errors import UsageError
from hpcai.ops import wire
from hpcai.ops.gpu.device import address

# Reasons for the lack of peer access that need no warning.
TURNED_OFF = "$HPCAI_REACH says so"
NOT_SHARED = "the hosts share no memory"


class DeviceComm(SplittableComm, Protocol):
    """The part of a communicator that a Device uses."""

    family: Any
    guard: CallGuard
    dispatch: Dispatch

    def compressed_mean(
        self, call: CompressedCall, runs: Sequence[Array], residual: Array | None, key: int = ...
    ) -> float:
        """As Communicator.compressed_mean."""

    def collective(self, kind: str, x: Any, op: str, root: int, algorithm: str) -> Any:
        """As Communicator.collective."""

    def symmetric_empty(self, shape: int | Sequence[int], dtype: Any = ...) -> Array:
        """As Communicator.symmetric_empty."""


class Device:
    """Exchanges GPU arrays between the ranks of one communicator.

    Attributes:
        gpu: the GPU on which it works: that of the communicator's first GPU array.
        peers: the GPUs of this rank's node; None if it is alone there or cannot address them.
        why: why the ranks of some node cannot address each other's GPUs; else empty.
        mpi_takes_gpus: whether messages between nodes are sent from GPU memory.
        winners: the all-reduce algorithms that "auto" takes, by size (winners.py).
        constants: of the cost model, which chooses the other algorithms, and stages and buckets.
        speaks: whether this rank tells the user about slow ways.
    """

    def __init__(self, comm: DeviceComm, xp: Any, carrier: Carrier | None = None):
        """Collective.

        Args:
            xp: the arrays' library.
            carrier: another library's communicator of these ranks. It takes all that NCCL can.
        """
        self.comm = comm
        self.xp = xp
        self.gpu = xp.cuda.Device()
        # Of many small groups, only that of the job's first rank gives notices.
        family = [other.dispatch for other in list(comm.family) if hasattr(other, "layout")]
        is_large = all(2 * comm.size >= other.size and not other.device for other in family)
        job_ranks = comm.transport.ranks
        self.speaks = job_ranks[comm.rank] == (min(job_ranks) if is_large else 0)
        neighbors = comm.layout.nodes[comm.layout.node_of(comm.rank)]
        self.peers, why = self._attach() if len(neighbors) > 1 else (None, "")
        self.why = votes.first(comm.transport, why) or ""
        self._warn_no_peer_access("" if carrier else self.why)
        self._warn_of_idle_gpus(max(other.layout.largest for other in family))
        self.mpi_takes_gpus = mpi_aware.takes_gpus(comm.transport)
        out_of_reach = neighbors if self.peers is None else ()  # MPI would need IPC too
        staged = out_of_reach if self.mpi_takes_gpus else range(comm.size)
        self._node = None if self.peers is None else NodeGpus(self.peers, comm.dispatch.meet)
        self._workspace = None if self.peers is None else workspace.Workspace(self.peers)
        self._last_work = streams.WatchedWork(comm.transport, xp.cuda.Event(disable_timing=True))
        self._executor = GpuExecutor(comm.transport, xp, self._node, staged, self._last_work.event)
        self._bounce: pinned.BounceBuffer | None = None
        self._nccl: Nccl | str | None = None
        loaded = None if comm.rank else winners.load(self.key, comm.transport, comm.shares_memory)
        self.winners: dict[int, str] = comm.transport.broadcast_object(loaded) or {}
        costs = None if comm.rank else cost_model.load_gpu_costs(self.hardware)
        self.use_costs(comm.transport.broadcast_object(costs))
        if carrier is not None:
            self._nccl = Nccl(comm.transport, xp, carrier)
            self._last_work.advice = STALL_ADVICE
            self.winners = winners.ALL_NCCL
        reason = f" (HPCAI_GPU_MPI={os.environ.get('HPCAI_GPU_MPI') or 'auto'})"
        reason = reason if len(comm.layout.nodes) > 1 else ""
        comm.dispatch.log.tell("GPU arrays, unless NCCL takes them: %s%s", self.paths, reason)

    def use_costs(self, costs: cost_model.GpuCosts) -> None:
        """Plan new calls with these costs, which are equal on all ranks."""
        comm = self.comm
        selection = None if comm.shares_memory else comm.dispatch.runner.selection
        hosts = selection.constants if selection else cost_model.Constants()
        self.constants = cost_model.on_gpus(hosts, costs, comm.layout.largest)

    @property
    def paths(self) -> str:
        """How arrays travel between the ranks, in words."""
        paths = []
        if self.why:
            paths.append(f"pinned host memory on a node, since CUDA IPC is not used ({self.why})")
        elif self.comm.layout.largest > 1:
            paths.append("CUDA IPC on a node")
        if len(self.comm.layout.nodes) > 1:
            way = "CUDA-aware MPI" if self.mpi_takes_gpus else "pinned host memory"
            paths.append(way + " between nodes")
        return ", ".join(paths)

    @property
    def _gpu_name(self) -> str:
        return str(self.xp.cuda.runtime.getDeviceProperties(self.gpu.id)["name"].decode())

    @property
    def hardware(self) -> str:
        """What its `GpuCosts` depend on."""
        return f"{self._gpu_name} on {tuning_cache.machine()}"

    @property
    def key(self) -> str:
        """What the times of its algorithms depend on."""
        comm = self.comm
        shape = f"{counted(comm.size, 'rank')}, {counted(len(comm.layout.nodes), 'node')}"
        return f"{shape} with {self._gpu_name}; {self.paths}; {comm.transport.describe()}"

    @property
    def nccl(self) -> Nccl | str:
        """NCCL's communicator of these ranks, or why there is none. The first use is collective."""
        if is_encrypted(self.comm.transport):
            return "it would not encrypt its messages"
        if self._nccl is None:
            try:
                self._nccl = Nccl(self.comm.transport, self.xp)
            except peers.GpuSetupError as error:
                self._nccl = str(error)
            else:
                self._last_work.check = self._nccl.check
                self._last_work.advice = STALL_ADVICE
                if len(self.comm.layout.nodes) > 1 and (warning := network_warning()):
                    self._notice(warning)
        return self._nccl

    @functools.cached_property
    def _nccl_executor(self) -> GpuExecutor:
        comm = self.comm
        nccl = self._require_nccl()
        last_event = self._last_work.event
        node = None
        if self.peers is not None:
            fence = nccl.fence(comm.layout.nodes[comm.layout.node_of(comm.rank)], last_event)
            node = NodeGpus(self.peers, comm.dispatch.meet, fence)
        return GpuExecutor(comm.transport, self.xp, node, (), last_event, nccl)

    @functools.cached_property
    def _shape(self) -> WorldShape:
        return WorldShape.of(self.comm.dispatch.runner.layout)

    def _attach(self) -> tuple[peers.Peers | None, str]:
        """Return the node's peers, or None and the reason why there is no peer access."""
        comm = self.comm
        if os.environ.get("HPCAI_REACH") == "0":
            return None, TURNED_OFF
        node = comm.transport if comm.shares_memory else comm.dispatch.runner.node_transport
        if node is None or not (comm.shares_memory or comm.dispatch.runner.memory is not None):
            return None, NOT_SHARED
        if ulfm.enabled():  # nothing ends a stream's wait for an event whose process has died
            return None, "under ULFM a GPU might wait forever for a failed rank"
        node_peers, why = peers.attach(node, self.xp)
        if node_peers is not None and not comm.shares_memory and node_peers.segments() is None:
            # Schedules between nodes need the segments.
            return None, node_peers.refusal
        return node_peers, why

    def _notice(self, message: str) -> None:
        if self.speaks:
            log.notice_once(message)

    def _warn_no_peer_access(self, why: str) -> None:
        if why not in ("", TURNED_OFF, NOT_SHARED):
            remedy = "; under Slurm, give srun --gpus-per-node or --gres-flags=allow-task-sharing"
            self._notice(
                f"GPUs of a node do not reach each other's memory ({why}): arrays go through the "
                f"hosts, more slowly{'' if ulfm.enabled() or 'memory' in why else remedy}"
            )

    def _warn_of_idle_gpus(self, job_ranks_per_node: int) -> None:
        """Tell if the ranks of a node share a GPU although they see more. Collective."""
        comm = self.comm
        node = (
            comm.transport if len(comm.layout.nodes) == 1 else comm.dispatch.runner.node_transport
        )
        if node is not None:
            used = set(node.exchange(self.gpu.pci_bus_id))
            visible = self.xp.cuda.runtime.getDeviceCount()
            may_be_others = job_ranks_per_node > max(node.size, visible)  # who use the rest
            if len(used) < min(node.size, visible) and not may_be_others:
                self._notice(
                    f"the ranks of a node use {len(used)} of its {visible} GPUs; before the first "
                    f"array, call cupy.cuda.Device(comm.split_by_node().rank % {visible}).use()"
                )

    @contextlib.contextmanager
    def holding(self, arrays: Sequence[Any]) -> Iterator[list[Any]]:
        """Yield the arrays on `gpu`, which is current meanwhile. Copies are written back."""
        with self.gpu:
            streams.latest_gpu = self.gpu.use()  # a new thread has no context, which MPI needs
            here = list(arrays)
            moved = [i for i, x in enumerate(arrays) if x is not None and x.device != self.gpu]
            for i in moved:
                log.notice_once(
                    f"a communicator works on the GPU of its first array, {self.gpu.id}, so arrays "
                    "on others go through the host, more slowly; give each GPU a comm.split(0)"
                )
                here[i] = self.xp.asarray(to_host(arrays[i]))
            yield here
            for i in moved:
                copy_into(arrays[i], here[i])

    def begin(self, x: Array) -> None:
        """Begin a collective on `x`, before the ranks compare their calls."""
        # the last call may have used another stream
        self.xp.cuda.get_current_stream().wait_event(self._last_work.event)
        if self.peers is not None and self.comm.shares_memory:
            self.peers.publish(address(x) if x.size else 0)
        if self.peers is not None and x.nbytes > workspace.MIN_EXACT_BYTES:
            self.peers.publish_bucket([address(x)])

    def _in_workspace(
        self, flat: Array, may_move: bool
    ) -> contextlib.AbstractContextManager[list[Array] | None]:
        """Return `Workspace.holding` for a long array that `begin` got; else a context of None."""
        if not may_move or self._workspace is None or flat.nbytes <= workspace.MIN_EXACT_BYTES:
            return contextlib.nullcontext()
        assert self.peers is not None
        return self._workspace.holding([flat], self.peers.buckets_lie_alike())

    def run(
        self, kind: str, flat: Array, op: str, root: int, algorithm: str, is_published: bool = False
    ) -> None:
        """Run the collective on a contiguous 1-d array, after all ranks have compared their calls.

        is_published: whether `begin` got this array with these values; equal on all ranks.
        """
        algorithm, may_round = self.resolve(kind, flat.nbytes, algorithm)
        is_on_node = self.comm.shares_memory and algorithm in ("auto", "node")
        self._last_work.begin()
        if self.comm.dispatch.log.was_on:
            self._log_call(kind, flat, op, root, algorithm, is_on_node)
        if algorithm == "nccl":
            nccl = self._require_nccl()
            with self._last_work.watching(kind):  # NCCL blocks while it connects
                nccl.run(kind, flat, op, may_round)
            return
        if algorithm == "mpi":
            self._by_hosts(kind, flat, op, root, algorithm)
        elif not is_on_node:
            self._by_schedule(kind, flat, op, root, algorithm, is_published)
        elif not self._run_on_node(kind, flat, op, root, is_published):
            self._by_hosts(kind, flat, op, root, algorithm)
        self._last_work.watch(kind)

    def resolve(self, kind: str, nbytes: int, algorithm: str) -> tuple[str, bool]:
        """Return a call's algorithm after tuning, and whether NCCL may round its partial sums."""
        may_round = algorithm == "nccl" or self.winners == winners.ALL_NCCL  # the user's choice
        may_round &= kind == "allreduce"  # ZeRO and tensor parallelism keep their sums in f32
        if algorithm == "auto" and kind in checks.NCCL_KINDS:
            winner = self._winner(nbytes)
            if kind == "allreduce" or winner == "nccl":  # the others are halves of an all-reduce
                algorithm = winner
        return algorithm, may_round

    def _log_call(
        self, kind: str, flat: Array, op: str, root: int, algorithm: str, is_on_node: bool
    ) -> None:
        if is_on_node:
            algorithm = "node"
        elif algorithm == "auto":
            call = call_of(kind, flat, op, root, self.comm.size)
            algorithm = cost_model.choose_for(call, self._shape, self.constants)
        way = f"algorithm {algorithm}, on GPUs"
        self.comm.dispatch.log.call(kind, op, flat.dtype, flat.nbytes, way)

    def _winner(self, nbytes: int) -> str:
        """Return the all-reduce that tuning or the user has chosen for this size, or "auto"."""
        algorithm = winners.nearest(self.winners, max(1, nbytes)) if self.winners else "auto"
        if algorithm == "nccl" and isinstance(self.nccl, str):
            self._notice(f"NCCL is not used: {self.nccl}")
            return "auto"
        return algorithm

    def _by_schedule(
        self, kind: str, flat: Array, op: str, root: int, algorithm: str, is_published: bool
    ) -> None:
        """Run the collective by messages, on the GPU executor."""
        call = call_of(kind, flat, op, root, self.comm.size)
        if algorithm == "auto":
            algorithm = cost_model.choose_for(call, self._shape, self.constants)
        program = self._program(
            self._executor, call, algorithm, _real_dtype(flat.dtype), checks.FOLD_NAMES[op]
        )
        # A reduce-scatter would gain nothing, since its node sums a sorted copy.
        may_move = is_published and kind == "allreduce" and program.uses_node
        with self._in_workspace(flat, may_move) as held:
            self._executor.run(program, tuple(held or [flat]), kind)

    def run_compressed(
        self, call: CompressedCall, arrays: Buffers, key: int, by_nccl: bool
    ) -> None:
        """Run a call in a wire format, after all ranks have published and compared their calls."""
        lie_alike = self.peers is not None and self.peers.buckets_lie_alike()
        # the last call may have used another stream
        self.xp.cuda.get_current_stream().wait_event(self._last_work.event)
        self._last_work.begin()
        executor = self._executor
        if by_nccl or self._winner(sum(call.lengths) * wire.BITS[call.form] // 8) == "nccl":
            executor = self._nccl_executor
        elif self.peers is not None and self.comm.shares_memory and not self.mpi_takes_gpus:
            self._notice(
                "on one node compressed gradients go through host memory, while those of "
                '--compress none (compress="none") stay on the GPUs, as all do with '
                "HPCAI_ALGORITHM=nccl"
            )
        program = self._program(executor, call, "", np.dtype(np.float32), "sum")

        def run() -> None:
            if executor.node is None or self._workspace is None or not program.uses_node:
                executor.run(program, arrays, checks.COMPRESSED, key)
                return
            runs: Sequence[Any] = arrays[1:]  # after the residual
            with self._workspace.holding(runs, lie_alike) as held:
                executor.node.lie_alike = lie_alike or held is not None
                executor.run(program, (arrays[0], *(held or runs)), checks.COMPRESSED, key)

        if executor is not self._executor:
            with self._last_work.watching(checks.COMPRESSED):  # NCCL blocks while it connects
                run()
            return
        run()
        self._last_work.watch(checks.COMPRESSED)

    def _program(
        self,
        executor: GpuExecutor,
        call: Call | CompressedCall,
        algorithm: str,
        dtype: np.dtype,
        op: str,
    ) -> Any:
        """Return what the GPU executor runs for a call."""
        by_nccl = executor is not self._executor
        key = ("gpu", by_nccl, call, algorithm, dtype, op)
        plan = self.comm.dispatch.plans.get(key)
        if plan is None:
            if (
                self.speaks
                and len(self.comm.layout.nodes) > 1
                and not (self.mpi_takes_gpus or by_nccl)
            ):
                mpi_aware.announce_staging(self.comm.transport)
            routine = Routine(self._schedule(call, algorithm, executor.pacing), dtype, op)
            plan = self.comm.dispatch.plans.keep(key, Plan.of(executor, routine))
            if isinstance(call, CompressedCall):
                way = f"wire format {call.form}, on GPUs{' by NCCL' if by_nccl else ''}"
                nbytes = sum(call.lengths) * dtype.itemsize
                self.comm.dispatch.log.call(call.kind, "mean", dtype, nbytes, way)
        return plan.routine

    def _run_on_node(self, kind: str, flat: Array, op: str, root: int, is_published: bool) -> bool:
        """Let the ranks work on each other's arrays.

        Return False, with nothing done, if they cannot.
        """
        if self._node is None:
            return False
        node_peers = self._node.peers
        size = self.comm.size
        divisor = size if op == "mean" else 1
        call = NodeCall(
            kind, range(size), root, _real_dtype(flat.dtype), checks.FOLD_NAMES[op], divisor
        )
        with self._in_workspace(flat, is_published) as held:
            if held is not None:
                whole = Span(schedule.ARRAY, 0, flat.nbytes)
                self._node.run(address(held[0]), [whole], flat.itemsize, call)
                return True
        location = node_peers.common_location() if is_published else None
        if location is not None:
            block, offset = location
            self._node.in_place(block, [(offset, flat.size)], flat.itemsize, call)
        elif node_peers.segments() is not None:
            self._node.through_segments(address(flat), flat.size, flat.itemsize, call)
        else:
            self._warn_no_peer_access(node_peers.refusal)
            return False
        return True

    def _schedule(self, call: Call | CompressedCall, algorithm: str, pacing: Pacing) -> Schedule:
        """Return this rank's schedule."""
        rank = self.comm.rank
        runner = self.comm.dispatch.runner
        if isinstance(call, CompressedCall) and not pacing.in_rounds:  # else stages overlap nothing
            record_bytes = cost_model.efficient_bytes(self.comm.layout, self.constants)
            stage_bytes = min(record_bytes * 32 / wire.BITS[call.form], pacing.block_bytes)
            pacing = pacing._replace(block_bytes=max(1, int(stage_bytes)))
        built = runner.schedule(call, algorithm, pacing, opens=False)
        if self._node is not None:
            return built
        node, local_rank = runner.layout.locate(rank)
        node_ranks = Rail(runner.layout.nodes[node], local_rank)
        return node_messages.replace_steps(built, node_ranks, Builder(self._executor.pacing))

    def _require_nccl(self) -> Nccl:
        """Return NCCL's communicator, which the first call makes. Raises: UsageError."""
        if isinstance(self.nccl, str):
            raise UsageError(f'algorithm="nccl" is not possible here: {self.nccl}; use "auto"')
        return self.nccl

    def _by_hosts(self, kind: str, flat: Array, op: str, root: int, algorithm: str) -> None:
        """Run the host collective on pinned pieces: in shared memory, or by MPI_Allreduce."""
        if self._bounce is None:
            halves = [self.comm.symmetric_empty(pinned.HALF_BYTES, np.uint8) for _ in range(2)]
            self._bounce = pinned.BounceBuffer(self.comm.transport, self.xp, halves)
        shape = (self.comm.size, -1) if kind == "alltoall" else (-1,)

        def work(x: Array) -> None:
            self.comm.collective(kind, x.reshape(shape), op, root, algorithm)

        parts = 1 if kind in ELEMENTWISE else self.comm.size
        pieces = list(schedule.pieces(flat.size, parts, pinned.HALF_BYTES // flat.itemsize))
        self._bounce.process(flat, pieces, work, kind)


def _real_dtype(dtype: np.dtype) -> np.dtype:
    """Return the dtype that kernels fold: complex numbers are summed as pairs of floats."""
    return np.dtype(f"f{dtype.itemsize // 2}") if dtype.kind == "c" else dtype


def device_of(comm: DeviceComm, xp: Any, carrier: Carrier | None = None) -> Device:
    """Return the Device of a communicator. The first call is collective."""
    if comm.dispatch.device is None:
        with comm.guard.nested():
            comm.dispatch.device = Device(comm, xp, carrier)
    return comm.dispatch.device


def collective(comm: DeviceComm, call: CallRecord) -> None:
    """Compare a call, whose arguments are valid on this rank, with the others', and run it.

    The GPU of its array is current, and there are several ranks.
    """
    kind, x, op, root, algorithm, _ = call
    xp = namespace(x)
    if op in checks.BIT_OPERATIONS or (x.dtype.kind == "c" and op == "prod"):
        # no kernel has these folds
        _on_host_copy(comm, xp, kind, x, op, root, "auto" if algorithm == "nccl" else algorithm)
        return
    # `agree` sets `mixes_gpu_and_host` if other ranks pass host arrays. The first call compares
    # twice, since all ranks must have GPU arrays before they make the Device together.
    if comm.dispatch.device is None and not comm.dispatch.mixes_gpu_and_host:
        comm.dispatch.agree(call)
    if not comm.dispatch.mixes_gpu_and_host:
        device = device_of(comm, xp)
        aligned = _aligned(xp, checks.flat(x))
        with device.holding([aligned]) as (flat,):
            device.begin(flat)  # so that the node's ranks see the array after the comparison
            comm.dispatch.agree(call)
            if flat.size and not comm.dispatch.mixes_gpu_and_host:
                with comm.guard.nested():  # the device makes further calls on `comm`
                    if op and flat.dtype.kind in "biu":  # only two integer types have kernels
                        _reduce_integers(device, kind, flat, op, algorithm)
                    else:
                        device.run(kind, flat, op, int(root), algorithm, is_published=True)
        if address(aligned) != address(x):
            memory.copy(xp, address(x), address(aligned), x.nbytes)
    if comm.dispatch.mixes_gpu_and_host:
        _on_host_copy(comm, xp, kind, x, op, root, algorithm)


def compressed_mean(
    comm: DeviceComm,
    call: CompressedCall,
    runs: Sequence[Array],
    residual: Array | None,
    key: int,
    by_nccl: bool,
    uncoded: Sequence[Array] = (),
) -> None:
    """As Communicator.compressed_mean, for valid GPU arrays."""
    others = "".join(f", and {x.size} of {x.dtype} exactly" for x in uncoded)
    record = CallRecord(checks.COMPRESSED, runs[0], "", call.description + others)
    if comm.dispatch.device is None and not comm.dispatch.mixes_gpu_and_host:
        comm.dispatch.agree(record)  # twice, as in `collective`
    if not comm.dispatch.mixes_gpu_and_host:
        device = device_of(comm, namespace(runs[0]))
        if device.peers is not None:
            device.peers.publish_bucket([address(run) if run.size else 0 for run in runs])
        comm.dispatch.agree(record)
    with comm.guard.nested():
        if comm.dispatch.mixes_gpu_and_host:
            with on_host([residual, *runs]) as (host_residual, *host_runs):
                comm.compressed_mean(call, host_runs, host_residual, key)
            for x in uncoded:
                comm.collective("allreduce", x, "mean", 0, comm.dispatch.algorithm)
            return
        with device.holding([residual, *runs]) as arrays:
            device.run_compressed(call, tuple(arrays), key, by_nccl)
        for x in uncoded:
            if x.size and comm.size > 1:
                with device.holding([x]) as (flat,):
                    device.run("allreduce", flat, "mean", 0, comm.dispatch.algorithm)


def _aligned(xp: Any, flat: Array) -> Array:
    """Return the array, or a copy if its address is not a multiple of its itemsize."""
    if address(flat) % flat.itemsize == 0:
        return flat
    aligned: Array = xp.empty(flat.size, flat.dtype)
    memory.copy(xp, address(aligned), address(flat), flat.nbytes)
    return aligned


def _reduce_integers(
    device: Device, kind: str, flat: Array, op: str, algorithm: str, is_published: bool = True
) -> None:
    """Reduce integers or bools as int32 or int64, for which there are kernels.

    Sums and products wrap alike in all of them.
    """
    if flat.itemsize < 4:
        # so that a mean's sum does not overflow
        wide = flat.astype(np.int64 if op == "mean" else np.int32)
        device.run(kind, wide, op, 0, algorithm)
        flat[...] = wide
    elif op == "mean":
        sum_up = functools.partial(
            _reduce_integers, device, kind, op="sum", algorithm=algorithm, is_published=False
        )
        checks.integer_mean_into(flat, device.comm.size, sum_up)
    elif flat.dtype.kind == "u" and op in ("max", "min"):
        signed = flat.view(f"i{flat.itemsize}")
        sign_bit = np.iinfo(signed.dtype).min  # flipping it keeps the order
        signed ^= sign_bit
        device.run(kind, signed, op, 0, algorithm)
        signed ^= sign_bit
    else:
        device.run(kind, flat.view(f"i{flat.itemsize}"), op, 0, algorithm, is_published)


def _on_host_copy(
    comm: DeviceComm, xp: Any, kind: str, x: Array, op: str, root: int, algorithm: str
) -> None:
    """Run the collective on a pinned copy: if no kernel folds it, or some ranks use no GPU."""
    raw = pinned.empty(xp, x.nbytes)
    host_copy = np.ndarray(x.shape, x.dtype, raw, order="F" if checks.is_fortran(x) else "C")

    def copy(to: Array, source: Array) -> None:
        memory.copy(xp, address(to), address(source), x.nbytes)
        streams.synchronize(xp.cuda.get_current_stream().record(), comm.transport, kind)

    copy(raw, x)
    with comm.guard.nested():
        comm.collective(kind, host_copy, op, root, algorithm)
    copy(x, raw)


def symmetric_empty(comm: DeviceComm, xp: Any, shape: tuple[int, ...], dtype: Any) -> Array | None:
    """Return a symmetric GPU array; an ordinary one unless ranks can address each other's GPUs.

    Return None, with nothing done, if other ranks ask for a host array.
    """
    if comm.dispatch.mixes_gpu_and_host:
        return None
    if comm.size > 1:
        element = xp.empty(1, dtype)
        template = xp.ndarray(shape, dtype, element.data, (0,) * len(shape))  # allocates nothing
        comm.dispatch.agree(CallRecord("symmetric_empty", template))
        if comm.dispatch.mixes_gpu_and_host:
            return None
        device = device_of(comm, xp)
        if device.peers is not None:
            with device.gpu:
                symmetric = device.peers.empty(shape, dtype)
            if symmetric is not None and device.gpu == element.device:
                return symmetric
    return xp.empty(shape, dtype)
