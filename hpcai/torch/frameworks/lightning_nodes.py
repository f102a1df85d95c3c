"""Which of Lightning's Trainers take the ranks that `hpcai torch` puts in PL_TRAINER_*."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import Any


def keeping_single_devices(initialize: Callable[..., None]) -> Callable[..., None]:
    """Let `Trainer(devices=1)` be one device, as Lightning advises for a test on rank 0.

    With one rank on each node, that is also how programs ask for all ranks. There it is one device
    only once another Trainer has asked for all ranks in other words.
    """
    has_other_words = False

    @functools.wraps(initialize)
    def __init__(trainer: Any, *args: Any, **kwargs: Any) -> None:
        nonlocal has_other_words
        has_one_device = kwargs.get("devices") in (1, "1", "auto")  # as "auto" has on CPUs
        is_single = has_one_device and kwargs.get("strategy", "auto") == "auto"
        if not is_single or "num_nodes" in kwargs:
            initialize(trainer, *args, **kwargs)
            has_other_words |= trainer.world_size > 1
        elif has_other_words or os.environ.get("PL_TRAINER_DEVICES", "1") != "1":
            initialize(trainer, *args, **kwargs, num_nodes=1)
        else:
            initialize(trainer, *args, **kwargs)

    return __init__


def without_defaults_of_cli(instantiate: Callable[..., Any]) -> Callable[..., Any]:
    """LightningCLI passes every default, which would override the ranks in PL_TRAINER_*."""

    @functools.wraps(instantiate)
    def instantiate_on_all_ranks(cli: Any, config: dict[str, Any], callbacks: Any) -> Any:
        for name, default in (("devices", "auto"), ("num_nodes", 1)):
            if config.get(name) == default and f"PL_TRAINER_{name.upper()}" in os.environ:
                del config[name]
        return instantiate(cli, config, callbacks)

    return instantiate_on_all_ranks
