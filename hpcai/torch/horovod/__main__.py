"""Run a program for Horovod as it is, import and all: mpirun -n 4 python -m hpcai.torch.horovod train.py --epochs 3"""

from __future__ import annotations

import os
import runpy
import sys
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from typing import Any

from hpcai.comm import job
from hpcai.errors import UsageError
from hpcai.torch import horovod

ALSO = ("horovod.common", "horovod.common.exceptions", "horovod.common.util")
"""Other modules of Horovod's in which programs look for names that `horovod.torch` has here."""


def main() -> None:
    """Run the program that the command line names, with the arguments behind it. Raises: UsageError (there is no such file)."""
    job.init().on_root(_check)
    stand_in()
    del sys.argv[0]
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")


def stand_in() -> None:
    """Have `import horovod.torch` give hpcai's module, in this process, also where libraries import it."""
    package: Any = module_from_spec(ModuleSpec("horovod", None, is_package=True))
    package.torch = package.common = horovod
    ours = {name: module for name, module in sys.modules.items() if name.split(".")[:3] == horovod.__name__.split(".")}
    named = {name.replace(horovod.__name__, "horovod.torch"): module for name, module in ours.items()}
    sys.modules |= {"horovod": package, **named, **dict.fromkeys(ALSO, horovod)}


def _check() -> None:
    if len(sys.argv) < 2 or not os.path.isfile(sys.argv[1]):
        raise UsageError(
            f"wanted: python -m {horovod.__name__} PROGRAM.py ARGUMENTS; got {' '.join(sys.argv[1:]) or 'no program'}"
        )


if __name__ == "__main__":
    main()
