"""Run a Horovod program unchanged, including its imports.

mpirun -n 4 hpcai torch.horovod train.py --epochs 3
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from typing import Any

from hpcai.comm import ENDLESS_S, job
from hpcai.comm.launch.launcher import launch
from hpcai.common import patches, program_files
from hpcai.common.commands import as_typed
from hpcai.common.text import counted
from hpcai.errors import UsageError
from hpcai.torch import horovod
from hpcai.torch.backend.group import waits_limited
from hpcai.torch.launcher import ending, mpi_world
from hpcai.torch.launcher.program import UserProgram

OTHER_MODULES = ("horovod.common", "horovod.common.exceptions", "horovod.common.util")
"""Other Horovod modules from which programs import names that `horovod.torch` provides here."""

HOROVOD_VERSION = "0.28.1"
"""The release whose interface hpcai provides, for libraries that read `horovod.__version__`."""


def main() -> None:
    """Run the program that the command line names, with the arguments that follow.

    Raises: UsageError (no such file).
    """
    user_program = job.init().on_root(lambda: _program(sys.argv[1:]))
    install_as_horovod()
    user_program.run()


def install_as_horovod() -> None:
    """Make `import horovod.torch` return hpcai's module in this process, also inside libraries."""
    package: Any = module_from_spec(ModuleSpec("horovod", None, is_package=True))
    package.torch = package.common = horovod
    package.__version__ = HOROVOD_VERSION
    package.run = run
    package.runner = package
    modules = {
        name: module
        for name, module in sys.modules.items()
        if name.split(".")[:3] == horovod.__name__.split(".")  # the package and its submodules
    }
    aliases = {
        name.replace(horovod.__name__, "horovod.torch"): module for name, module in modules.items()
    }
    stand_ins = {
        "horovod": package,
        "horovod.runner": package,
        **aliases,
        **dict.fromkeys(OTHER_MODULES, horovod),
    }
    patches.apply("Horovod's modules", modules=patches.adding(stand_ins))


def run(
    func: Callable[..., Any],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_proc: int | None = None,
    *_: Any,
    np: int | None = None,
    **launcher_options: Any,
) -> list[Any]:
    """Call the function on each rank that MPI started, and return all results, as `horovod.run`.

    Args:
        num_proc, np: the number of ranks.
        launcher_options: where and how to start ranks; ignored.
    Raises: UsageError (MPI started another number of ranks).
    """
    world = job.init()
    ranks = num_proc or np or world.size
    if ranks != world.size:
        error = UsageError(
            f"horovod.run asks for {counted(ranks, 'rank')}, but MPI started {world.size}: "
            f"start with mpirun -n {ranks} {as_typed(horovod.__name__)} PROGRAM.py"
        )
        error.everywhere = True
        raise error
    output = func(*args, **kwargs or {})
    horovod.shutdown()  # Horovod's processes end here
    with waits_limited(job.init(), ENDLESS_S):
        return job.init().allgather_object(output)


def _print_help() -> None:
    if launch().rank == 0:
        print(
            f"usage: {as_typed(horovod.__name__)} (PROGRAM.py | COMMAND | -m MODULE) [ARGUMENTS]"
            f"\n\n{__doc__}"
        )


def _program(words: Sequence[str]) -> UserProgram:
    """Return the program that the command line's words name. Raises: UsageError."""
    is_module = words[:1] == ["-m"]
    command = words[1:] if is_module else words
    if not command:
        error = UsageError(
            f"expected {as_typed(horovod.__name__)} PROGRAM.py ARGUMENTS; got "
            f"{' '.join(words) or 'no program'}"
        )
        error.everywhere = True
        raise error
    name, *arguments = command
    program_files.check_words(name, is_module, ())
    return UserProgram(name if is_module else program_files.find(name), is_module, arguments)


if __name__ == "__main__":
    if sys.argv[1:2] in (["-h"], ["--help"]):
        _print_help()
    else:
        job.init()
        with ending.supervised():
            mpi_world.hide_mpi4py()
            main()
