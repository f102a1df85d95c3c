"""Preemption for Lightning and Trainer, which have a loop and checkpoints of their own.

preemption.py is the base of two adapters, for_lightning.py and for_transformers.py.
"""

from __future__ import annotations

import functools
import sys

from hpcai.common.importing import after_import

TRAINER_MODULES = (
    "transformers.trainer",
    "lightning.pytorch.trainer.trainer",
    "pytorch_lightning.trainer.trainer",
)


@functools.cache
def install() -> None:
    """Adapt each framework, as soon as the program has imported it."""
    for name in TRAINER_MODULES:
        if hasattr(sys.modules.get(name), "Trainer"):
            _adapt(name)
        else:
            after_import(name, functools.partial(_adapt, name))


def _adapt(name: str) -> None:
    if name.startswith("transformers"):
        from hpcai.torch.frameworks import for_transformers

        for_transformers.install(sys.modules[name])
    else:
        from hpcai.torch.frameworks import for_lightning

        for_lightning.install(sys.modules[name])
