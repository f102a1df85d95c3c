"""A communication hook that reduces DistributedDataParallel's gradients with hpcai's reducers.

Gradients can be compressed with error feedback, and lie in memory that the ranks share.

DistributedDataParallel cuts gradients into buckets, and rebuilds the buckets after the first step.
`ParameterReducers` does not depend on the buckets, so that a resumed run continues bit for bit.
Uncompressed buckets that cross three or more nodes are the exception: there an element's position
decides the order of its sum, so the first step after a resume may round differently.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from hpcai.errors import UsageError
from hpcai.torch import ddp, reductions
from hpcai.torch.calls import profiled, refusals_as_invalid_call
from hpcai.torch.compressed import ParameterReducers, ReducerFactory, by_name
from hpcai.torch.group import SUM, ProcessGroupHpcai
from hpcai.torch.symmetric import BucketMover
from hpcai.torch.tensors import array


def hook(
    model: DistributedDataParallel,
    compress: str | ReducerFactory = "none",
    *,
    smallest: int = 1024,
    feedback: bool = True,
    seed: int = 0,
) -> Hook:
    """Register a communication hook with which hpcai reduces the gradients of `model`.

    With "none" the hook computes the same mean as DistributedDataParallel, without its copies:
    buckets move into memory that the ranks of a node share. Construct the model with
    gradient_as_bucket_view=True, so that gradients are not copied either.

    Args:
        model: with a process group of the backend "hpcai".
        compress: as --compress of hpcai.train, such as "int8" or "powersgd:4"; or a function that
            returns a reducer (see hpcai.reduce) for a parameter's name and shape.
        smallest: parameters of fewer elements are not compressed.
        feedback: use error feedback: add the residual of earlier steps to each gradient.
        seed: of random choices.
    Returns: the hook, whose `state_dict` goes into checkpoints.
    Raises: UsageError (another backend; no such compression; a model that has a hook).
    """
    is_ddp = isinstance(model, DistributedDataParallel)
    if not is_ddp or not isinstance(model.process_group, ProcessGroupHpcai):
        raise UsageError(
            'hook expected a DistributedDataParallel over the backend "hpcai"; call '
            'init_process_group("hpcai") first'
        )
    group: ProcessGroupHpcai = model.process_group
    if callable(compress):
        factory = compress
        smallest = 0  # the function decides what to compress
    else:
        factory = by_name(compress, group.comm.size, seed=seed, feedback=feedback)
    names = {parameter: name for name, parameter in model.module.named_parameters()}
    reducers = ParameterReducers(group.enter, names, factory, smallest)
    new_hook = Hook(group, reducers, plain=compress == "none", ddp_reducer=model.reducer)
    try:
        model.register_comm_hook(None, lambda state, bucket: new_hook.reduce(bucket))
    except RuntimeError as error:
        raise UsageError(f"hook: {error}") from None
    return new_hook


class Hook:
    """A communication hook, with this rank's residuals of compression."""

    def __init__(
        self,
        group: ProcessGroupHpcai,
        compressed: ParameterReducers,
        plain: bool,
        ddp_reducer: Any = None,
    ):
        """Use `hook` to make and register one.

        Args:
            plain: whether compression is off.
            ddp_reducer: the model's, which knows how many ranks have data under `join`.
        """
        # A weak reference, since the reducer owns this hook.
        self._ddp_reducer = None if ddp_reducer is None else weakref.ref(ddp_reducer)
        self._group = group
        self._compressed = compressed
        self._is_uncompressed = plain
        self._buckets = BucketMover()
        self._waiting: list[
            tuple[torch.futures.Future[torch.Tensor], torch.Tensor, list[torch.Tensor]]
        ] = []

    def reduce(self, bucket: Any) -> torch.futures.Future[torch.Tensor]:
        """Replace the gradients in a bucket by their mean over the ranks.

        DistributedDataParallel calls this method. Without a background thread, all buckets are
        reduced after the last one, so that ranks wait for each other only once a step.
        """
        with (
            refusals_as_invalid_call(),
            profiled(self._group, "allreduce_", "all_reduce", [bucket.buffer()]),
        ):
            return self._start(bucket)

    def _start(self, bucket: Any) -> torch.futures.Future[torch.Tensor]:
        """Start a bucket's reduction, or queue it until the last bucket; return its future."""
        x = bucket.buffer()
        parameters = bucket.parameters()
        self._buckets.move(self._group, x, bucket.is_last())
        if self._group.uses_thread:
            divisor = self._divisor()
            return self._group.submit(lambda: self._reduce(x, parameters, divisor), x).get_future()
        if not bucket.index():
            self._waiting = []  # left over from a backward pass that failed
        future: torch.futures.Future[torch.Tensor] = torch.futures.Future()
        self._waiting.append((future, x, parameters))
        if bucket.is_last():
            self._reduce_waiting()
        return future

    def _reduce_waiting(self) -> None:
        """Reduce the queued buckets, and complete their futures."""
        waiting = self._waiting
        self._waiting = []
        divisor = self._divisor()
        for future, x, parameters in waiting:
            self._reduce(x, parameters, divisor)
            future.set_result(x)

    def _divisor(self) -> int:
        ranks = self._group.comm.size
        return ranks if self._ddp_reducer is None else ddp.divisor(self._ddp_reducer(), ranks)

    def _reduce(self, x: torch.Tensor, parameters: list[torch.Tensor], divisor: int) -> None:
        """Replace the gradients by their sum over the ranks, divided by `divisor`."""
        self._average(x, parameters)
        if divisor != self._group.comm.size:
            x.mul_(self._group.comm.size / divisor)

    def _average(self, x: torch.Tensor, parameters: list[torch.Tensor]) -> None:
        """Replace a bucket by its mean over the ranks; compression works on f32 values."""
        if x.is_sparse:
            reductions.reduce_sparse(self._group.enter(), x.div_(self._group.comm.size), SUM)
        elif self._is_uncompressed or x.dtype not in (torch.float32, torch.float16, torch.bfloat16):
            self._group.enter().allreduce(array(x), "mean")
        else:
            x_f32 = x.float()
            self._compressed.reduce(array(x_f32), parameters)
            if x_f32 is not x:
                x.copy_(x_f32)

    def state_dict(self) -> dict[str, Any]:
        """Return the residuals of all ranks, by parameter.

        The result is equal on all ranks, so that one rank can save it. Collective.

        Cost: as many elements as all ranks' gradients have together; with compression by node, as
            one gradient for each node.
        """
        return self._compressed.state_dict()

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Continue with the residuals from `state_dict`.

        On another number of ranks each rank starts with their mean.

        Raises: CheckpointError (residuals of parameters that the model does not have).
        """
        self._compressed.load_state_dict(saved)
