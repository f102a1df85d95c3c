"""A shorter way through `torch.distributed.all_reduce`, for plain tensors in an idle group.

PyTorch's function builds an options object, from which the backend reads the operation again. That
takes three times as long as an all-reduce of 4 KiB. All other calls go on to PyTorch's function.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch.autograd import profiler
from torch.distributed import distributed_c10d
from torch.overrides import has_torch_function_unary

from hpcai.common import patches
from hpcai.torch.backend.calls import CompletedWork
from hpcai.torch.backend.group import ProcessGroupHpcai, exclude_from_tracing
from hpcai.torch.backend.reductions import NAMES

_OPTIONS = {number: SimpleNamespace(asyncOp=False, reduceOp=number) for number in NAMES}
"""The options of a blocking call, by the hash of its operation."""

_SUM = dist.ReduceOp.SUM
_SUM_OPTIONS = _OPTIONS[hash(_SUM)]  # hashing takes a tenth of a short call


def install() -> None:
    """Put the shortcut inside the decorator of `all_reduce`, which logs errors.

    The outer function must stay the same object, since torch.compile knows it by its identity.
    """
    patches.apply("short all-reduce", cell_contents=_with_shortcut)


def _with_shortcut(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def all_reduce(
        tensor: Any,
        op: Any = dist.ReduceOp.SUM,
        group: Any = None,
        async_op: bool = False,
        **others: Any,
    ) -> Any:
        """Call the kernels, unless something would observe or change the call on PyTorch's way."""
        world = distributed_c10d._world
        target = world.default_pg if group is None else group
        is_plain = (
            type(target) is ProcessGroupHpcai
            and type(tensor) is torch.Tensor
            and not (others or profiler._is_profiler_enabled or world.pg_coalesce_state)
            and not has_torch_function_unary(tensor)
            and not tensor.is_complex()  # which PyTorch sends as pairs
            and "allreduce" not in target.__dict__
        )
        if is_plain:
            options = _SUM_OPTIONS if op is _SUM else _OPTIONS.get(hash(op))
            run = target.run_even_if_all_come if async_op else target.run_even
            if target.queue.if_idle(run, "allreduce", (tensor, options)):
                return CompletedWork([tensor]) if async_op else None
        return original(tensor, op, group, async_op, **others)

    exclude_from_tracing(all_reduce)
    return all_reduce
