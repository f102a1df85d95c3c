"""`hpcai bench`: compares hpcai with this site's MPI, or forecasts a training step."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Sequence

from hpcai.bench import options
from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs.command import run_main


def main(arguments: Sequence[str] | None = None) -> int:
    """Run with these arguments (default: the command line's), and return the exit code."""
    arguments = list(sys.argv[1:] if arguments is None else arguments)
    if "--forecast" in itertools.takewhile(lambda word: word != "--", arguments):
        from hpcai.bench import forecast

        return forecast.main(arguments)
    return run_main("hpcai.bench", arguments, _compare, options.parse)


def _compare(comm: Communicator, arguments: Sequence[str]) -> None:
    parsed = comm.on_root(lambda: options.parse(arguments))
    from hpcai.bench import run  # it loads hpcai.train, which --help and --forecast do not wait for

    run.compare(comm, parsed)


if __name__ == "__main__":
    sys.exit(main())
