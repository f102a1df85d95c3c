"""The DTensors in the state dicts of FSDP2 and tensor parallelism.

A checkpoint holds each as a full array, so it fits any mesh, and a plain model too. A shard of
whole rows, as FSDP2 has, is a *run* (a contiguous range) of that array. Ranks write and read such
shards as they are, so no rank needs memory for the full tensor. Any other DTensor is gathered, one
at a time.

*Replicas* are the ranks that hold the same shard. A *template* (`like` in the code) is a tensor of
the program whose mesh and placements a restored array takes.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from math import prod
from typing import TYPE_CHECKING, Any, NamedTuple

from hpcai.checkpoint.shards import checksum
from hpcai.comm import schedule
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.run.tracked import arrays, kinds
from hpcai.run.tracked.encoding import ArrayAddress
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.tree import StateNode, bare_path, nodes, unwrapped, with_arrays

if TYPE_CHECKING:
    from hpcai.run.tracked.reading import SavedState


def within(tree: StateNode, name: str) -> dict[str, Any]:
    """Return the DTensors of a program's tree, sorted by path.

    The order matters: callers make a collective call for each, and the ranks' dicts may be ordered
    differently.
    """
    found = {path: node.source for path, node in nodes(tree, name) if arrays.DTENSOR in node.traits}
    return dict(sorted(found.items()))


class Rows(NamedTuple):
    """A rank's shard of a DTensor: its number, the number of shards, and its flat elements."""

    number: int
    shards: int
    elements: slice


def own_rows(tensor: Any) -> Rows | None:
    """Return this rank's shard; None on all ranks unless shards consist of whole rows."""
    library = sys.modules["torch.distributed.tensor"]
    mesh = tensor.device_mesh
    # Exactly `Shard`: a subclass, such as PyTorch's strided shard, may order the rows otherwise.
    if not tensor.ndim or not all(
        one.is_replicate() or (type(one) is library.Shard and one.dim == 0)
        for one in tensor.placements
    ):
        return None
    number = start = 0
    shards = 1
    rows = tensor.shape[0]
    for placement, size, place in zip(
        tensor.placements, mesh.shape, mesh.get_coordinate(), strict=True
    ):
        if not placement.is_replicate():  # as torch.chunk cuts
            step = ceil_div(rows, size)
            skipped = min(rows, place * step)
            start += skipped
            rows = min(step, rows - skipped)
            number = number * size + place
            shards *= size
    row_size = prod(tensor.shape[1:])
    return Rows(number, shards, slice(start * row_size, (start + rows) * row_size))


def chunks(
    tensors: Mapping[str, Any], local: Mapping[str, Array], ranks: StateRanks
) -> dict[str, tuple[int, Array]]:
    """Return the run of each full tensor that this rank writes: its start and values. Collective.

    local: this rank's shards, on the host.
    Raises: UsageError if the ranks have different full tensors.
    """
    found = _own_chunks(tensors, local, ranks)
    checksums = {}
    for path, tensor in tensors.items():
        if path in found:
            continue
        values = arrays.host(tensor.detach().full_tensor()).reshape(-1)
        # Each rank writes a chunk of its own full tensor. If replicas had drifted apart, the
        # checkpoint would silently mix them.
        checksums[path] = checksum(arrays.as_bytes(values))
        chunk = ranks.comm.chunk(values.size)
        # A view would keep every full tensor in memory.
        found[path] = chunk.start, values[chunk].copy()
    if difference := ranks.difference(checksums):
        raise UsageError(
            f"{difference}; no checkpoint was written; seed all ranks alike, and average the "
            "gradients of a DTensor's replicas"
        )
    return found


def _own_chunks(
    tensors: Mapping[str, Any], local: Mapping[str, Array], ranks: StateRanks
) -> dict[str, tuple[int, Array]]:
    """Return `chunks` for the tensors whose shards are rows, as views. Collective.

    The replicas of a shard divide it, so that each byte is written once. Tensors whose replicas
    differ are left out: `chunks` then gathers them, and names the one that differs.
    """
    # Tensors with the same mesh and placements have the same replicas, and share one all-gather.
    alike: dict[tuple[Any, Any], dict[str, Rows]] = {}
    for path, tensor in tensors.items():
        if (rows := own_rows(tensor)) is not None:
            alike.setdefault((tensor.device_mesh, tensor.placements), {})[path] = rows
    found = {}
    for group in alike.values():
        number, shards, _ = next(iter(group.values()))
        has_replicas = shards < ranks.size
        # Without replicas there is nothing to compare, so the shard is not hashed.
        digests = [checksum(arrays.as_bytes(local[path])) for path in group if has_replicas]
        # `own_rows` assumes the cuts of torch.chunk, but a program can build shards of other sizes.
        fits = all(local[path].size == _length(rows.elements) for path, rows in group.items())
        held = ranks.comm.allgather_object((number, checksum("".join(digests).encode()), fits))
        # Equal replicas send equal tuples, so there is one distinct tuple for each shard.
        if len(set(held)) != shards or not all(fits for _, _, fits in held):
            continue
        replicas = [rank for rank, (other, _, _) in enumerate(held) if other == number]
        for path, rows in group.items():
            values = local[path].reshape(-1)
            chunk = schedule.split(values.size, len(replicas), replicas.index(ranks.rank))
            found[path] = rows.elements.start + chunk.start, values[chunk]
    return found


