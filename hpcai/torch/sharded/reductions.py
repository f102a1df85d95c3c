"""FSDP2's reductions of gradients as asynchronous calls.

Right after its reduce-scatter, FSDP2 uses the result: it all-reduces it between replicas, divides
and casts it, and adds it to the gradients. On a GPU a stream keeps these steps in order. Here the
result is a `PendingTensor` until it has arrived, which notes those steps for later. Any other use
of it, or of a parameter's `grad`, waits.

One block's reduction is in flight at a time, and none after the backward pass.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultReduceScatter
from torch.distributed.tensor import DTensor

_METADATA = {getattr(torch.Tensor, name).__get__ for name in ("dtype", "shape", "requires_grad")}
_UPDATES = {torch.Tensor.add_, torch.Tensor.div_}
_LIBRARIES = ("torch.", "hpcai.torch.backend.")
_GRAD: Any = torch.Tensor.grad


class BlockReduction:
    """A collective in flight, and the steps that follow it."""

    def __init__(self, work: Any):
        self._work = work
        self._steps: list[Callable[[], Any]] = []
        self._marked: list[tuple[torch.Tensor, type]] = []

    def mark(self, x: Any, pending_class: type) -> Any:
        """Give a tensor this class until the reduction has ended, and return it."""
        if type(x) is not pending_class:
            self._marked.append((x, type(x)))
            x.__class__ = pending_class
            _reductions[id(x)] = self
        return x

    def apply(self, function: Any, args: Any, kwargs: Any) -> Any:
        """Return the result of a function that FSDP2 calls, without waiting if that is possible."""
        if function in _METADATA:
            return function(*args)
        if function is torch.as_strided:
            return self.mark(function(*args, **kwargs), PendingTensor)
        if function in _UPDATES and type(args[0]) in (torch.Tensor, PendingTensor):
            self._steps.append(partial(function, *args, **kwargs))
            return self.mark(args[0], PendingTensor)
        if function is torch.Tensor.to and isinstance(args[-1], torch.dtype):
            cast = torch.empty_like(args[0], dtype=args[-1])
            self._steps.append(partial(cast.copy_, args[0]))
            return self.mark(cast, PendingTensor)
        if function is dist.all_reduce and not kwargs.get("async_op"):
            self._catch_up()
            self._work = function(args[0].detach(), *args[1:], **kwargs | {"async_op": True})
            return None
        self.finish()
        return function(*args, **kwargs)

    def finish(self) -> None:
        """Wait for the collective, and take the steps. Later calls do nothing."""
        while self._marked:
            x, own_class = self._marked.pop()
            x.__class__ = own_class
            del _reductions[id(x)]
        self._catch_up()

    def _catch_up(self) -> None:
        work, self._work = self._work, None
        steps, self._steps = self._steps, []
        if work is not None:
            work.wait()
        with torch.no_grad():
            for step in steps:
                step()


_reductions: dict[int, BlockReduction] = {}
"""The reduction of each pending tensor and parameter, by its ID."""


def _reductions_of(*arguments: Any) -> set[BlockReduction]:
    operands = torch.utils._pytree.tree_leaves(arguments)
    return {_reductions[id(x)] for x in operands if id(x) in _reductions}


def _is_called_by_fsdp() -> bool:
    """Return whether FSDP2 has called this function's caller, directly or within PyTorch."""
    frame: Any = sys._getframe(2)
    while frame and (module := frame.f_globals.get("__name__", "")).startswith(_LIBRARIES):
        if module.startswith("torch.distributed.fsdp."):
            return True
        frame = frame.f_back
    return False


class PendingTensor(torch.Tensor):
    """A tensor whose values have not arrived."""

    @classmethod
    def __torch_function__(cls, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Note one of FSDP2's steps for later. Before anything else, wait."""
        kwargs = kwargs or {}
        reductions = _reductions_of(args, kwargs)
        with torch._C.DisableTorchFunctionSubclass():
            if len(reductions) == 1 and _is_called_by_fsdp():
                return reductions.pop().apply(function, args, kwargs)
        for reduction in reductions:
            reduction.finish()
        return function(*args, **kwargs)


class PendingGradient(DTensor):
    """An accumulated gradient that lacks its last term. The program may have kept it."""

    __slots__ = ()

    @classmethod
    def __torch_function__(cls, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Wait, and call the function."""
        for reduction in _reductions_of(args, kwargs):
            reduction.finish()
        return function(*args, **kwargs or {})


class PendingParameter(DTensor):
    """A sharded parameter whose gradient has not arrived. A program's hook may ask for it."""

    __slots__ = ()

    @property
    def grad(self) -> Any:
        """The gradient."""
        if not _is_called_by_fsdp():
            _reductions[id(self)].finish()
        return _GRAD.__get__(self)

    @grad.setter
    def grad(self, gradient: Any) -> None:
        _GRAD.__set__(self, gradient)


class LatestReduction:
    """The reduction that a model has in flight, if any. group: that of its reduce-scatter."""

    def __init__(self) -> None:
        self.reduction = BlockReduction(None)
        self.group: Any = None


class BlockScatter(DefaultReduceScatter):
    """The reduce-scatter of one block: the one that it had, made asynchronous."""

    def __init__(self, block: Any, latest: LatestReduction):
        self._block = block
        self._reduce_scatter = block._reduce_scatter_comm
        self._latest = latest

    def __call__(
        self, output_tensor: Any, input_tensor: Any, group: Any, op: Any, async_op: bool = False
    ) -> Any:
        """Start this block's reduction, and end the one before it."""
        latest = self._latest
        if group is not latest.group:  # the queues of two groups must not share a codec's state
            latest.reduction.finish()
        work = self._reduce_scatter(
            output_tensor.detach(), input_tensor, group, op, async_op=group.queue.overlaps
        )
        latest.reduction.finish()
        latest.group = group
        reduction = latest.reduction = BlockReduction(work)
        parameters = [parameter.sharded_param for parameter in self._block.fsdp_params]
        if self._must_block(parameters):
            reduction.finish()
            return
        reduction.mark(output_tensor, PendingTensor)
        for parameter in parameters:
            if type(parameter.grad) is DTensor:
                reduction.mark(parameter.grad, PendingGradient)
            reduction.mark(parameter, PendingParameter)
        _finish_with_backward(reduction)

    def _must_block(self, parameters: list[Any]) -> bool:
        """Return whether no computation follows, or the program's own code gets the result."""
        return (
            torch._C._current_autograd_node() is None
            or not torch._C._is_torch_function_enabled()  # as in a tensor subclass's `backward`
            or self._block._all_reduce_hook is not None
            or any(type(x) is not DTensor or x._post_accumulate_grad_hooks for x in parameters)
        )


def _finish_with_backward(reduction: BlockReduction) -> None:
    """End the reduction with the backward pass, which drops its callbacks if it fails."""
    callback = partial(reduction.finish)
    weakref.finalize(callback, reduction.finish).atexit = False
    torch.autograd.Variable._execution_engine.queue_callback(callback)
