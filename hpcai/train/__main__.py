"""`python -m hpcai.train`: rank 0 parses the options, all ranks train, and all ranks end in the same way."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from hpcai.comm.command import run_main
from hpcai.comm.communicator import Communicator
from hpcai.train.options import parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command with these arguments (default: those of the command line); return the exit code."""
    return run_main("hpcai.train", arguments, _train, parser.parse, parser.only_prints)


def _train(comm: Communicator, arguments: Sequence[str]) -> None:
    options = comm.on_root(lambda: parser.parse(arguments))
    if options.dry_run or options.find_lr:
        from hpcai.train.rehearsal import dry_run

        dry_run.run(options, comm)
    else:
        from hpcai.train.loop import fit

        fit(options, comm)


if __name__ == "__main__":
    sys.exit(main())
