"""Lets hpcai reduce the gradients of a model whose process group is another backend's, as NCCL's.

The group gets a *twin*: a group of hpcai with the same ranks. In it the hosts compare their calls,
and CPU tensors are reduced. GPU tensors travel through the program's own group, since a second
communicator of NCCL would take memory, and could deadlock with the first.

The model's GPU need not be the current one. `torch.cuda.device` selects it for cupy too. Unlike
`torch.cuda.stream` and cupy's `Device`, it makes no context on GPU 0 when it goes back there.
"""

from __future__ import annotations

import contextlib
import functools
import zlib
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from hpcai.comm import Communicator, device_of, timeouts
from hpcai.common import torch_groups
from hpcai.errors import UsageError
from hpcai.ops.gpu.device import import_cupy
from hpcai.torch.backend import backends, start
from hpcai.torch.backend.group import ProcessGroupHpcai

OPERATIONS = {
    "sum": dist.ReduceOp.SUM,
    "prod": dist.ReduceOp.PRODUCT,
    "max": dist.ReduceOp.MAX,
    "min": dist.ReduceOp.MIN,
    "mean": dist.ReduceOp.AVG,
}


def require_mpi_ranks() -> None:
    """Raise UsageError unless MPI has started PyTorch's ranks."""
    size = dist.get_world_size()
    mpi_size = start.world_size() if backends.is_rank() else 1
    if size != mpi_size:
        raise UsageError(
            f"expected ranks that MPI has started, got {size} in PyTorch and {mpi_size} in MPI; "
            f"run {backends.command(size)}"
        )


def twin(group: dist.ProcessGroup, device: torch.device, is_flat: bool) -> ProcessGroupHpcai:
    """Return a group of hpcai with the same ranks. Collective.

    is_flat: whether each rank counts as a node, so that all its collectives have all ranks.
    Raises: UsageError, on all ranks, if MPI has not started them, or they cannot use the device.
    """
    require_mpi_ranks()
    world = start.all_ranks()
    members = torch.zeros(group.size(), dtype=torch.int64, device="cpu")
    members[group.rank()] = world.rank  # the program may number its ranks otherwise
    members = members.to(device)
    dist.all_reduce(members, group=group)
    tag = zlib.crc32(group.group_name.encode()) % start.TAGS
    transport = world.transport.among(members.cpu().tolist(), tag)
    comm = Communicator(transport, world, -1 - tag, is_flat=is_flat)
    hpcai_group = ProcessGroupHpcai(comm, None, owns=False)
    limit_s = max(comm.transport.timeout_s, torch_groups.timeout_s(group, device.type))
    hpcai_group.set_timeout(timedelta(seconds=timeouts.policy.limit_s or limit_s))
    if device.type != "cpu":
        cupy = comm.on_all(lambda: cupy_for(device))
        has_messages = f"{device.type}:gloo" not in dist.get_backend_config(group)
        if comm.size > 1 and has_messages:
            with torch.cuda.device(device):
                device_of(comm, cupy, GroupCarrier(group, device))
    return hpcai_group


def cupy_for(device: torch.device) -> Any:
    """Return cupy. Raises: UsageError unless its kernels can work on this device."""
    if torch.version.hip or device.type in ("xpu", "hpu", "mps"):
        raise UsageError(f"expected tensors on a CPU or on a GPU of NVIDIA, got them on {device}")
    return import_cupy()


class GroupCarrier:
    """Carries cupy's arrays through a process group.

    It is a `Carrier` of comm/gpu/nccl.py. Only PyTorch notices a failure of the group.
    """

    def __init__(self, group: dist.ProcessGroup, device: torch.device):
        self._group = group
        self._stream_at = functools.cache(lambda at: torch.cuda.ExternalStream(at, device))

    def collective(
        self, kind: str, op: str, arrays_at: Callable[..., list[Any]]
    ) -> Callable[..., None]:
        """Prepare a collective in place, on PyTorch's current stream, which is the call's."""
        group = self._group

        @functools.lru_cache(maxsize=1)
        def tensor_at(address: int) -> torch.Tensor:
            return torch.from_dlpack(*arrays_at([address]))

        def run(address: int) -> None:
            whole = tensor_at(address)
            if kind == "allgather":
                chunk = whole.view(group.size(), -1)[group.rank()]
                group._allgather_base(whole, chunk).wait()
            else:  # an all-reduce gives the result of a reduce-scatter too
                dist.all_reduce(whole, OPERATIONS[op], group)

        return run

    def exchange(
        self, peers: Sequence[tuple[int, bool]], arrays_at: Callable[..., list[Any]]
    ) -> Callable[..., None]:
        """Prepare messages as one batch, which takes the communicator of the whole group."""
        group = self._group

        @functools.lru_cache(maxsize=1)
        def batch_at(*addresses: int) -> list[dist.P2POp]:
            batch = []
            for x, (peer, is_sent) in zip(arrays_at(addresses), peers, strict=True):
                move = dist.isend if is_sent else dist.irecv
                rank = dist.get_global_rank(group, peer)
                batch.append(dist.P2POp(move, torch.from_dlpack(x), rank, group))
            return batch

        def run(stream: int, *addresses: int) -> None:
            batch = batch_at(*addresses)
            with torch.cuda.stream(self._stream_at(stream)):
                for work in dist.batch_isend_irecv(batch):
                    work.wait()

        return run


class SharedStream:
    """A stream of PyTorch and cupy, whose work overlaps with backward."""

    def __init__(self, device: torch.device):
        self._device = device
        with torch.cuda.device(device):
            self._of_cupy = import_cupy().cuda.Stream(non_blocking=True, priority=-1)
            self._of_torch = torch.cuda.ExternalStream(self._of_cupy.ptr, device)

    def mark(self) -> Any:
        """Return an event behind the work of PyTorch's current stream."""
        return torch.cuda.current_stream(self._device).record_event()

    @contextlib.contextmanager
    def after(self, event: Any) -> Iterator[None]:
        """Make this the current stream of both libraries, whose work waits for the event."""
        self._of_torch.wait_event(event)
        with torch.cuda.device(self._device), torch.cuda.stream(self._of_torch), self._of_cupy:
            yield

    def join(self) -> None:
        """Make PyTorch's current stream wait for all work on this one."""
        torch.cuda.current_stream(self._device).wait_event(self._of_torch.record_event())
