"""FSDP2's reduction of a block's gradients, in two halves with the next block between them.

    start   copy the gradients into one buffer, and start the collective between nodes
    finish  wait for it; then divide, cast, and set each parameter's `grad`

PyTorch's own `foreach_reduce` does both: first as a reduce-scatter whose all-reduce is put off, and
then in a world of one rank. The buffers between the halves are ours alone.

A reduction finishes where FSDP2 waits for its stream: at the next block's, and at the end of the
backward pass. The program can reach its result only through `grad`, which finishes it too. Where
the program has another way, the reduction blocks (`_can_defer`).
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import threading
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch.utils._python_dispatch import _disable_current_modes

from hpcai.common import log, patches
from hpcai.torch.backend import versions
from hpcai.torch.backend.group import exclude_from_tracing
from hpcai.torch.gradients.fsdp import ShardedHook
from hpcai.torch.sharded.gathers import overlaps

VERSIONS = ("2.13.", "2.14.", "2.15.", "2.16.")
"""Those of PyTorch whose `foreach_reduce` is known to give the same bits in two halves."""

ONE_REPLICA = SimpleNamespace(size=lambda: 1)
"""Stands for the group of an all-reduce that is put off, where the mesh has no replicas."""

Call = SimpleNamespace
"""The arguments of `foreach_reduce`, by name."""

_unfinished: dict[int, BlockReduction] = {}
"""The reduction that will set a parameter's `grad`, by the parameter's ID."""


class _Latest(threading.local):
    reduction: BlockReduction | None = None


_latest = _Latest()


class BlockReduction:
    """The reduction of one block. group: that of its collective in flight."""

    def __init__(self, reduce: Callable[..., Any], call: Call):
        self.group = _last_group(call)
        self._reduce = reduce
        self._call = call
        self._work: Any = None
        self._shard: Any = None
        self._guards = contextlib.ExitStack()
        self._lock = threading.RLock()

    def start(self) -> tuple[Any, ...]:
        """Take the gradients and start the collective. Return what `foreach_reduce` would."""
        call = self._call
        changes: dict[str, Any] = {"all_reduce_grads": False}
        if call.all_reduce_group is None:
            changes["all_reduce_group"] = ONE_REPLICA
            changes["reduce_scatter_comm"] = self
        *results, self._shard = self._reduce(**vars(call) | changes)
        _, self._divisor, _, op = _divide_factors(call, self._shard.dtype)
        if call.all_reduce_group is not None:
            self._work = dist.all_reduce(self._shard, op, self.group, async_op=True)
        return (*results, None)

    def allocate(self, *args: Any, **kwargs: Any) -> Any:
        """Return a buffer of the reduce-scatter, for FSDP2."""
        return self._call.reduce_scatter_comm.allocate(*args, **kwargs)

    def __call__(self, **arguments: Any) -> None:
        """Start the reduce-scatter, for FSDP2."""
        arguments["input_tensor"].stays_until_wait = True  # so the group need not copy it
        self._work = self._call.reduce_scatter_comm(**arguments, async_op=True)

    def defer(self) -> None:
        """Finish before any use of a parameter's `grad`, and at the end of the backward pass."""
        for parameter in (x.sharded_param for x in self._call.fsdp_params):
            _unfinished[id(parameter)] = self
            self._guards.callback(_unfinished.pop, id(parameter))
            if parameter.requires_grad:  # autograd itself may add to it, as for a penalty
                self._guards.enter_context(parameter.register_hook(lambda _: self.finish()))
        callback = functools.partial(self.finish)
        weakref.finalize(callback, self.finish).atexit = False  # a pass that fails drops it
        torch.autograd.Variable._execution_engine.queue_callback(callback)

    def finish(self) -> None:
        """Wait for the collective, and set the gradients. Later calls do nothing."""
        with self._lock:
            work, self._work = self._work, None
            if work is None:
                return
            try:
                work.wait()
                self._set_gradients()
            finally:
                self._guards.close()
                del self._call, self._shard

    def _set_gradients(self) -> None:
        call = self._call
        sizes = [parameter.padded_sharded_param_size.numel() for parameter in call.fsdp_params]
        with (  # a hook that reads `grad` may have entered any mode
            torch.inference_mode(False),
            _disable_current_modes(),
            torch._C.DisableTorchFunction(),
            torch._C._DisableFuncTorch(),
        ):
            if self._divisor not in (None, 1):
                self._shard.div_(self._divisor)
            alone = {
                "unsharded_grads": list(self._shard.split(sizes)),
                "reduce_scatter_group": None,
                "all_reduce_group": None,
                "gradient_divide_factor": None,
                # Without a hook, 2.16 takes a shortcut that expects gradients without padding.
                "all_reduce_hook": lambda _: None,
            }
            self._reduce(**vars(call) | alone)


