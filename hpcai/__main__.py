"""`hpcai COMMAND` and `python -m hpcai COMMAND` run a command as `python -m hpcai.COMMAND` does.

Without a command they list the commands, which starts neither MPI nor numpy.
"""

from __future__ import annotations

import builtins
import runpy
import sys
import types
from collections.abc import Sequence

from hpcai.common import commands
from hpcai.common.commands import COMMANDS
from hpcai.common.importing import launcher_rank
from hpcai.common.text import did_you_mean, short_repr
from hpcai.common.version import __version__
from hpcai.errors import UsageError

HELP = ("help", "-h", "--help")

_replaced_mains: list[types.ModuleType] = []
"""Keeps the first __main__ alive, whose code is still running."""


def script() -> int:
    """The entry point of the console script `hpcai`."""
    if not sys.flags.safe_path:
        del sys.path[0]  # the script's folder
        commands.add_working_folder()
    return main(sys.argv[1:], "hpcai")


def main(arguments: Sequence[str], prefix: str = "python -m hpcai") -> int:
    """Run the command that the first argument names, and return the exit code.

    A command may also raise SystemExit.

    prefix: what the user has typed before the arguments.
    """
    asks_help = not arguments or arguments[0] in HELP
    words = [word for word in arguments if word not in HELP] if asks_help else list(arguments)
    if not words:
        if launcher_rank() in (None, "0"):
            print(_overview(prefix))
        return 0
    name, *rest = words
    if name == "--version":
        print(f"hpcai {__version__}")
        return 0
    if name not in COMMANDS:
        return _refuse(name, prefix)
    commands.invocation = commands.Invocation(prefix, f"hpcai.{name}")
    _run_module(commands.invocation.module, [*rest, "--help"] if asks_help else rest)
    return 0


def _run_module(module: str, arguments: Sequence[str]) -> None:
    """Run a module as `python -m` does, so that it finds the same sys.argv and __main__.

    runpy.run_module would restore both at its end, before the exit functions and threads of a
    user's program have run.
    """
    new_main = types.ModuleType("__main__")
    vars(new_main).update(__builtins__=builtins)
    _replaced_mains.append(sys.modules["__main__"])
    sys.modules["__main__"] = new_main
    sys.argv = ["-m", *arguments]
    runpy._run_module_as_main(module)  # type: ignore[attr-defined]


def _overview(prefix: str) -> str:
    """Return the usage text that lists all commands; `prefix` is how the user started hpcai."""
    lines = [
        f"hpcai {__version__}: distributed training with MPI",
        "",
        f"usage: [mpirun -n RANKS] {prefix} COMMAND [OPTIONS]",
        "",
        *(f"  {name:<15}{purpose}" for name, purpose in COMMANDS.items()),
        "",
        f"{prefix} help COMMAND shows a command's options. python -m hpcai.COMMAND runs the same "
        "command.",
    ]
    return "\n".join(lines)


def _refuse(word: str, prefix: str) -> int:
    """Say once in a job that there is no such command, and return the exit code."""
    # here, since the list of commands needs neither
    from hpcai.comm.launch import launcher, mismatch

    hint = did_you_mean(word.removeprefix("hpcai."), COMMANDS)
    if mismatch.takes_turn(launcher.launch(), everywhere=True):
        message = (
            f"expected a command, got {short_repr(word)}{hint}; {prefix} --help lists the commands"
        )
        print(f"hpcai: error: {message}", file=sys.stderr, flush=True)
    return UsageError.exit_code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
