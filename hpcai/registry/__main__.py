"""`hpcai registry`: models with names, versions and stages, in a folder and without a server.

hpcai registry --folder models register digits runs/digits-mlp --key key.pem
hpcai registry --folder models promote digits/1 production
hpcai serve --registry models --model digits@production
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from hpcai.comm import job
from hpcai.comm.command import run_command
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch.launcher import launch
from hpcai.core.text import one_line
from hpcai.errors import HpcaiError
from hpcai.registry.commands import ROOT_COMMANDS, VERSION_HELP, Command, parser
from hpcai.registry.folder import Registry
from hpcai.registry.reproducing import reproduce, require_same
from hpcai.registry.verifying import verified

PROGRAM = "hpcai.registry"


def _verify(comm: Communicator, args: argparse.Namespace) -> str:
    version, opened = verified(
        Registry(args.folder, args.identity), args.version, args.public_key, comm
    )
    return f"{version} is what was {'signed' if args.public_key else 'registered'}: {opened.path}"


def _reproduce(comm: Communicator, args: argparse.Namespace) -> str:
    reproduced = reproduce(
        Registry(args.folder, args.identity), args.version, comm, args.run_dir, args.others
    )
    return comm.on_root(lambda: require_same(reproduced))


COLLECTIVE_COMMANDS = {
    "verify": Command(
        _verify,
        "compare all bytes of a version with what was registered; ranks share the work",
        {
            "version": {"help": VERSION_HELP},
            "--public-key": {"metavar": "FILE", "help": "require a signature by this public key"},
        },
    ),
    "reproduce": Command(
        _reproduce,
        "train a version again from its card, and compare the parameters",
        {
            "version": {"help": VERSION_HELP},
            "others": {
                "nargs": "*",
                "metavar": "NAME=VALUE",
                "help": "options that override the card's",
            },
            "--run-dir": {
                "default": "",
                "type": str,
                "help": "the folder of the new run (runs/NAME-NUMBER-again)",
            },
        },
    ),
}
"""The commands that all ranks run together."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command with these arguments (default: those of the command line); return the exit
    code.
    """
    argv = sys.argv[1:] if arguments is None else arguments
    try:
        args = parser(ROOT_COMMANDS | COLLECTIVE_COMMANDS, __doc__).parse_args(argv)
        if args.command in ROOT_COMMANDS:
            if launch().rank == 0:
                print(
                    ROOT_COMMANDS[args.command].run(
                        Registry(args.folder or ".", args.identity), args
                    )
                )
            return 0
        comm = job.init()
    except (HpcaiError, OSError, MemoryError) as error:
        if launch().rank == 0:
            print(f"{PROGRAM}: error: {one_line(error)}", file=sys.stderr, flush=True)
        return getattr(error, "exit_code", 1)

    def run_collective() -> None:
        message = COLLECTIVE_COMMANDS[args.command].run(comm, args)
        if comm.rank == 0:
            print(message)

    return run_command(PROGRAM, run_collective)


if __name__ == "__main__":
    sys.exit(main())
