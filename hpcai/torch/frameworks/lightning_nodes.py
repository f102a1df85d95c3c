"""Which of Lightning's Trainers take the ranks that `hpcai torch` puts in PL_TRAINER_*."""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import weakref
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.utils._pytree import tree_leaves
from torch.utils.data import DistributedSampler

from hpcai.common import patches
from hpcai.torch.backend import backends, start

_has_spanned = False
"""Whether a Trainer has spanned the ranks beyond doubt."""

_evaluates_alone = weakref.WeakKeyDictionary[Any, bool]()
"""The Trainers that would have one device under torchrun, and whether they evaluate on one."""

_added_groups = weakref.WeakSet[Any]()
"""The process groups that those Trainers have made, and that would not exist under torchrun."""


def install(package: str) -> None:
    """Patch the Trainer of lightning.pytorch or of pytorch_lightning."""

    def evaluating(evaluate: Callable[..., Any]) -> Callable[..., Any]:
        return _noting_group(_evaluating_alone(package, evaluate))

    methods = dict.fromkeys(("validate", "test", "predict"), evaluating)
    patches.apply(f"nodes of {package}", __init__=_choosing_ranks, fit=_noting_group, **methods)


def _choosing_ranks(initialize: Callable[..., None]) -> Callable[..., None]:
    """Decide whether `devices=1` or "auto", which on CPUs is 1 too, spans the ranks in `fit`.

    With one rank on each node, that is how programs ask for all ranks. Once a Trainer has asked for
    them in other words, `devices=1` is one device, as under torchrun: rank 0 may then fit alone.
    """

    @functools.wraps(initialize)
    def __init__(trainer: Any, *args: Any, **kwargs: Any) -> None:
        global _has_spanned
        devices = kwargs.get("devices")
        is_plain = kwargs.get("strategy", "auto") == "auto" and "num_nodes" not in kwargs
        if not (is_plain and devices in (1, "1", "auto")):
            initialize(trainer, *args, **kwargs)
            if is_plain and devices is None:
                _evaluates_alone[trainer] = False
            _has_spanned |= trainer.world_size > 1
            return
        shares_node = os.environ.get("PL_TRAINER_DEVICES", "1") != "1"
        if shares_node or (_has_spanned and devices != "auto"):
            kwargs["num_nodes"] = 1
        initialize(trainer, *args, **kwargs)
        if trainer.world_size == 1:
            _evaluates_alone[trainer] = True
        elif "PL_TRAINER_NUM_NODES" in start.default_variables:  # else the user has asked for all
            _evaluates_alone[trainer] = _has_spanned or devices != "auto"

    return __init__


def _noting_group(run: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(run)
    def run_and_note(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        had_group = dist.is_initialized()
        result = run(trainer, *args, **kwargs)
        spans_by_default = trainer in _evaluates_alone and trainer.world_size > 1
        if spans_by_default and dist.is_initialized() and not had_group:
            _added_groups.add(dist.group.WORLD)
        return result

    return run_and_note


def _evaluating_alone(package: str, evaluate: Callable[..., Any]) -> Callable[..., Any]:
    """Let a Trainer of one device see all samples, and wait for no other rank.

    Only this call tells: packages pass the same `devices=1` to the Trainer that fits and to the
    one that predicts, which Lightning advises to run on rank 0 only.
    """

    @functools.wraps(evaluate)
    def evaluate_alone(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if not _evaluates_alone.get(trainer) or _divides_samples(trainer, (args, kwargs)):
            return evaluate(trainer, *args, **kwargs)
        with contextlib.ExitStack() as afterwards:
            if trainer.world_size > 1:
                afterwards.callback(_switch, trainer, trainer.strategy)
                _switch(trainer, _single_device(package, trainer, evaluate.__name__))
            if dist.group.WORLD in _added_groups:  # torchmetrics would add up all ranks' results
                afterwards.callback(setattr, dist.group, "WORLD", dist.group.WORLD)
                dist.group.WORLD = None
            return evaluate(trainer, *args, **kwargs)

    return evaluate_alone


def _divides_samples(trainer: Any, arguments: Any) -> bool:
    """Return whether the program divides the samples itself, so that metrics need all ranks."""
    loaders = tree_leaves(arguments)
    loaders += [getattr(loader, "batch_sampler", None) for loader in loaders]
    samplers = [getattr(loader, "sampler", None) for loader in loaders]
    has_parts = any(isinstance(x, DistributedSampler) and x.num_replicas > 1 for x in samplers)
    return has_parts or not trainer._accelerator_connector.use_distributed_sampler


def _single_device(package: str, trainer: Any, method: str) -> Any:
    """Announce and return the strategy of one device for a Trainer that spans the ranks."""
    if trainer.is_global_zero:
        backends.say(
            f"Trainer.{method}() runs on one device, so a rank that calls it gets all samples. To "
            f"divide them among the ranks, pass devices={trainer.num_devices} and "
            f"num_nodes={trainer.num_nodes}, or set PL_TRAINER_NUM_NODES={trainer.num_nodes}"
        )
    return importlib.import_module(f"{package}.strategies").SingleDeviceStrategy(
        accelerator=trainer.accelerator,
        checkpoint_io=trainer.strategy.checkpoint_io,
        precision_plugin=trainer.precision_plugin,
    )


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
