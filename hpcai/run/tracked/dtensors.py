"""The DTensors in the state dicts of FSDP2 and tensor parallelism.

A checkpoint holds each as a full array, of which every rank writes a chunk. So it fits any mesh,
and a plain model too. A rank has only one full array in memory at a time.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any

from hpcai.checkpoint.shards import checksum
from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.run.tracked import arrays, kinds
from hpcai.run.tracked.encoding import ArrayAddress
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.tree import StateNode, bare_path, nodes, unwrapped, with_arrays


def within(tree: StateNode, name: str) -> dict[str, Any]:
    """Return the DTensors of a program's tree, sorted by path."""
    found = {path: node.source for path, node in nodes(tree, name) if arrays.DTENSOR in node.traits}
    return dict(sorted(found.items()))


def chunks(tensors: Mapping[str, Any], ranks: StateRanks) -> dict[str, Array]:
    """Return this rank's chunk of the elements of each full tensor. Collective.

    Raises: UsageError if the ranks have different full tensors.
    """
    found = {}
    checksums = {}
    for path, tensor in tensors.items():
        values = arrays.host(tensor.detach().full_tensor()).reshape(-1)
        checksums[path] = checksum(arrays.as_bytes(values))
        found[path] = values[ranks.comm.chunk(values.size)].copy()
    if difference := ranks.difference(checksums):
        raise UsageError(
            f"{difference}; no checkpoint was written; seed all ranks alike, and average the "
            "gradients of a DTensor's replicas"
        )
    return found


def templates(tree: StateNode, name: str) -> dict[str, Any]:
    """Return a tree's DTensors, and for the state of an optimizer, which may be empty, its own."""
    found = within(tree, name)
    for path, node in nodes(tree, name):
        if kinds.is_optimizer(node.source):
            parameters = (x for group in node.source.param_groups for x in group["params"])
            found |= {f"{path}['state_dict']['state'][{n}]": x for n, x in enumerate(parameters)}
    return found


def placed(
    saved: StateNode, name: str, likes: Mapping[str, Any], read: Callable[[ArrayAddress], Array]
) -> StateNode:
    """Return a saved tree with its arrays distributed as the program's are. Collective.

    Args:
        likes: the program's tensors by path. One also stands for the members at its path.
        read: returns a full array on all ranks.
    """
    likes = unwrapped(likes)

    def place(path: str, stored: Any) -> Any:
        was_distributed = isinstance(stored, ArrayAddress)
        values = read(stored) if was_distributed else stored
        path = bare_path(path)
        like: Any = likes.get(path, likes.get(path.rpartition("[")[0]))
        if not arrays.is_dtensor(like) or not (was_distributed or values.ndim or path in likes):
            return values
        library = sys.modules["torch.distributed.tensor"]
        whole = arrays.LIBRARIES["torch"].make(values, (), like)
        replica = library.DTensor.from_local(whole, like.device_mesh)
        if values.shape != like.shape:  # as Adafactor's moments
            return replica
        return replica.redistribute(placements=like.placements).clone()

    return with_arrays(saved, name, place)
