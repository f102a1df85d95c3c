"""What a communicator sets up for its GPU: peers, CUDA-aware MPI, NCCL, and tuning's choices.

It makes its `Device` in its first collective on a GPU array, on all ranks. Calls enter by doors.py,
and routes.py asks the Device for the ways that it has.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.base import tuning_cache, votes
from hpcai.comm.base.protocols import SplittableComm, is_encrypted
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.dispatch import Dispatch
from hpcai.comm.gpu import mpi_aware, peers, pinned, schedules, winners
from hpcai.comm.gpu.executor import GpuExecutor
from hpcai.comm.gpu.nccl import (
    STALL_ADVICE,
    BorrowedCarrier,
    Carrier,
    Nccl,
    OwnCarrier,
    network_warning,
)
from hpcai.comm.gpu.node import NodeGpus
from hpcai.comm.gpu.workspace import Workspace
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.watchdog import streams
from hpcai.comm.watchdog.guard import CallGuard
from hpcai.common import log
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.ops import native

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

    def collective(
        self, kind: str, x: Any, op: str, root: int, algorithm: str, out: Any = None
    ) -> Any:
        """As Communicator.collective."""

    def symmetric_empty(self, shape: int | Sequence[int], dtype: Any = ...) -> Array:
        """As Communicator.symmetric_empty."""


class Device:
    """Exchanges GPU arrays between the ranks of one communicator.

    Attributes:
        gpu: the GPU on which it works: that of the communicator's first GPU array.
        peers: the GPUs of this rank's node; None if it is alone there or cannot address them.
        why: why the ranks of some node cannot address each other's GPUs; else empty.
        node, workspace: the collectives among those peers, and their buffer; or None.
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
        streams.run_cleanups()  # frees what dropped communicators have kept
        self.executor = GpuExecutor(comm.dispatch, xp)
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
        self.node = NodeGpus(self.peers, self.executor.side_streams[0].ptr) if self.peers else None
        self.workspace = Workspace(self.peers, self.executor) if self.peers else None
        self._has_carrier = carrier is not None
        # Not `cached_property`, whose lock in Python 3.11 would hang ranks that are threads.
        self._mpi_takes_gpus: bool | None = None
        self._bounce: pinned.BounceBuffer | None = None
        self._nccl: Nccl | str | None = None
        paths = self.paths  # on all ranks, since between nodes it may prove MPI, before any work
        loaded = None if comm.rank else winners.load(self.key, comm.transport, comm.shares_memory)
        self.winners = comm.transport.broadcast_object(loaded) or {}
        costs = None if comm.rank else cost_model.load_gpu_costs(self.hardware)
        self.use_costs(comm.transport.broadcast_object(costs))
        if carrier is not None:
            self._nccl = Nccl(comm.transport, BorrowedCarrier(carrier, xp))
            self.executor.last_work.advice = STALL_ADVICE
            self.winners = winners.ALL_NCCL
        reason = f" (HPCAI_GPU_MPI={os.environ.get('HPCAI_GPU_MPI') or 'auto'})"
        reason = reason if len(comm.layout.nodes) > 1 else ""
        comm.dispatch.log.tell("GPU arrays, unless NCCL takes them: %s%s", paths, reason)

    @property
    def winners(self) -> dict[int, str]:
        """The all-reduce algorithms that "auto" takes, by size (winners.py); equal on all ranks."""
        return self._winners

    @winners.setter
    def winners(self, by_size: dict[int, str]) -> None:
        self._winners = by_size
        self.executor.forget()

    @property
    def mpi_takes_gpus(self) -> bool:
        """Whether messages are sent from GPU memory. The first use is collective."""
        if self._mpi_takes_gpus is None:
            transport = self.comm.transport
            # A proof may crash, so it is not made if another library carries the arrays.
            self._mpi_takes_gpus = mpi_aware.takes_gpus(transport) or (
                not self._has_carrier and mpi_aware.prove(transport, self.comm.layout, self.xp)
            )
        return self._mpi_takes_gpus

    def use_costs(self, costs: cost_model.GpuCosts) -> None:
        """Plan new calls with these costs, which are equal on all ranks."""
        comm = self.comm
        selection = None if comm.shares_memory else comm.dispatch.runner.selection
        hosts = selection.constants if selection else cost_model.Constants()
        self.constants = cost_model.on_gpus(hosts, costs, comm.layout.largest)
        self.executor.forget()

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
                carrier = OwnCarrier(self.comm.transport, self.xp)
            except peers.GpuSetupError as error:
                self._nccl = str(error)
            else:
                self._nccl = Nccl(self.comm.transport, carrier)
                self.executor.last_work.check = carrier.check
                self.executor.last_work.advice = STALL_ADVICE
                if len(self.comm.layout.nodes) > 1 and (warning := network_warning()):
                    self.notice(warning)
        return self._nccl

    def require_nccl(self) -> Nccl:
        """Return NCCL's communicator, which the first call makes. Raises: UsageError."""
        if isinstance(self.nccl, str):
            raise UsageError(f'algorithm="nccl" is not possible here: {self.nccl}; use "auto"')
        return self.nccl

    def links(self) -> schedules.GpuLinks:
        """Return how a schedule reaches the other ranks. The first use is collective."""
        comm = self.comm
        neighbors = comm.layout.nodes[comm.layout.node_of(comm.rank)]
        staged: Sequence[int] = neighbors if self.peers is None else ()  # MPI would need IPC too
        if len(staged) < comm.size and not self.mpi_takes_gpus:
            staged = range(comm.size)
            if self.speaks and len(comm.layout.nodes) > 1:
                mpi_aware.announce_staging(comm.transport)
        # Both ends must cut a message alike, so one pacing serves all peers, even if some are
        # staged.
        pacing = schedules.STAGED_PACING if len(staged) == comm.size else schedules.DEVICE_PACING
        return schedules.GpuLinks(self.executor, pacing, self.node, staged)

    def has_segments(self) -> bool:
        """Return whether the peers have memory for arrays that are not symmetric. Collective."""
        assert self.peers is not None
        if self.peers.segments() is None:
            self._warn_no_peer_access(self.peers.refusal)
        return self.peers.segments() is not None

    @property
    def bounce_buffer(self) -> pinned.BounceBuffer:
        """The pinned memory in which the hosts run a collective. The first use is collective."""
        if self._bounce is None:
            halves = [self.comm.symmetric_empty(pinned.HALF_BYTES, np.uint8) for _ in range(2)]
            self._bounce = pinned.BounceBuffer(self.xp, halves, self.executor.side_streams)
            # Its last upload may be pending when the communicator is dropped.
            streams.keep_after(self, self.executor.last_work.event, self._bounce)
        return self._bounce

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
        node_peers, why = peers.attach(node, self.xp, self.executor.last_work.event)
        if node_peers is not None and not comm.shares_memory and node_peers.segments() is None:
            # Schedules between nodes need the segments.
            return None, node_peers.refusal
        if node_peers is not None:
            self.executor.locator = node_peers.locator
        return node_peers, why

    def notice(self, message: str) -> None:
        """Tell the user once, on one rank."""
        if self.speaks:
            log.notice_once(message)

    def _warn_no_peer_access(self, why: str) -> None:
        if why not in ("", TURNED_OFF, NOT_SHARED):
            remedy = "; under Slurm, give srun --gpus-per-node or --gres-flags=allow-task-sharing"
            self.notice(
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
                self.notice(
                    f"the ranks of a node use {len(used)} of its {visible} GPUs; before the first "
                    f"array, call cupy.cuda.Device(comm.split_by_node().rank % {visible}).use()"
                )

    def resolve(self, kind: str, nbytes: int, algorithm: str) -> tuple[str, bool]:
        """Return a call's algorithm after tuning, and whether NCCL may round its partial sums."""
        may_round = algorithm == "nccl" or self.winners == winners.ALL_NCCL  # the user's choice
        may_round &= kind == "allreduce"  # ZeRO and tensor parallelism keep their sums in f32
        if algorithm == "auto" and kind in checks.NCCL_KINDS:
            winner = self.winner(nbytes)
            if kind == "allreduce" or winner == "nccl":  # the others are halves of an all-reduce
                algorithm = winner
        return algorithm, may_round

    def winner(self, nbytes: int) -> str:
        """Return the all-reduce that tuning or the user has chosen for this size, or "auto"."""
        algorithm = winners.nearest(self.winners, max(1, nbytes)) if self.winners else "auto"
        if algorithm == "nccl" and isinstance(self.nccl, str):
            self.notice(f"NCCL is not used: {self.nccl}")
            return "auto"
        return algorithm


def device_of(comm: DeviceComm, xp: Any, carrier: Carrier | None = None) -> Device:
    """Return the Device of a communicator. The first call is collective.

    Raises: UsageError without the native kernels.
    """
    if comm.dispatch.device is None:
        if not native.is_native():
            raise UsageError(
                "collectives of GPU arrays expected hpcai's native kernels, got an installation "
                f"without them: {native.remedy()}"
            )
        with comm.guard.nested():
            comm.dispatch.device = Device(comm, xp, carrier)
    return comm.dispatch.device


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
