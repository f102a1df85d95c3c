"""`hpcai train`: rank 0 parses the options, all ranks train, and all ranks end in the same way."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence

from hpcai.comm import Communicator, run_main
from hpcai.common.commands import as_typed
from hpcai.data.options import ADVICE
from hpcai.errors import DataError
from hpcai.train.options import parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return the exit code."""
    return run_main("hpcai.train", arguments, _train, parser.parse, parser.only_prints)


def _train(comm: Communicator, arguments: Sequence[str]) -> None:
    """Parse the arguments on rank 0, then train or make a trial run. Collective."""
    options = comm.on_root(lambda: parser.parse(arguments))
    try:
        if options.dry_run or options.find_lr:
            from hpcai.train.rehearsal import dry_run

            dry_run.run(options, comm)
        else:
            from hpcai.train.loop import fit

            fit(options, comm)
    except DataError as error:
        # An error about a table may end with the options that would read it.
        problems, has_advice, advised_options = str(error).rpartition(ADVICE)
        if has_advice:
            launcher = f"mpirun -n {comm.size} " if comm.size > 1 else ""
            command = f"{launcher}{as_typed('hpcai.train')} {shlex.join(arguments)}"
            error.args = (f"{problems}This command reads the table: {command} {advised_options}",)
        raise


if __name__ == "__main__":
    sys.exit(main())
