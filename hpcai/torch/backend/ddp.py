"""Adapts DistributedDataParallel to a process group that is written in Python and has a queue."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch.distributed as dist

from hpcai.common import patches
from hpcai.torch.backend import queued_calls


class _JoinCount(NamedTuple):
    """The all-reduce by which a forward pass under `join` counts the ranks that still have data."""

    work: dist.Work
    divide_by_initial_world_size: bool


_join_counts: weakref.WeakKeyDictionary[Any, _JoinCount] = weakref.WeakKeyDictionary()
"""The last count of each model's reducer.

The reducer keeps only the C++ part of the handle, whose `wait` would never return.
"""

_rebuilds: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()


@dataclass
class _HookSlot:
    """Holds a reducer's hook, since PyTorch lets nobody replace one."""

    reduce: Callable[[Any], Any]


_provisional: weakref.WeakKeyDictionary[Any, _HookSlot] = weakref.WeakKeyDictionary()
"""The reducers whose hook the program may still replace by its own."""


def register_provisional_hook(reducer: Any, reduce: Callable[[Any], Any]) -> None:
    """Let `reduce(bucket)` average the buckets, until the program registers a hook."""
    slot = _HookSlot(reduce)
    dist._register_comm_hook(reducer, slot, run_slot)
    _provisional[reducer] = slot


def run_slot(slot: _HookSlot, bucket: Any) -> Any:
    """Return the future from the hook in a slot."""
    return slot.reduce(bucket)


def divisor(reducer: Any, ranks: int) -> int:
    """Return the number by which a model without a hook divides this step's summed gradients."""
    count = _join_counts.get(reducer)
    if count is None or count.divide_by_initial_world_size:
        return ranks
    return int(count.work.get_future().wait()[0].item())


def rebuilds(reducer: Any) -> int:
    """Return how often a model's buckets were rebuilt; equal on all ranks, also under `join`."""
    return _rebuilds.get(reducer, 0)


def adapt(group_class: type) -> None:
    """Make `join` and communication hooks work with process groups of this class."""
    patches.apply("order of DDP hooks", _register_comm_hook=_registering_in_order)
    patches.apply("DDP's join", _set_forward_pass_work_handle=_keeping_handle)
    patches.apply("DDP's rebuilds", _rebuild_buckets=_counting_rebuilds)
    patches.apply(
        "DDP's built-in hook",
        _register_builtin_comm_hook=functools.partial(_with_python_hook, group_class),
    )


def _keeping_handle(set_handle: Callable[..., None]) -> Callable[..., None]:
    def keep_handle(reducer: Any, work: dist.Work, divide_by_initial_world_size: bool) -> None:
        _join_counts[reducer] = _JoinCount(work, divide_by_initial_world_size)
        set_handle(reducer, work, divide_by_initial_world_size)

    return keep_handle


def _counting_rebuilds(rebuild: Callable[[Any], bool]) -> Callable[[Any], bool]:
    def rebuild_and_count(reducer: Any) -> bool:
        has_rebuilt = rebuild(reducer)
        if has_rebuilt:
            _rebuilds[reducer] = rebuilds(reducer) + 1
        return has_rebuilt

    return rebuild_and_count


def _with_python_hook(
    group_class: type, register_builtin: Callable[..., None]
) -> Callable[..., None]:
    @functools.wraps(register_builtin)
    def register(model: Any, comm_hook_type: Any) -> None:
        """Register a built-in hook, or PyTorch's Python hook that computes the same.

        The FP16 hook in C++ needs a future of a type that Python cannot make. And no hook in C++
        can replace a provisional one.
        """
        is_hpcai = isinstance(model.process_group, group_class)
        is_fp16 = comm_hook_type == dist.BuiltinCommHookType.FP16_COMPRESS
        if (is_hpcai and is_fp16) or model.reducer in _provisional:
            from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

            hook = default_hooks.fp16_compress_hook if is_fp16 else default_hooks.allreduce_hook
            model.register_comm_hook(model.process_group, hook)
            model.logger._set_comm_hook_name(str(comm_hook_type))
        else:
            register_builtin(model, comm_hook_type)

    return register


def _registering_in_order(register: Callable[..., None]) -> Callable[..., None]:
    """Let the calls that a hook and its callbacks make for a bucket precede the next bucket's."""

    @functools.wraps(register)
    def register_in_order(reducer: Any, state: Any, comm_hook: Any) -> None:
        def in_order(state: Any, bucket: Any) -> Any:
            return queued_calls.in_bucket_order(functools.partial(comm_hook, state, bucket))

        is_own = getattr(comm_hook, "__module__", "").startswith("hpcai.")  # it has no callbacks
        hook = comm_hook if is_own else in_order
        if slot := _provisional.pop(reducer, None):
            slot.reduce = functools.partial(hook, state)
        else:
            register(reducer, state, hook)

    return register_in_order
