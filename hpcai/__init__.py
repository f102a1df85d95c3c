"""hpcai: MPI-native distributed training on arrays.

>>> import hpcai
>>> comm = hpcai.init()                       # starts MPI, or a world of one without a launcher
>>> comm.rank < comm.size
True

Importing the package starts neither MPI nor CUDA nor Numba: each name below imports its module at
its first use.
"""

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpcai import comm as comm
    from hpcai import compress as compress
    from hpcai import data as data
    from hpcai import errors as errors
    from hpcai import monitor as monitor
    from hpcai import nn as nn
    from hpcai import optim as optim
    from hpcai import reduce as reduce
    from hpcai.comm.communicator import Communicator as Communicator
    from hpcai.comm.jobs.job import init as init
    from hpcai.comm.jobs.job import programs as programs
    from hpcai.comm.threads import run as run_threads  # noqa: F401
    from hpcai.comm.watchdog.background import Background as Background
    from hpcai.core.version import __version__ as __version__
    from hpcai.embeddings.tables import Embeddings as Embeddings
    from hpcai.errors import CheckpointError as CheckpointError
    from hpcai.errors import DataError as DataError
    from hpcai.errors import HpcaiError as HpcaiError
    from hpcai.errors import NonFiniteError as NonFiniteError
    from hpcai.errors import RankMismatch as RankMismatch
    from hpcai.errors import UsageError as UsageError
    from hpcai.inference.complete import complete as complete
    from hpcai.predict.predictions import predictions as predictions
    from hpcai.reduce.gradients import GradientReducer as GradientReducer
    from hpcai.run.run import Run as Run
    from hpcai.run.tracked.declarations import per_rank as per_rank
    from hpcai.run.tracked.declarations import sharded as sharded
    from hpcai.train.api import Saved as Saved
    from hpcai.train.api import Trained as Trained
    from hpcai.train.api import fit as fit
    from hpcai.train.api import load as load

# core/__init__.py recognizes this file by _HOME, so nothing above may import hpcai.core.
_HOME = {
    "__version__": "hpcai.core.version:__version__",
    "init": "hpcai.comm.jobs.job:init",
    "programs": "hpcai.comm.jobs.job:programs",
    "run_threads": "hpcai.comm.threads:run",
    "fit": "hpcai.train.api:fit",
    "predictions": "hpcai.predict.predictions:predictions",
    "load": "hpcai.train.api:load",
    "complete": "hpcai.inference.complete:complete",
    "Run": "hpcai.run.run:Run",
    "sharded": "hpcai.run.tracked.declarations:sharded",
    "per_rank": "hpcai.run.tracked.declarations:per_rank",
    "GradientReducer": "hpcai.reduce.gradients:GradientReducer",
    "Trained": "hpcai.train.api:Trained",
    "Saved": "hpcai.train.api:Saved",
    "Communicator": "hpcai.comm.communicator:Communicator",
    "Background": "hpcai.comm.watchdog.background:Background",
    "Embeddings": "hpcai.embeddings.tables:Embeddings",
    "HpcaiError": "hpcai.errors:HpcaiError",
    "UsageError": "hpcai.errors:UsageError",
    "DataError": "hpcai.errors:DataError",
    "CheckpointError": "hpcai.errors:CheckpointError",
    "RankMismatch": "hpcai.errors:RankMismatch",
    "NonFiniteError": "hpcai.errors:NonFiniteError",
}
_PACKAGES = ("comm", "compress", "data", "errors", "monitor", "nn", "optim", "reduce", "registry")
__all__ = [*_HOME, *_PACKAGES]

# OpenBLAS's idle threads spin for 2**28 cycles, on the cores that our kernels need next. It reads
# this exponent when numpy is imported.
os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "20")

from hpcai.core import importing as _importing  # noqa: E402

_importing.install()

from hpcai import released  # noqa: E402
from hpcai.core import handlers as _handlers  # noqa: E402

_handlers.watch_children()

if not TYPE_CHECKING:  # type checkers would accept any name of a module with __getattr__

    def __getattr__(name: str) -> Any:
        """Import a public name's module at its first use, and return the object."""
        if name in _PACKAGES:
            return importlib.import_module(f"hpcai.{name}")
        if name not in _HOME:
            return released.old_attribute("hpcai", name)
        module, attribute = _HOME[name].split(":")
        value = getattr(importlib.import_module(module), attribute)
        globals()[name] = value  # later uses find it without this function
        return value


def __dir__() -> list[str]:
    return sorted(__all__)
