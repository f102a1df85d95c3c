"""Which of Lightning's Trainers take the ranks that `hpcai torch` puts in PL_TRAINER_*."""

from __future__ import annotations

import functools
import importlib
import os
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from hpcai.core import patches
from hpcai.torch.backend import backends

_earlier: dict[str, int] = {}
"""`devices` and `num_nodes` of the last Trainer that has spanned the ranks beyond doubt."""

_of_one_device = weakref.WeakSet[Any]()
"""The Trainers that span the ranks, although under torchrun they would have one device."""

_state = SimpleNamespace(owns_group=False)
"""Whether the default process group comes only of a Trainer that hpcai has given all ranks."""


def install(package: str) -> None:
    """Patch the Trainer of lightning.pytorch or of pytorch_lightning."""
    alone = functools.partial(_evaluating_alone, package)
    patches.apply(
        f"nodes of {package}", __init__=_choosing_ranks, validate=alone, test=alone, predict=alone
    )


def _choosing_ranks(initialize: Callable[..., None]) -> Callable[..., None]:
    """Decide whether `devices=1` or "auto", which on CPUs is 1 too, spans the ranks in `fit`.

    With one rank on each node, that is how programs ask for all ranks. Once a Trainer has asked for
    them in other words, "auto" does as that one did, and `devices=1` is one device.
    """

    @functools.wraps(initialize)
    def __init__(trainer: Any, *args: Any, **kwargs: Any) -> None:
        devices = kwargs.get("devices")
        is_single = devices in (1, "1", "auto") and kwargs.get("strategy", "auto") == "auto"
        if not is_single or "num_nodes" in kwargs:
            initialize(trainer, *args, **kwargs)
            if trainer.world_size > 1:
                _earlier.update(devices=trainer.num_devices, num_nodes=trainer.num_nodes)
            return
        if _earlier and devices == "auto":
            kwargs |= _earlier
        elif _earlier or os.environ.get("PL_TRAINER_DEVICES", "1") != "1":
            kwargs["num_nodes"] = 1
        _state.owns_group |= not dist.is_initialized()
        initialize(trainer, *args, **kwargs)
        if trainer.world_size > 1 and (_earlier or devices != "auto"):
            _of_one_device.add(trainer)

    return __init__


def _evaluating_alone(package: str, evaluate: Callable[..., Any]) -> Callable[..., Any]:
    """Let a Trainer of one device see all samples, and wait for no other rank.

    Only this call tells: packages pass the same `devices=1` to the Trainer that fits and to the
    one that predicts, which Lightning advises to run on rank 0 only.
    """

    @functools.wraps(evaluate)
    def evaluate_alone(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if trainer not in _of_one_device:
            return evaluate(trainer, *args, **kwargs)
        spanning = trainer.strategy
        if trainer.is_global_zero:
            backends.say(
                f"Trainer.{evaluate.__name__}() runs on one device, so a rank that calls it gets "
                f"all samples. To divide them among the ranks, pass devices={trainer.num_devices} "
                f"and num_nodes={trainer.num_nodes}"
            )
        alone = importlib.import_module(f"{package}.strategies").SingleDeviceStrategy(
            accelerator=spanning.accelerator,
            checkpoint_io=spanning.checkpoint_io,
            precision_plugin=spanning.precision_plugin,
        )
        _switch(trainer, alone)
        hidden = dist.group.WORLD if _state.owns_group and not _earlier else None
        if hidden:  # or torchmetrics would add up the results of all ranks
            dist.group.WORLD = None
        try:
            return evaluate(trainer, *args, **kwargs)
        finally:
            if hidden:
                dist.group.WORLD = hidden
            _switch(trainer, spanning)

    return evaluate_alone


def _switch(trainer: Any, strategy: Any) -> None:
    if trainer.lightning_module is not None:  # for a call that names no model
        strategy.connect(trainer.lightning_module)
    trainer._accelerator_connector.strategy = strategy


def without_defaults_of_cli(instantiate: Callable[..., Any]) -> Callable[..., Any]:
    """LightningCLI passes every default, which would override the ranks in PL_TRAINER_*."""

    @functools.wraps(instantiate)
    def instantiate_on_all_ranks(cli: Any, config: dict[str, Any], callbacks: Any) -> Any:
        for name, default in (("devices", "auto"), ("num_nodes", 1)):
            if config.get(name) == default and f"PL_TRAINER_{name.upper()}" in os.environ:
                del config[name]
        return instantiate(cli, config, callbacks)

    return instantiate_on_all_ranks
