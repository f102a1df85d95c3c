"""The rival: the site's MPI, called through mpi4py as directly as it can be."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np

from hpcai.bench.kinds import CollectiveKind
from hpcai.bench.timing import Work
from hpcai.comm.communicator import Communicator
from hpcai.comm.gpu import mpi_aware
from hpcai.comm.gpu.device import device_of
from hpcai.comm.gpu.nccl import OPERATIONS, TYPES, Nccl, OwnCarrier
from hpcai.comm.gpu.pinned import Pinned
from hpcai.comm.transport.mpi import library
from hpcai.common.xp import Array, namespace
from hpcai.ops.gpu import device

DATATYPES = {"float32": "FLOAT", "float64": "DOUBLE"}


class SiteMpi:
    """Prepares calls of MPI's collectives.

    The benchmark's own times, counts and decisions also go through MPI, so that a faulty collective
    of hpcai can neither hide its wrong values nor make the ranks disagree.

    Attributes:
        world: mpi4py's communicator.
        stages: whether GPU arrays are staged through pinned host memory, because MPI is not known
            to be CUDA-aware, or would need the CUDA IPC that has failed.
        nccl: a second rival in all-reduces on GPUs, or why it is absent.
    """

    def __init__(self, comm: Communicator, xp: Any = np):
        """Collective. xp: the library of the arrays."""
        self.MPI = library.load()
        self.world = comm.mpi
        self.xp = xp
        self.stages = xp is not np and not mpi_aware.collectives_take_gpus(
            comm.transport, len(comm.layout.nodes)
        )
        self.nccl: Nccl | str = ""
        if xp is not np and comm.size > 1:
            transfers = device_of(comm, xp)
            transfers.winners = {}  # hpcai's side is its own kernels, even if a rival is tuned
            self.stages |= bool(transfers.why)
            self.nccl = transfers.nccl
        self._host: dict[str, tuple[Array, Pinned]] = {}

    def barrier(self) -> None:
        """Wait for all ranks."""
        self.world.Barrier()

    def allreduce(self, x: Array, op: str) -> Array:
        """Reduce a host array in place, and return it. op: "sum", "max" or "min"."""
        self.world.Allreduce(self.MPI.IN_PLACE, x, getattr(self.MPI, op.upper()))
        return x

    def total(self, value: float) -> float:
        """Return the sum of a number over the ranks."""
        return float(self.allreduce(np.array([value], np.float64), "sum")[0])

    def prepare(
        self, kind: CollectiveKind, x: Array, out: Array | None = None
    ) -> tuple[Work, Array]:
        """Return a call of the collective on `x`, and the array that holds its result afterwards.

        out: the array for the result; None for in place. The caller keeps both arrays alive.
        """
        size_rank_ranks = (x.size, self.world.rank, self.world.size)
        written = kind.writes(*size_rank_ranks)
        if out is not None or kind.name == "reduce_scatter":  # MPI puts a rank's chunk first
            written = slice(0, written.stop - written.start)
        result = (x if out is None else out)[written]
        if not self.stages:
            return self._call(kind, x, out), result

        host_x = self._pinned("input", x)
        host_out = None if out is None else self._pinned("result", out)
        host_result = (host_x if host_out is None else host_out)[written]
        call = self._call(kind, host_x, host_out)
        read = kind.reads(*size_rank_ranks)
        source: Any = x[read]
        download = partial(source.get, out=host_x[read])
        is_broadcast_root = kind.name == "broadcast" and self.world.rank == 0
        uploaded = slice(0) if is_broadcast_root else slice(None)  # the root has the result already
        target: Any = result[uploaded]
        upload = partial(target.set, host_result[uploaded])

        def staged() -> None:
            download()
            call()
            upload()

        return staged, result

    def prepare_nccl(self, x: Any) -> Work:
        """Return NCCL's own sum of a GPU array in its dtype, without hpcai between."""
        assert isinstance(self.nccl, Nccl)
        assert isinstance(self.nccl.carrier, OwnCarrier)
        stream = self.xp.cuda.get_current_stream().ptr
        how = x.size, TYPES[x.dtype.name], OPERATIONS["sum"], stream
        return partial(self.nccl.carrier.comm.allReduce, x.data.ptr, x.data.ptr, *how)

    def _buffer(self, x: Array) -> list[Any]:
        """Return `x` in the form that mpi4py reads fastest."""
        memory = self.MPI.buffer.fromaddress(device.address(x), x.nbytes)
        return [memory, getattr(self.MPI, DATATYPES[x.dtype.name])]

    def _call(self, kind: CollectiveKind, x: Array, out: Array | None) -> Work:
        method = getattr(self.world, kind.mpi_name)
        if kind.name == "broadcast":
            return partial(method, self._buffer(x))
        if out is None:
            return partial(method, self.MPI.IN_PLACE, self._buffer(x))
        return partial(method, self._buffer(x), self._buffer(out))

    def _pinned(self, role: str, like: Array) -> Array:
        """Return pinned host memory for an array. It is reused, since pinning is slow."""
        if role not in self._host or self._host[role][0].nbytes < like.nbytes:
            memory = np.empty(like.nbytes, np.uint8)
            self._host[role] = (memory, Pinned(self.xp.cuda.runtime, memory))
        memory, _ = self._host[role]
        return memory[: like.nbytes].view(like.dtype)


def with_synchronize(call: Work, x: Array) -> Work:
    """Return a call that also waits for the GPU of `x`; for a numpy array, `call` itself."""
    if namespace(x) is np:
        return call

    def call_and_wait() -> None:
        call()
        device.synchronize(x)

    return call_and_wait
