"""`python -m hpcai.registry`: models with names, versions and stages, in a folder and without a server.

python -m hpcai.registry --folder models register digits runs/digits-mlp --key key.pem
python -m hpcai.registry --folder models promote digits/1 production
python -m hpcai.serve --registry models --model digits@production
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
from hpcai.registry.commands import ALONE, WHICH, Command, parser
from hpcai.registry.folder import Registry
from hpcai.registry.reproducing import reproduce, require_same
from hpcai.registry.verifying import verified

PROGRAM = "hpcai.registry"


def _verify(comm: Communicator, chosen: argparse.Namespace) -> str:
    version, opened = verified(Registry(chosen.folder), chosen.version, chosen.public_key, comm)
    return f"{version} is what was {'signed' if chosen.public_key else 'registered'}: {opened.path}"


def _reproduce(comm: Communicator, chosen: argparse.Namespace) -> str:
    found = reproduce(Registry(chosen.folder), chosen.version, comm, chosen.run_dir, chosen.others)
    return comm.on_root(lambda: require_same(found))


TOGETHER = {
    "verify": Command(
        _verify,
        "compare all bytes of a version with what was registered; ranks share the work",
        {
            "version": {"help": WHICH},
            "--public-key": {"default": "", "metavar": "FILE", "help": "the key that has to have signed it"},
        },
    ),
    "reproduce": Command(
        _reproduce,
        "train a version again from its card, and compare the parameters",
        {
            "version": {"help": WHICH},
            "others": {"nargs": "*", "metavar": "NAME=VALUE", "help": "options that are to differ from the card's"},
            "--run-dir": {"default": "", "help": "the folder of the new run (runs/NAME-NUMBER-again)"},
        },
    ),
}
"""The commands that all ranks do together."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command with these arguments (default: those of the command line); return the exit code."""
    given = sys.argv[1:] if arguments is None else arguments
    try:
        chosen = parser(ALONE | TOGETHER, __doc__).parse_args(given)
        if chosen.command in ALONE:
            if launch().rank == 0:
                print(ALONE[chosen.command].run(Registry(chosen.folder), chosen))
            return 0
        comm = job.init()
    except (HpcaiError, OSError, MemoryError) as error:
        if launch().rank == 0:
            print(f"{PROGRAM}: error: {one_line(error)}", file=sys.stderr, flush=True)
        return getattr(error, "exit_code", 1)

    def together() -> None:
        said = TOGETHER[chosen.command].run(comm, chosen)
        if comm.rank == 0:
            print(said)

    return run_command(PROGRAM, together)


if __name__ == "__main__":
    sys.exit(main())
