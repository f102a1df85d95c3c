"""Compresses the gradients of `fully_shard` (FSDP2), as PyTorch's custom reduce-scatter."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from hpcai.comm import Communicator
from hpcai.common import arena
from hpcai.common.text import short_repr
from hpcai.common.xp import namespace
from hpcai.errors import CheckpointError, UsageError
from hpcai.ops import foreign
from hpcai.reduce import FOR_SHARDS, BucketCompression, BucketReducer, advice, bucket_reducers
from hpcai.torch.backend.calls import has_no_values
from hpcai.torch.backend.group import ProcessGroupHpcai
from hpcai.torch.backend.tensors import array
from hpcai.torch.gradients import other_groups


class _Twin(NamedTuple):
    """What hpcai adds to another backend's group (other_groups.py). stream: None on CPUs."""

    group: ProcessGroupHpcai
    stream: other_groups.SharedStream | None


_twins = weakref.WeakKeyDictionary[dist.ProcessGroup, _Twin]()
"""All modules of a group share its twin, and so the memory of its calls."""


def require_usable_groups(model: torch.nn.Module) -> None:
    """Raise UsageError now if the model's groups could not get twins in the backward pass."""
    for mesh in {p.device_mesh for p in model.parameters() if hasattr(p, "device_mesh")}:
        if not all(isinstance(group, ProcessGroupHpcai) for group in mesh.get_all_groups()):
            other_groups.require_mpi_ranks()
            if mesh.device_type != "cpu":
                other_groups.cupy_for(torch.device(mesh.device_type))


def _twin_of(group: dist.ProcessGroup, device: torch.device) -> _Twin:
    """Return the twin of a group. The first call is collective."""
    if group not in _twins:
        stream = None if device.type == "cpu" else other_groups.SharedStream(device)
        _twins[group] = _Twin(other_groups.twin(group, device, is_flat=False), stream)
    return _twins[group]


class ShardedHook:
    """The reduce-scatter of a sharded model. It keeps no residuals."""

    def __init__(self, compress: Any, smallest: int, seed: int):
        """Use `hook` to make and register one. Raises: UsageError."""
        if compress not in (*FOR_SHARDS, "auto"):
            raise UsageError(
                f"fully_shard keeps no residuals: expected {', '.join(FOR_SHARDS)} or auto as the "
                f"codec, got {short_repr(compress)}"
            )
        self._compress = compress
        self._smallest = smallest
        self._seed = seed
        self._calls = 0
        self._choice = ""
        self._reducers: dict[int, BucketReducer] = {}

    def allocate(self, size: Sequence[int], **options: Any) -> torch.Tensor:
        """Return a buffer for PyTorch."""
        return torch.empty(size, **options)

    def __call__(
        self, output_tensor: Any, input_tensor: Any, group: Any, op: Any, async_op: bool = False
    ) -> Any:
        """Write this rank's chunk of the reduced input to the output. Collective.

        Returns: with `async_op` a handle, unless the call has ended or a stream orders it.
        """
        is_own = isinstance(group, ProcessGroupHpcai)
        if has_no_values([output_tensor]) or not (is_own or self._may_compress(input_tensor)):
            return dist.reduce_scatter_tensor(output_tensor, input_tensor, op, group, async_op)
        if not is_own:
            self._through_twin(output_tensor, input_tensor, group, op)
            return None  # as for PyTorch's own calls, the current stream has the result
        overlaps = async_op and group.queue.overlaps
        call = partial(self._reduce_scatter, output_tensor, input_tensor, group.comm, op, overlaps)
        return group.queue.submit(call, [output_tensor]) if async_op else group.queue.run(call)

    def _may_compress(self, x: torch.Tensor) -> bool:
        has_codec = (self._choice or self._compress) != "none"
        is_long = x.numel() >= max(1, self._smallest)
        return has_codec and is_long and x.dtype != torch.float64 and not x.is_complex()

    def _through_twin(self, output_tensor: Any, input_tensor: Any, group: Any, op: Any) -> None:
        twin, stream = _twin_of(group, input_tensor.device)
        if self._compress == "auto" and len(twin.comm.layout.nodes) == 1:
            dist.reduce_scatter_tensor(output_tensor, input_tensor, op, group)
        elif stream is None:
            self._reduce_scatter(output_tensor, input_tensor, twin.enter(), op)
        else:
            with stream.after(stream.mark()):
                self._reduce_scatter(output_tensor, input_tensor, twin.enter(), op)
            stream.join()  # before PyTorch reads the output, or frees the input

    def _reduce_scatter(
        self,
        output_tensor: Any,
        input_tensor: Any,
        comm: Communicator,
        op: Any,
        overlaps: bool = False,
    ) -> None:
        n = input_tensor.numel()
        codec = self._compress
        x = input_tensor
        view = array if x.is_cpu else foreign.cupy_view
        if x.dtype == torch.float64 or x.is_complex() or not n:
            codec = "none"
        if codec == "auto" and len(comm.layout.nodes) > 1:
            if not self._choice:
                prepare = partial(self._prepare_trial, comm, x)
                xp, dtype = namespace(view(x)), view(x).dtype
                self._choice = advice.fastest_format(comm, n, xp, dtype, prepare, overlaps)
            codec = self._choice

        if codec in ("none", "auto"):
            comm.reduce_rounding("reduce_scatter", view(x), "mean")
        else:
            x = x.float() if x.is_cpu else x  # a GPU's kernels take 16 bits as they are
            reducer = self._reducers.get(n) or self._new_reducer(FOR_SHARDS[codec], n, comm.size)
            reducer.steps = self._calls
            reducer.reduce(view(x), comm)
            self._calls += 1
        factor = 1 if op == dist.ReduceOp.AVG else comm.size
        if op == dist.ReduceOp.PREMUL_SUM:
            factor *= op.__getstate__()[1]
        torch.mul(x[comm.chunk(n)], factor, out=output_tensor)

    def _prepare_trial(
        self, comm: Communicator, like: torch.Tensor, codec: str, n: int
    ) -> Callable[[], None]:
        """Return the call of another hook with this codec, on n synthetic elements."""
        x = torch.from_numpy(advice.synthetic_gradient(np.empty, n, np.float32)).to(like)
        chunk = torch.empty_like(x[comm.chunk(n)])
        hook = ShardedHook(codec, smallest=0, seed=self._seed)
        return partial(hook._reduce_scatter, chunk, x, comm, dist.ReduceOp.AVG)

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
        return {"calls": self._calls, "choice": self._choice}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Continue from `state_dict`, on any number of ranks. Raises: CheckpointError."""
        if saved.keys() != {"calls", "choice"}:
            raise CheckpointError(
                f"expected the state of a sharded model's hook, got {short_repr(list(saved))}"
            )
        self._calls = saved["calls"]
        self._choice = saved["choice"]
        self._reducers.clear()
