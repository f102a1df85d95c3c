"""Run a Horovod program unchanged, including its imports: mpirun -n 4 python -m hpcai.torch.horovod train.py --epochs 3"""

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

OTHER_MODULES = ("horovod.common", "horovod.common.exceptions", "horovod.common.util")
"""Other Horovod modules from which programs import names that `horovod.torch` provides here."""


def main() -> None:
    """Run the program that the command line names, with the arguments that follow. Raises: UsageError (no such file)."""
    job.init().on_root(_check)
    install_as_horovod()
    del sys.argv[0]
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")


def install_as_horovod() -> None:
    """Make `import horovod.torch` return hpcai's module in this process, also inside libraries."""
    package: Any = module_from_spec(ModuleSpec("horovod", None, is_package=True))
    package.torch = package.common = horovod
    modules = {name: module for name, module in sys.modules.items() if name.split(".")[:3] == horovod.__name__.split(".")}
    aliases = {name.replace(horovod.__name__, "horovod.torch"): module for name, module in modules.items()}
    sys.modules |= {"horovod": package, **aliases, **dict.fromkeys(OTHER_MODULES, horovod)}


def _check() -> None:
    if len(sys.argv) < 2 or not os.path.isfile(sys.argv[1]):
        raise UsageError(
            f"expected python -m {horovod.__name__} PROGRAM.py ARGUMENTS; got {' '.join(sys.argv[1:]) or 'no program'}"
        )


if __name__ == "__main__":
    main()