def deferring(reduce: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap FSDP2's `foreach_reduce`."""
    signature = inspect.signature(reduce)

    @functools.wraps(reduce)
    def start_or_block(*args: Any, **kwargs: Any) -> Any:
        call = Call(**signature.bind(*args, **kwargs).arguments)
        previous, _latest.reduction = _latest.reduction, None
        can_defer = _can_defer(call)
        # The link stays busy if we start first. But two groups' queues must not share a codec.
        if previous and not (can_defer and previous.group is _last_group(call)):
            previous.finish()
        if not can_defer:
            return reduce(*args, **kwargs)
        reduction = BlockReduction(reduce, call)
        results = reduction.start()
        if previous:
            previous.finish()
        _latest.reduction = reduction
        reduction.defer()
        return results

    exclude_from_tracing(BlockReduction.finish)
    return start_or_block


def _last_group(call: Call) -> Any:
    """Return the group of the collective that completes a block's gradients."""
    return call.reduce_scatter_group if call.all_reduce_group is None else call.all_reduce_group


def _can_defer(call: Call) -> bool:
    """Return whether deferring pays, and the program cannot notice it. Ranks may differ."""
    from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultReduceScatter
    from torch.distributed.tensor import DTensor

    if not any(map(overlaps, vars(call).values())) or not _is_known_version():
        return False
    computation_follows = torch._C._current_autograd_node() is not None
    if not (computation_follows and call.all_reduce_grads and overlaps(_last_group(call))):
        return False
    parameters = [parameter.sharded_param for parameter in call.fsdp_params]
    runs_program_code = (
        type(call.reduce_scatter_comm) not in (DefaultReduceScatter, ShardedHook)
        or call.all_reduce_hook is not None
        or _has_own_steps(call)
        or any(type(x) is not DTensor or x._post_accumulate_grad_hooks for x in parameters)
        or torch._C._len_torch_dispatch_stack()
        or torch._C._len_torch_function_stack()
        or torch._C._are_functorch_transforms_active()
    )
    if runs_program_code:
        return False
    if any(x.grad is not None for x in parameters):  # the program may have kept that tensor
        return False
    return patches.apply("gradients of FSDP2", grad=_finishing_first, _grad=_finishing_first)


def _has_own_steps(call: Call) -> bool:
    """Return whether the program has replaced the all-reduce or the copy-in, as 2.16 allows."""
    from torch.distributed.fsdp._fully_shard import _fsdp_collectives

    fsdp2: Any = _fsdp_collectives
    return hasattr(call, "all_reduce_comm") and (
        type(call.all_reduce_comm) is not fsdp2.DefaultAllReduce
        or call.prepare_reduce_scatter_inputs is not fsdp2._default_reduce_scatter_input_fn
    )


@functools.cache
def _is_known_version() -> bool:
    is_known = torch.__version__.startswith(VERSIONS)
    if is_known:
        log.info("FSDP2's reductions overlap with the backward pass", program="hpcai.torch")
    elif not versions.untested(torch.__version__):  # or the start has said it
        log.notice_once(
            f"under PyTorch {torch.__version__}, FSDP2 waits for each reduction of gradients, so "
            "steps on several nodes may be slower. For the overlap, run "
            f"pip install 'torch==2.16.*' {patches.ONE_CUDA}"
        )
    return is_known


def _divide_factors(call: Call, dtype: torch.dtype) -> tuple[Any, ...]:
    """Return FSDP2's divisors before and after the collectives, and the operation of each."""
    from torch.distributed.fsdp._fully_shard._fsdp_collectives import _get_gradient_divide_factors

    groups = (call.reduce_scatter_group, call.all_reduce_group)
    settings = (call.gradient_divide_factor, call.force_sum_reduction_for_comms)
    return _get_gradient_divide_factors(*groups, dtype, call.device.type, *settings)


def _finishing_first(attribute: Any) -> property:
    """Wrap a tensor's attribute, so that each use finishes the reduction that will set it."""

    def after_reduction(access: Callable[..., Any]) -> Callable[..., Any]:
        def finish_and_access(tensor: Any, *value: Any) -> Any:
            if reduction := _unfinished.get(id(tensor)):
                reduction.finish()
            return access(tensor, *value)

        return finish_and_access

    return property(
        after_reduction(attribute.__get__),
        after_reduction(attribute.__set__),
        after_reduction(attribute.__delete__),
    )
