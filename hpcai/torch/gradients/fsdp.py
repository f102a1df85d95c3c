"""Compresses the gradients of `fully_shard` (FSDP2), as PyTorch's custom reduce-scatter."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from hpcai.comm import Communicator
from hpcai.common import arena
from hpcai.common.integers import round_up
from hpcai.common.text import short_repr
from hpcai.common.xp import Array, namespace
from hpcai.errors import CheckpointError, UsageError
from hpcai.ops import foreign
from hpcai.reduce import (
    FOR_SHARDS,
    BucketCompression,
    BucketReducer,
    advice,
    bucket_reducers,
    holders,
)
from hpcai.torch.backend.calls import has_no_values
from hpcai.torch.backend.group import ProcessGroupHpcai
from hpcai.torch.backend.tensors import array
from hpcai.torch.gradients import other_groups


class _Twin(NamedTuple):
    """What hpcai adds to another backend's group (other_groups.py). stream: None on CPUs."""

    group: ProcessGroupHpcai
    stream: other_groups.SharedStream | None


_twins: dict[dist.ProcessGroup, _Twin] = {}
"""All modules of a group share its twin, and so the memory of its calls."""


def require_usable_groups(model: torch.nn.Module) -> None:
    """Raise UsageError now if the model's groups could not get twins in the backward pass."""
    if not isinstance(dist.group.WORLD, ProcessGroupHpcai):
        other_groups.require_mpi_ranks()
    kinds = {p.device_mesh.device_type for p in model.parameters() if hasattr(p, "device_mesh")}
    for kind in kinds - {"cpu"}:
        other_groups.cupy_for(torch.device(kind))


def _twin_of(group: dist.ProcessGroup, device: torch.device) -> _Twin:
    """Return the twin of a group. The first call is collective."""
    if group not in _twins:
        # A twin keeps its group alive, so no weak reference would notice that it was destroyed.
        for destroyed in _twins.keys() - dist.distributed_c10d._world.pg_map.keys():
            del _twins[destroyed]
        stream = None if device.type == "cpu" else other_groups.SharedStream(device)
        _twins[group] = _Twin(other_groups.twin(group, device, is_flat=False), stream)
    return _twins[group]


def _view(x: torch.Tensor) -> Array:
    view: Array = array(x) if x.is_cpu else foreign.cupy_view(x)
    return view


