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

from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpcai.common import patches
from hpcai.errors import UsageError
from hpcai.torch.gradients.hooks import CODED_DTYPES, hook

NO_MODEL_WARNING = (
    "warning: --compress and --symmetric had no effect so far: the program has made no "
    "DistributedDataParallel or FSDP2 model. Wrap the model in DistributedDataParallel, or omit "
    "these options"
)
UNSAVED_RESIDUALS_NOTICE = (
    "only the checkpoints of hpcai.Run, Lightning and Trainer hold the residuals of error "
    "feedback. For an exact resume of any other loop, omit --compress and call hook = "
    'hpcai.torch.hook(model, "{codec}"). Save hook.state_dict() with your checkpoint, and pass it '
    "to hook.load_state_dict() when you resume"
)


def install(compress: str, symmetric: bool, say: Callable[[str], None]) -> None:
    """Register hpcai's communication hook on every DDP and FSDP2 model made from now on.

    Args:
        compress: as for `hook`.
        symmetric: whether gradients become views of the buckets.
        say: prints a line once.
    """
    models = _Models(compress, symmetric, say)
    patches.apply(
        "hook on DDP", __init__=models.hooking_ddp, register_comm_hook=models.unless_hooked
    )
    if compress != "none":
        patches.apply("hook on FSDP2", fully_shard=models.hooking_fsdp)
    register_optimizer_step_pre_hook(models.warn_without_model)
    atexit.register(models.warn_without_model)


class _Models:
    """The program's models. Three methods take a function of PyTorch, and return its wrapper."""

    def __init__(self, compress: str, symmetric: bool, say: Callable[[str], None]):
        self._compress = compress
        self._symmetric = symmetric
        self._say = say
        self._hooked: weakref.WeakSet[Any] = weakref.WeakSet()
        self._has_model = False

    def hooking_ddp(self, construct: Callable[..., None]) -> Callable[..., None]:
        """Wrap DDP's `__init__`."""
        signature = inspect.signature(construct)

        @functools.wraps(construct)
        def init_with_hook(model: Any, *args: Any, **kwargs: Any) -> None:
            bound = signature.bind(model, *args, **kwargs)
            if self._symmetric:
                bound.arguments["gradient_as_bucket_view"] = True
            construct(*bound.args, **bound.kwargs)
            obstacle = ""
            if self._compress == "none" and model.device.type != "cpu":
                obstacle = "its gradients are on a GPU"
            self._add_hook(model, "DDP", obstacle)
            exact = {p.dtype for p in model.parameters() if p.requires_grad} - set(CODED_DTYPES)
            if exact and self._compress != "none":
                dtypes = " and ".join(sorted(map(str, exact)))
                self._say(
                    f"warning: gradients of {dtypes} are not compressed, so they are sent at full "
                    "size. To compress them, convert the parameters to float32, bfloat16, float16 "
                    "or complex64, as with model.float()"
                )

        return init_with_hook

    def unless_hooked(self, register: Callable[..., None]) -> Callable[..., None]:
        """Wrap DDP's `register_comm_hook`."""

        @functools.wraps(register)
        def register_unless_hooked(model: Any, *args: Any, **kwargs: Any) -> None:
            if model in self._hooked:
                error = UsageError(
                    "the program registers its own communication hook: omit --compress and "
                    "--symmetric"
                )
                error.everywhere = True
                raise error
            register(model, *args, **kwargs)

        return register_unless_hooked

    def hooking_fsdp(self, shard: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `fully_shard`."""

        @functools.wraps(shard)
        def shard_with_hook(module: Any, *args: Any, **kwargs: Any) -> Any:
            result = shard(module, *args, **kwargs)
            model = module[0] if isinstance(module, list) else module
            self._add_hook(model, "FSDP2")
            return result

        return shard_with_hook

    def warn_without_model(self, *_: Any) -> None:
        """Warn unless the program has made a model."""
        if not self._has_model:
            self._say(NO_MODEL_WARNING)

    def _add_hook(self, model: Any, kind: str, obstacle: str = "") -> None:
        """Register the hook unless something is in its way, and say which."""
        self._has_model = True
        if not obstacle:
            try:
                hook(model, self._compress)
                self._hooked.add(model)
            except (UsageError, ValueError) as error:
                obstacle = str(error)
        if obstacle:
            option = "--symmetric" if self._compress == "none" else "--compress"
            self._say(
                f"warning: {option} has no effect on a model of {kind}: {obstacle}. The model "
                "trains correctly, as it would without the option, so no action is needed"
            )
        elif self._compress != "none":
            note = (
                f"; {UNSAVED_RESIDUALS_NOTICE.format(codec=self._compress)}"
                if kind == "DDP"
                else ""
            )
            self._say(f"{kind} models compress gradients with {self._compress}{note}")
