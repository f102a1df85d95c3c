"""Under `hpcai torch` the buckets of a DDP model are symmetric, and the program need not know.

Only a communication hook sees the buckets. This one is provisional: the program may still register
its own, and may copy or pickle the model. Gradients do not become views of the buckets, as with
`--symmetric`, since the next step would overwrite those that a program has kept. If the
program itself asks for such views, its buckets stay private: a forked child would share them.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

from torch.futures import Future

from hpcai.common import patches
from hpcai.torch.backend import ddp
from hpcai.torch.backend.group import ProcessGroupHpcai, exclude_from_tracing
from hpcai.torch.gradients import symmetric
from hpcai.torch.gradients.compressed import ParameterReducers, by_name
from hpcai.torch.gradients.hooks import Hook

MIN_BYTES = 4 << 20
"""Smaller models and buckets stay as they are: the hook's Python and whole pages would not pay."""


def install() -> None:
    """Give the hook to each DDP model made from now on, if it gains by it."""
    exclude_from_tracing(ddp.run_slot)
    patches.apply("symmetric buckets", __init__=_hooking)


def _hooking(construct: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(construct)
    def init_with_hook(model: Any, *args: Any, **kwargs: Any) -> None:
        construct(model, *args, **kwargs)
        if _gains(model):
            ddp.register_provisional_hook(model.reducer, _exact_hook(model))

    return init_with_hook


def _gains(model: Any) -> bool:
    """Return whether a model gets the hook; equal on all ranks."""
    if not symmetric.CAN_MOVE or not hasattr(model, "reducer") or model._comm_hooks:
        return False
    if model.gradient_as_bucket_view:
        return False
    group = model.process_group
    if not isinstance(group, ProcessGroupHpcai) or group.comm.layout.largest == 1:
        return False
    nbytes = model._get_ddp_logging_data()["total_parameter_size_bytes"]
    return bool(min(nbytes, model.bucket_bytes_cap) >= MIN_BYTES)


def _exact_hook(model: Any) -> Callable[[Any], Future]:
    """Return the function that averages a bucket. It must not keep the model alive."""
    weak_model = weakref.ref(model)
    group = model.process_group
    no_codecs = ParameterReducers(group.enter, {}, by_name("none", group.size()), smallest=0)
    hook = Hook(group, no_codecs, plain=True, model=model, regroups=False)

    def reduce(bucket: Any) -> Future:
        present_group = getattr(weak_model(), "process_group", group)
        if present_group is group:
            return hook.reduce(bucket)
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

        return allreduce_hook(present_group, bucket)

    return reduce