class ShardedHook:
    """The reduce-scatter of a sharded model. It keeps no residuals."""

    def __init__(self, compress: Any, smallest: int, seed: int):
        """Use `hook` to make and register one. Raises: UsageError."""
        if compress not in (*FOR_SHARDS, "auto"):
            raise UsageError(
                f"fully_shard keeps no residuals: expected {', '.join(FOR_SHARDS)} or auto as the "
                f"codec's name, got {short_repr(compress)}"
            )
        self._compress = compress
        self._smallest = smallest
        self._seed = seed
        self.calls = 0
        self._choice = ""
        self._reducers: dict[int, BucketReducer] = {}
        holders.add(self)

    def allocate(self, size: Sequence[int], **options: Any) -> torch.Tensor:
        """Return a buffer for PyTorch."""
        return torch.empty(size, **options)

    def __call__(
        self, output_tensor: Any, input_tensor: Any, group: Any, op: Any, async_op: bool = False
    ) -> Any:
        """Write this rank's chunk of the reduced input to the output. Collective.

        Returns: with `async_op` a handle, unless the call has ended or a stream orders it.
        """
        if has_no_values([output_tensor]):
            return dist.reduce_scatter_tensor(output_tensor, input_tensor, op, group, async_op)
        if not isinstance(group, ProcessGroupHpcai):
            if self._compressed_through_twin(output_tensor, input_tensor, group, op):
                return None
            return dist.reduce_scatter_tensor(output_tensor, input_tensor, op, group, async_op)
        overlaps = async_op and group.queue.overlaps
        call = partial(self._on_own_group, output_tensor, input_tensor, group.comm, op, overlaps)
        return group.queue.submit(call, [output_tensor]) if async_op else group.queue.run(call)

    def _on_own_group(
        self, output: Any, x: Any, comm: Communicator, op: Any, overlaps: bool = False
    ) -> None:
        def trial(hook: ShardedHook, chunk: Any, whole: Any) -> None:
            hook._on_own_group(chunk, whole, comm, dist.ReduceOp.AVG)

        self._reduce_scatter(output, x, comm, op, self._codec(x, comm, trial, overlaps))

    def _compressed_through_twin(self, output: Any, x: Any, group: Any, op: Any) -> bool:
        """Return False, with nothing done, if the group's own exact call is the right one."""
        if self._compress == "none" or x.numel() < self._smallest:
            return False
        twin, stream = _twin_of(group, x.device)
        trial = partial(ShardedHook.__call__, group=group, op=dist.ReduceOp.AVG)
        with contextlib.nullcontext() if stream is None else stream.after(stream.mark()):
            comm = twin.enter()
            codec = self._codec(x, comm, trial, overlaps=False)
            if codec != "none":
                self._reduce_scatter(output, x, comm, op, codec)
        if stream is not None:
            stream.join()  # before PyTorch reads the output, or frees the input
        return codec != "none"

    def _codec(
        self, x: torch.Tensor, comm: Communicator, trial: Callable[..., None], overlaps: bool
    ) -> str:
        """Return the codec of a call. "auto" times `trial(hook, chunk, whole)` for each, once."""
        if x.dtype == torch.float64 or x.is_complex() or not x.numel():
            return "none"
        if self._compress != "auto":
            return str(self._compress)
        if len(comm.layout.nodes) == 1:
            return "none"

        def prepare(codec: str, n: int) -> Callable[[], None]:
            n = round_up(n, comm.size)  # PyTorch's own call takes equal chunks
            whole = torch.from_numpy(advice.synthetic_gradient(np.empty, n, np.float32)).to(x)
            hook = ShardedHook(codec, smallest=0, seed=self._seed)
            return partial(trial, hook, torch.empty_like(whole[comm.chunk(n)]), whole)

        if not self._choice:
            xp, dtype = namespace(_view(x)), _view(x).dtype
            self._choice = advice.fastest_format(comm, x.numel(), xp, dtype, prepare, overlaps)
        return self._choice

    def _reduce_scatter(self, output: Any, x: Any, comm: Communicator, op: Any, codec: str) -> None:
        n = x.numel()
        if codec == "none":
            comm.reduce_rounding("reduce_scatter", array(x), "mean")
        else:
            x = x.float() if x.is_cpu else x  # a GPU's kernels take 16 bits as they are
            reducer = self._reducers.get(n) or self._new_reducer(FOR_SHARDS[codec], n, comm.size)
            reducer.steps = self.calls
            reducer.reduce(_view(x), comm)
            self.calls += 1
        factor = 1 if op == dist.ReduceOp.AVG else comm.size
        if op == dist.ReduceOp.PREMUL_SUM:
            factor *= op.__getstate__()[1]
        torch.mul(x[comm.chunk(n)], factor, out=output)

    def _new_reducer(self, codec: str, n: int, ranks: int) -> BucketReducer:
        compression = BucketCompression(
            lambda name: codec,
            self._smallest,
            error_feedback=False,
            seed=self._seed,
            is_sharded=True,
        )
        layout = arena.layout({"gradients": (n,)})
        (self._reducers[n],) = bucket_reducers(compression, layout, [slice(0, n)], ranks)
        return self._reducers[n]

    def state_dict(self) -> dict[str, Any]:
        """Return the state of stochastic rounding and of "auto", which is equal on all ranks."""
        return {"calls": self.calls, "choice": self._choice}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Continue from `state_dict`, on any number of ranks. Raises: CheckpointError."""
        if saved.keys() != {"calls", "choice"}:
            raise CheckpointError(
                f"expected the state of a sharded model's hook, got {short_repr(list(saved))}"
            )
        self.calls = saved["calls"]
        self._choice = saved["choice"]
        self._reducers.clear()
