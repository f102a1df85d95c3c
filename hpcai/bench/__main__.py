"""`python -m hpcai.bench`: compares hpcai with this site's MPI, or forecasts a training step."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> int:
    """Run with these arguments (default: the command line's), and return the exit code."""
    arguments = list(sys.argv[1:] if arguments is None else arguments)
    if "--forecast" in itertools.takewhile(lambda word: word != "--", arguments):
        from hpcai.bench import forecast

        return forecast.main(arguments)
    raise NotImplementedError


if __name__ == "__main__":
    sys.exit(main())
