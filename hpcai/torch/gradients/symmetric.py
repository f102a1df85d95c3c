"""Tensors and gradient buckets in symmetric memory, on which collectives copy nothing."""

from __future__ import annotations

import math
import os
import weakref
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from hpcai.comm import Communicator
from hpcai.common import log
from hpcai.errors import UsageError
from hpcai.torch import allocator
from hpcai.torch.backend import backends, ddp
from hpcai.torch.backend.group import ProcessGroupHpcai
from hpcai.torch.backend.tensors import array

CAN_MOVE = hasattr(torch.UntypedStorage, "_swap_data_ptr_")
"""Whether PyTorch can swap a storage's memory. Otherwise buckets stay in ordinary memory."""

_forks: list[None] = []
"""An item for each time that this process has forked."""

os.register_at_fork(before=partial(_forks.append, None))


class BucketMover:
    """Moves a model's buckets into symmetric memory, which is freed with them.

    They move after each rebuild, which all ranks make together. Views of a bucket move with it:
    they share its storage, whose memory is swapped.
    """

    def __init__(self, model: Any) -> None:
        self._ddp_reducer = weakref.ref(model.reducer)
        self._has_views = model.gradient_as_bucket_view
        # Buckets that await their rebuild are not worth a move.
        keeps_first_buckets = model.find_unused_parameters and not model.static_graph
        self._rebuilds_at_last_move = -1 if keeps_first_buckets else 0
        self._out_of_memory = False
        self._former_memory: list[torch.UntypedStorage] = []

    def move(
        self, group: ProcessGroupHpcai, x: torch.Tensor, is_last: bool, waits: bool = True
    ) -> None:
        """Move the memory of a bucket, by a call in the group's queue.

        Collective in a step with new buckets, even on a rank without data, which contributes zeros.

        Args:
            is_last: whether it is the last bucket of its step.
            waits: whether the caller needs the new address at once.
        """
        rebuilds = ddp.rebuilds(self._ddp_reducer())
        is_new = rebuilds != self._rebuilds_at_last_move
        if is_last:
            self._rebuilds_at_last_move = rebuilds
        if x.is_sparse or not CAN_MOVE:
            return
        storage = x.untyped_storage()
        if storage.nbytes() != x.numel() * x.element_size():  # in another version of PyTorch
            return
        if is_new and group.comm.layout.largest > 1:
            work = group.queue.submit(partial(self._swap, group.comm, x, is_last), [x])
            if waits:
                work.wait()
        if self._former_memory:  # freed on the program's thread, which may have been reading it
            self._former_memory.clear()
            allocator.release_freed_memory()

    def _swap(self, comm: Communicator, x: torch.Tensor, is_last: bool) -> None:
        if self._out_of_memory:
            return
        storage = x.untyped_storage()
        raw = comm.symmetric_empty(storage.nbytes(), "u1")
        is_shared = not raw.flags.owndata
        if is_shared and (memory := comm.dispatch.node_memory):
            memory.free_when_dropped(raw, partial(_may_free, self._has_views, len(_forks)))
        self._out_of_memory = not comm.allreduce(int(is_shared), "max")  # on every node
        if is_shared and storage.resizable():  # else an array from `grad.numpy()` has its address
            raw[:] = array(x).view("u1")
            other = torch.from_numpy(raw).untyped_storage()
            storage._swap_data_ptr_(other)
            self._former_memory.append(other)
            if is_last:
                log.info("DDP's buckets have moved into shared memory", program="hpcai.torch")


def _may_free(has_views: bool, earlier_forks: int) -> bool:
    """Return whether no forked child can still read gradients in a bucket."""
    return not has_views or len(_forks) == earlier_forks


def symmetric_empty(
    *shape: int, dtype: torch.dtype = torch.float32, group: ProcessGroupHpcai | None = None
) -> torch.Tensor:
    """Return an uninitialized tensor in memory that the ranks of a node share.

    Its group's collectives then copy nothing. Collective.

    Args:
        shape: its lengths.
        dtype: a dtype that numpy also has, or bfloat16.
        group: a process group of the backend "hpcai". Default: the group of all ranks.
    Returns: the tensor; an ordinary tensor if the ranks share no memory. It shares the array of
        `Communicator.symmetric_empty`.
    Raises: UsageError (another backend); ValueError (no such shape).
    """
    process_group = dist.group.WORLD if group is None else group
    if not isinstance(process_group, ProcessGroupHpcai):
        if dist.is_initialized() and backends.keeps(dist.get_backend(process_group)):
            return torch.empty(shape, dtype=dtype, device="cpu")
        raise UsageError(
            'symmetric_empty expected a process group of the backend "hpcai"; call '
            'init_process_group("hpcai") first'
        )
    comm = process_group.enter()
    raw = torch.from_numpy(comm.symmetric_empty(math.prod(shape) * dtype.itemsize, "u1"))
    return raw.view(dtype).view(shape)
