"""FSDP2's all-gathers as asynchronous calls, and their prefetch in a forward pass.

FSDP2 copies a block's shard before it gathers it, and waits for the handle before it uses the
weights. So a gather may always be asynchronous. In a backward pass FSDP2 starts the next one early.
In a forward pass that needs the program's promise that it will not change the next block's weights.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch

from hpcai.torch.backend.calls import has_no_values
from hpcai.torch.backend.group import ProcessGroupHpcai
from hpcai.torch.backend.queued_calls import is_in_backward

_prefetched = weakref.WeakSet[Any]()
"""The blocks whose gathers `with_prefetch` has started, and that have not been called since."""


def overlaps(group: Any) -> bool:
    """Return whether a process group's asynchronous calls run beside the program: across nodes."""
    return isinstance(group, ProcessGroupHpcai) and group.queue.overlaps


def asynchronous(gather: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap FSDP2's `foreach_all_gather`. A program's own all-gather is called as before."""
    from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultAllGather

    @functools.wraps(gather)
    def start_gather(parameters: Any, group: Any, async_op: bool, *rest: Any, **named: Any) -> Any:
        is_default = any(type(argument) is DefaultAllGather for argument in rest)
        # An estimate of memory must see the gathers that it would see over Gloo.
        if is_default and overlaps(group) and not has_no_values(()):
            async_op = True
        return gather(parameters, group, async_op, *rest, **named)

    return start_gather


def with_prefetch(pre_forward: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap FSDP2's hook before a module's call. The next module is that of `model.modules()`."""

    @functools.wraps(pre_forward)
    def gather_and_prefetch(state: Any, *args: Any, **kwargs: Any) -> Any:
        _drop_prefetches(state)  # of a pass that an exception has ended
        inputs = pre_forward(state, *args, **kwargs)
        _prefetched.difference_update(_blocks_of(state))
        outermost = state._state_ctx.iter_forward_root
        is_in_whole_pass = not is_in_backward() and outermost is not None and outermost._is_root
        if is_in_whole_pass and not state._states_to_forward_prefetch:
            states = state._state_ctx.all_states
            following = states[states.index(state) + 1 :]
            for block in next(filter(None, map(_blocks_of, following)), []):
                _prefetch(block)
        return inputs

    return torch.compiler.disable(gather_and_prefetch)


def dropping_prefetches(post_forward: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap FSDP2's hook after a module's call. A prefetch that outlived its pass would go stale."""

    @functools.wraps(post_forward)
    def reshard_and_drop(state: Any, *args: Any, **kwargs: Any) -> Any:
        _drop_prefetches(state)
        return post_forward(state, *args, **kwargs)

    return torch.compiler.disable(reshard_and_drop)


def handing_over(unshard: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `FSDPModule.unshard`, which makes a prefetched gather the program's own."""

    @functools.wraps(unshard)
    def take_and_unshard(module: Any, *args: Any, **kwargs: Any) -> Any:
        _prefetched.difference_update(_blocks_of(module._get_fsdp_state()))
        return unshard(module, *args, **kwargs)

    return take_and_unshard


def _blocks_of(state: Any) -> list[Any]:
    """Return the FSDPParamGroups of a sharded module; older versions have at most one."""
    if hasattr(state, "_fsdp_param_groups"):
        return list(state._fsdp_param_groups)
    return [state._fsdp_param_group] if state._fsdp_param_group else []


def _prefetch(block: Any) -> None:
    group = getattr(block.mesh_info, "shard_process_group", None)
    if overlaps(group) and block.is_sharded and block._all_gather_result is None:
        block._prefetch_unshard(block, "forward")
        _prefetched.add(block)


def _drop_prefetches(state: Any) -> None:
    """Drop the unused gathers of a model, if this is the state of its root."""
    if not state._is_root:
        return
    for block in [block for block in _prefetched if block.comm_ctx is state._comm_ctx]:
        _prefetched.remove(block)
        unused, block._all_gather_result = block._all_gather_result, None
        if unused is not None and unused.all_gather_work is not None:
            unused.all_gather_work.wait()