def _length(span: slice) -> int:
    return span.stop - span.start


def templates(tree: StateNode, name: str) -> dict[str, Any]:
    """Return a tree's DTensors by path, and optimizers' parameters at the paths of their state.

    A new optimizer has no moments before its first step, so only a parameter can show where the
    saved moments belong.
    """
    found = within(tree, name)
    for path, node in nodes(tree, name):
        if kinds.is_optimizer(node.source):
            parameters = kinds.parameters_of(node.source)
            found |= {f"{path}['state_dict']['state'][{n}]": x for n, x in enumerate(parameters)}
    return found


def most_like(path: str, shape: tuple[int, ...], tensors: Mapping[str, Any]) -> Any:
    """Return the DTensor of this shape that has the same key, else the first; None if none has.

    This guesses the template of a DTensor that the steps have added, as a copy of the best model,
    for which a restarted program has nothing at the same path.
    """
    fitting = [other for other, tensor in tensors.items() if tensor.shape == shape]
    # The last key is the parameter's name, which a copy of a state dict keeps. Parameters of one
    # shape may be placed differently.
    key = bare_path(path).rpartition("[")[2]
    named = [other for other in fitting if bare_path(other).endswith(f"[{key}")]
    return tensors[(named or fitting)[0]] if fitting else None


def placed(saved: StateNode, name: str, likes: Mapping[str, Any], source: SavedState) -> StateNode:
    """Return a saved tree with its arrays distributed as the program's are. Collective.

    Args:
        likes: the templates by path. A template also serves the members below its path, as a
            parameter does for its moments.
        source: has the arrays that were DTensors.
    """
    # DDP or torch.compile may have been added or removed since the checkpoint.
    likes = unwrapped(likes)

    def place(path: str, stored: Any) -> Any:
        was_distributed = isinstance(stored, ArrayAddress)
        path = bare_path(path)
        # Without its last key, the path of an optimizer's moment is that of the parameter.
        like: Any = likes.get(path, likes.get(path.rpartition("[")[0]))
        # The template's rows say which elements to fetch only if the shapes are equal.
        if was_distributed and arrays.is_dtensor(like) and tuple(stored.shape) == like.shape:
            rows = own_rows(like)
            # Fetch a shard only if it has no replicas. Those would all ask the one rank that has
            # read the shard, so they take the broadcast below.
            if rows is not None and rows.shards == source.present_ranks:
                return _from_rows(source.elements(stored, rows.elements), like)
        values = source.whole(stored) if was_distributed else stored
        # A plain scalar in a parameter's state, such as Adam's step count, stays plain. Other plain
        # arrays are distributed, since the checkpoint may be that of a plain model. So is a scalar
        # at the template's own path, where the program has a DTensor.
        if not arrays.is_dtensor(like) or not (was_distributed or values.ndim or path in likes):
            return values
        library = sys.modules["torch.distributed.tensor"]
        whole = arrays.LIBRARIES["torch"].make(values, (), like)
        replica = library.DTensor.from_local(whole, like.device_mesh)
        # The template's placements may not fit another shape, as that of Adafactor's moments.
        if values.shape != like.shape:
            return replica
        # The shard may be a view, which would keep the full tensor in memory.
        return replica.redistribute(placements=like.placements).clone()

    return with_arrays(saved, name, place)


def _from_rows(values: Array, like: Any) -> Any:
    """Return the DTensor of which this rank has these elements, placed like the template.

    Shape and strides are passed because `from_local` would otherwise assume equal shards.
    """
    library = sys.modules["torch.distributed.tensor"]
    local = arrays.LIBRARIES["torch"].make(values.reshape(like.to_local().shape), (), like)
    strides = tuple(prod(like.shape[dim + 1 :]) for dim in range(like.ndim))
    return library.DTensor.from_local(
        local, like.device_mesh, like.placements, shape=like.shape, stride=strides
    )
