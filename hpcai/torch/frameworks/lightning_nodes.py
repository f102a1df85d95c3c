"""Which of Lightning's Trainers take all ranks, although the program has not asked for them.

Under torchrun such a Trainer has one CPU device, so that each rank works alone. Here its `fit` may
span the ranks. Its evaluations never do, since the program expects results for all samples.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch.distributed as dist
from torch.utils._pytree import tree_leaves
from torch.utils.data import DistributedSampler

from hpcai.common import patches
from hpcai.torch.backend import backends, start

_has_spanned = False
"""Whether a Trainer has spanned the ranks beyond doubt."""

_single_trainers = weakref.WeakSet[Any]()
"""The Trainers that would have one device under torchrun."""

_added_groups = weakref.WeakKeyDictionary[Any, Any]()
"""The process groups that those Trainers have made, each with a group of this rank alone."""


def install(package: str) -> None:
    """Patch the Trainer of lightning.pytorch or of pytorch_lightning."""
    evaluating = functools.partial(_evaluating_alone, package)
    methods = dict.fromkeys(("validate", "test", "predict"), evaluating)
    patches.apply(f"nodes of {package}", __init__=_choosing_ranks, fit=_fitting, **methods)


def _choosing_ranks(initialize: Callable[..., None]) -> Callable[..., None]:
    """Fill in `devices` and `num_nodes`. In Lightning's variables, subprocesses would get them too.

    With one rank on each node, `devices=1` is how programs ask for all ranks. Once a Trainer has
    asked for them in other words, it is one device, as under torchrun: rank 0 may then fit alone.
    """

    @functools.wraps(initialize)
    def __init__(trainer: Any, *args: Any, **kwargs: Any) -> None:
        global _has_spanned
        asked = _asked_of(kwargs)
        ranks = start.trainer_defaults if backends.is_rank() else {}
        defaults = {name: count for name, count in ranks.items() if name not in asked}
        is_single = set(asked.values()) <= {"1", "auto"}  # on CPUs "auto" is one device too
        leaves_ranks_out = any(ranks.get(name, 1) > 1 for name in asked)
        if is_single and (leaves_ranks_out or (_has_spanned and asked.get("devices") == "1")):
            defaults = {}
        initialize(trainer, *args, **kwargs, **defaults)
        if is_single:
            _single_trainers.add(trainer)
        is_in_doubt = is_single and "devices" in asked
        _has_spanned |= trainer.world_size > 1 and not is_in_doubt

    return __init__


def _asked_of(arguments: dict[str, Any]) -> dict[str, str]:
    """Return what a Trainer's arguments, or else Lightning's variables, say about its ranks."""
    asked = {
        name: str(arguments.get(name, os.environ.get(f"PL_TRAINER_{name.upper()}", "")))
        for name in ("devices", "num_nodes", "strategy")
    }
    return {name: setting for name, setting in asked.items() if setting}


def _fitting(fit: Callable[..., Any]) -> Callable[..., Any]:
    """Let a Trainer that fits on one device wait for no other rank."""

    @functools.wraps(fit)
    def fit_on_its_ranks(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        with _noting_group(trainer), contextlib.ExitStack() as afterwards:
            if trainer in _single_trainers and trainer.world_size == 1:
                _narrow_added_group(afterwards)
            return fit(trainer, *args, **kwargs)

    return fit_on_its_ranks


@contextlib.contextmanager
def _noting_group(trainer: Any) -> Iterator[None]:
    """Note a process group that the Trainer makes, and that would not exist under torchrun."""
    had_group = dist.is_initialized()
    yield
    spans_by_default = trainer in _single_trainers and trainer.world_size > 1
    if spans_by_default and dist.is_initialized() and not had_group:
        # Made now, while all ranks are here: PyTorch names its groups by counting them.
        alone = dist.new_group([dist.get_rank()], use_local_synchronization=True)
        _added_groups[dist.group.WORLD] = alone


def _narrow_added_group(afterwards: contextlib.ExitStack) -> None:
    """Make this rank the whole world, until `afterwards` closes.

    The rank has all samples, so a sum over all ranks, as of torchmetrics, would count each several
    times. A group of one, unlike no group, lets the program's hooks make collectives as in `fit`.
    """
    if dist.group.WORLD in _added_groups:
        afterwards.callback(setattr, dist.group, "WORLD", dist.group.WORLD)
        dist.group.WORLD = _added_groups[dist.group.WORLD]


def _evaluating_alone(package: str, evaluate: Callable[..., Any]) -> Callable[..., Any]:
    """Let a Trainer of one device see all samples, and wait for no other rank.

    Only this call tells: packages pass the same `devices=1` to the Trainer that fits and to the
    one that predicts, which Lightning advises to run on rank 0 only.
    """

    @functools.wraps(evaluate)
    def evaluate_alone(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        is_divided = not trainer._accelerator_connector.use_distributed_sampler
        with _noting_group(trainer), contextlib.ExitStack() as afterwards:
            if trainer in _single_trainers and not (is_divided or _has_parts((args, kwargs))):
                alone = afterwards.enter_context(contextlib.ExitStack())
                if trainer.world_size > 1:
                    alone.callback(_switch, trainer, trainer.strategy)
                    _switch(trainer, _single_device(package, trainer, evaluate.__name__))
                _narrow_added_group(alone)
                afterwards.enter_context(_watching(package, trainer, evaluate.__name__, alone))
            return evaluate(trainer, *args, **kwargs)

    return evaluate_alone


@contextlib.contextmanager
def _watching(
    package: str, trainer: Any, method: str, alone: contextlib.ExitStack
) -> Iterator[None]:
    """Keep the metrics of an evaluation on one device right. Closing `alone` restores all ranks."""
    metric_class = importlib.import_module("torchmetrics").Metric
    updates_before: dict[Any, int] = {}

    def rejoin_for_parts(*_: Any) -> None:
        # The loaders of a LightningDataModule, or of the model's hooks, exist only now.
        if _has_parts(getattr(trainer, f"{method.replace('validate', 'val')}_dataloaders")):
            alone.close()
            trainer.strategy.setup_environment()

    def note_metrics(
        _: Any, module: Any, batch: Any, index: int, *others: Any, **named: Any
    ) -> None:
        if index == 0 and dist.group.WORLD in _added_groups.values():
            for part in module.modules():
                if isinstance(part, metric_class):
                    updates_before.setdefault(part, part.update_count)

    def cache_metrics(*_: Any, **named: Any) -> None:
        # A metric that is first computed after the call would add up the ranks' equal states.
        for metric, count in updates_before.items():
            if metric.update_count > count:
                with contextlib.suppress(Exception):  # the program may never ask for it
                    metric.compute()

    stage = method.replace("validate", "validation")
    hooks = {f"on_{stage}_start": rejoin_for_parts, f"on_{stage}_batch_start": note_metrics}
    callbacks = importlib.import_module(f"{package}.callbacks")
    watcher = callbacks.LambdaCallback(teardown=cache_metrics, **hooks)
    trainer.callbacks.append(watcher)
    try:
        yield
    finally:
        trainer.callbacks[:] = [other for other in trainer.callbacks if other is not watcher]


def _has_parts(loaders: Any) -> bool:
    """Return whether the program divides the samples itself, so that metrics need all ranks."""
    loaders = tree_leaves(loaders)
    loaders += [getattr(loader, "batch_sampler", None) for loader in loaders]
    samplers = [getattr(loader, "sampler", None) for loader in loaders]
    return any(isinstance(x, DistributedSampler) and x.num_replicas > 1 for x in samplers)


def _single_device(package: str, trainer: Any, method: str) -> Any:
    """Announce and return the strategy of one device for a Trainer that spans the ranks."""
    if trainer.is_global_zero:
        backends.say(
            f"Trainer.{method}() runs on one device, so a rank that calls it gets all samples. To "
            f"divide them among the ranks, pass devices={trainer.num_devices} and "
            f"num_nodes={trainer.num_nodes}, or set PL_TRAINER_STRATEGY=ddp"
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
    """LightningCLI passes every default, which would override the ranks of `hpcai torch`."""

    @functools.wraps(instantiate)
    def instantiate_on_all_ranks(cli: Any, config: dict[str, Any], callbacks: Any) -> Any:
        for name, default in (("devices", "auto"), ("num_nodes", 1)):
            is_set_elsewhere = name in start.trainer_defaults or name in _asked_of({})
            if config.get(name) == default and is_set_elsewhere:
                del config[name]
        return instantiate(cli, config, callbacks)

    return instantiate_on_all_ranks
