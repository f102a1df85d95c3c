"""`hpcai registry`: models with names, versions and stages, in a folder and without a server.

hpcai registry --folder models register digits runs/digits-mlp --key key.pem
hpcai registry --folder models promote digits/1 production
hpcai serve --registry models --model digits@production
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass

from hpcai.comm import Communicator, job, run_command
from hpcai.comm.launch.launcher import launch
from hpcai.common.arguments import nonempty
from hpcai.common.options import option, positional
from hpcai.common.text import one_line
from hpcai.errors import HpcaiError
from hpcai.tools.registry.commands import ROOT_COMMANDS, Command, VersionOptions, parser
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.reproducing import reproduce, require_same
from hpcai.tools.registry.verifying import verified

PROGRAM = "hpcai.registry"


@dataclass(frozen=True, kw_only=True)
class _VerifyOptions(VersionOptions):
    public_key: str | None = option(
        None, "require a signature by this public key", nonempty, metavar="FILE"
    )


def _verify(comm: Communicator, args: _VerifyOptions) -> str:
    registry = Registry(args.folder, args.identity)
    version, checkpoint = verified(registry, args.version, args.public_key, comm)
    checked = "signed" if args.public_key else "registered"
    return f"{version} is what was {checked}: {checkpoint.path}"


@dataclass(frozen=True, kw_only=True)
class _ReproduceOptions(VersionOptions):
    overrides: Sequence[str] = positional(
        "options that override the card's", nonempty, nargs="*", metavar="NAME=VALUE"
    )
    run_dir: str = option("", "the folder of the new run (default: runs/NAME-NUMBER-again)")


def _reproduce(comm: Communicator, args: _ReproduceOptions) -> str:
    registry = Registry(args.folder, args.identity)
    reproduced = reproduce(registry, args.version, comm, args.run_dir, args.overrides)
    return comm.on_root(lambda: require_same(reproduced))


COLLECTIVE_COMMANDS = {
    "verify": Command(
        _verify,
        "compare all bytes of a version with what was registered; ranks share the work",
        _VerifyOptions,
    ),
    "reproduce": Command(
        _reproduce,
        "train a version again from its card, and compare the parameters",
        _ReproduceOptions,
    ),
}
"""The commands that all ranks run together."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return the exit code."""
    try:
        command_line = parser(ROOT_COMMANDS | COLLECTIVE_COMMANDS, __doc__)
        command, args = command_line.parse_command(arguments)
        if not args.folder and command != "token":
            command_line.error("the following arguments are required: --folder")
        if command in ROOT_COMMANDS:
            if launch().rank == 0:
                registry = Registry(args.folder or ".", args.identity)
                print(ROOT_COMMANDS[command].run(registry, args))
            return 0
        comm = job.init()
    except (HpcaiError, OSError, MemoryError) as error:
        if launch().rank == 0:
            print(f"{PROGRAM}: error: {one_line(error)}", file=sys.stderr, flush=True)
        return getattr(error, "exit_code", 1)

    def run_collective() -> None:
        message = COLLECTIVE_COMMANDS[command].run(comm, args)
        if comm.rank == 0:
            print(message)

    return run_command(PROGRAM, run_collective)
