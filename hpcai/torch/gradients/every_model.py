"""`hpcai torch --compress` and `--symmetric`: each model gets hpcai's hook when it is made.

Rank 0 says before the first step what is compressed, and what is not.
"""

from __future__ import annotations

import atexit
import functools
import inspect
import weakref
from collections.abc import Callable
from typing import Any

from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpcai.errors import UsageError
from hpcai.torch.backend.group import ProcessGroupHpcai
from hpcai.torch.gradients.hooks import CODED_DTYPES, hook

NO_MODEL = (
    "warning: --compress and --symmetric had no effect so far: the program has made no "
    "DistributedDataParallel or FSDP2 model"
)


def install(compress: str, symmetric: bool, say: Callable[[str], None]) -> None:
    """Register hpcai's communication hook on every DDP and FSDP2 model made from now on.

    Args:
        compress: as for `hook`.
        symmetric: whether gradients become views of the buckets.
        say: prints a line once.
    """
    from torch.distributed import fsdp  # takes a second

    shard = fsdp.fully_shard
    construct = DistributedDataParallel.__init__
    register = DistributedDataParallel.register_comm_hook
    signature = inspect.signature(construct)
    hooked: weakref.WeakSet[Any] = weakref.WeakSet()
    has_model = False

    def add_hook(model: Any, kind: str, obstacle: str) -> None:
        """Register the hook unless something is in its way, and say which."""
        nonlocal has_model
        has_model = True
        if not obstacle:
            try:
                hook(model, compress)
                hooked.add(model)
            except (UsageError, ValueError) as error:
                obstacle = str(error)
        if obstacle:
            option = "--symmetric" if compress == "none" else "--compress"
            say(f"warning: {option} has no effect on a model of {kind}: {obstacle}")
        elif compress != "none":
            say(
                f"{kind} models compress gradients with {compress}; the program's checkpoints do "
                "not hold the residuals"
            )

    @functools.wraps(construct)
    def init_with_hook(model: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        bound = signature.bind(model, *args, **kwargs)
        if symmetric:
            bound.arguments["gradient_as_bucket_view"] = True
        construct(*bound.args, **bound.kwargs)
        obstacle = ""
        if compress == "none" and model.device.type != "cpu":
            obstacle = "its gradients are on a GPU"
        add_hook(model, "DDP", obstacle)
        exact = {p.dtype for p in model.parameters() if p.requires_grad} - set(CODED_DTYPES)
        if exact and compress != "none":
            say(f"warning: gradients of {' and '.join(sorted(map(str, exact)))} are not compressed")

    @functools.wraps(register)
    def register_unless_hooked(model: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        if model in hooked:
            error = UsageError(
                "the program registers its own communication hook: omit --compress and --symmetric"
            )
            error.everywhere = True
            raise error
        register(model, *args, **kwargs)

    @functools.wraps(shard)
    def shard_with_hook(module: Any, *args: Any, **kwargs: Any) -> Any:
        result = shard(module, *args, **kwargs)
        model = module[0] if isinstance(module, list) else module
        meshes = {p.device_mesh for p in model.parameters() if hasattr(p, "device_mesh")}
        groups = [group for mesh in meshes for group in mesh.get_all_groups()]
        obstacle = ""
        if not all(isinstance(group, ProcessGroupHpcai) for group in groups):
            obstacle = 'its gradients are compressed only over the backend "hpcai"'
        add_hook(model, "FSDP2", obstacle)
        return result

    def warn_without_model(*_: Any) -> None:
        if not has_model:
            say(NO_MODEL)

    if compress != "none":
        fsdp.fully_shard = shard_with_hook
    DistributedDataParallel.__init__ = init_with_hook
    DistributedDataParallel.register_comm_hook = register_unless_hooked
    register_optimizer_step_pre_hook(warn_without_model)
    atexit.register(warn_without_model)
