"""A PyTorch process group as the ranks of `hpcai.data.loader`."""

from __future__ import annotations

import functools
import socket
from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist

from hpcai.comm import NodeLayout, WorkGroup, votes
from hpcai.comm.launch.host import boot_id
from hpcai.common.xp import Array
from hpcai.errors import UsageError

T = TypeVar("T")

BROADCAST_BYTES = 1 << 20
"""The bytes of one broadcast. Every rank receives them, though only one of a node keeps them."""


class _GroupRanks(WorkGroup):
    """The ranks of a process group that takes tensors on the CPU. Collective."""

    def __init__(self, group: Any):
        super().__init__()
        self._group = group
        self.rank = dist.get_rank(group)
        self.size = dist.get_world_size(group)
        self._root = 0 if group is None else dist.get_global_rank(group, 0)
        hosts = self.gather_object((socket.gethostname(), boot_id()))
        # Only rank 0 has the hosts; the other ranks' placeholder is replaced by the broadcast.
        self.layout = self.broadcast_object(NodeLayout(hosts or [0]))

    def broadcast_object(self, value: T) -> T:
        values = [value]
        dist.broadcast_object_list(values, self._root, self._group)
        return values[0]

    def gather_object(self, value: T) -> list[T] | None:
        values: list[Any] | None = [None] * self.size if self.rank == 0 else None
        dist.gather_object(value, values, self._root, self._group)
        return values

    def allreduce_object(self, value: T, combine: Callable[[T, T], T]) -> T:
        values = self.gather_object(value)
        return self.broadcast_object(value if values is None else functools.reduce(combine, values))

    def allgather_on_node(self, value: T) -> list[T]:
        """Return the values of this node's ranks: rank 0 gathers all, and scatters them by node."""
        values = self.gather_object(value)
        by_rank = None
        if values is not None:
            by_node = [[values[rank] for rank in members] for members in self.layout.nodes]
            by_rank = [by_node[self.layout.node_of(rank)] for rank in range(self.size)]
        received: list[Any] = [None]
        dist.scatter_object_list(received, by_rank, self._root, self._group)
        return list(received[0])

    def broadcast_bytes(self, content: Array, takes_part: bool) -> None:
        """Copy rank 0's bytes into `content` where `takes_part`; other ranks discard them."""
        scratch = np.empty(BROADCAST_BYTES, np.uint8)
        for start in range(0, len(content), BROADCAST_BYTES):
            part = content[start : start + BROADCAST_BYTES]
            target = part if takes_part else scratch[: len(part)]
            dist.broadcast(torch.from_numpy(target), self._root, self._group)
        votes.all_true(self, True)  # a barrier, after which the node's copy is complete

    def alltoallv(self, content: Array, counts: list[int]) -> tuple[Array, Array]:
        sent_counts = torch.tensor(counts, device="cpu")
        received_counts = torch.empty_like(sent_counts)
        dist.all_to_all_single(received_counts, sent_counts, group=self._group)
        received = torch.empty(int(received_counts.sum()), dtype=torch.uint8, device="cpu")
        dist.all_to_all_single(
            received, torch.from_numpy(content), received_counts.tolist(), counts, group=self._group
        )
        return received.numpy(), received_counts.numpy()


def ranks(group: Any = None) -> Any:
    """Return the ranks of a process group as the argument `comm` of `hpcai.data.loader`.

    Collective.

    Args:
        group: by default all ranks, also beside NCCL. A given group must take tensors on the CPU,
            as new_group(..., backend="gloo") does.
    Raises: UsageError before init_process_group, and for a given group that has only NCCL.
    """
    if not dist.is_initialized():
        raise UsageError(
            "expected a process group; call torch.distributed.init_process_group first"
        )
    if group is None and dist.get_backend_config() == "cuda:nccl":
        group = dist.new_group(backend="gloo")
    if dist.get_backend(group) == "nccl":
        raise UsageError(
            "expected a group that takes tensors on the CPU, got NCCL; give "
            'ranks(new_group(backend="gloo"))'
        )
    return _GroupRanks(group)
