"""`python -m hpcai.submit.finished OPTIONS`: check whether the run with these options is finished.

Exit code 0: the run is finished. 3: it is not. Any other code: unknown. Batch scripts call this,
since a launcher's exit code 0 does not distinguish a finished run from a run that lost a node.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from hpcai.checkpoint import naming
from hpcai.errors import HpcaiError, UsageError
from hpcai.submit import checks, walltime
from hpcai.train.options import parser
from hpcai.train.options.options import Options
from hpcai.train.planning import files
from hpcai.train.settings import TrainingSettings

NOT_FINISHED = 3
"""The exit code for a run that is not finished. Not 1, with which a crashed Python ends too."""

LENGTH_OPTIONS = ("data", "batch", "epochs", "steps", "validation", "patience")
"""Options that determine how many steps a run has."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run with these arguments (default: the command line's), and return the exit code."""
    argv = sys.argv[1:] if arguments is None else arguments
    # A command such as --help writes no summary, and must not be requeued for lack of one.
    if parser.only_prints(argv):
        return 0
    try:
        return 0 if finished(files.read_options(argv)) else NOT_FINISHED
    except (HpcaiError, OSError) as error:
        message = f"hpcai.submit: cannot determine whether the run is finished: {error}"
        print(message, file=sys.stderr, flush=True)
        return 1


def finished(options: Options) -> bool:
    """Return whether the run has its summary and all its steps.

    Raises: UsageError if the number of steps is not known; CheckpointError or OSError for
        checkpoints that cannot be listed.
    """
    try:
        summary = walltime.summary(Path(str(options.run_dir)))
        recorded = summary["options"]
        steps = int(summary["steps"])
    except walltime.UNREADABLE as error:
        # A missing or damaged summary means "not finished". An I/O error tells nothing.
        if isinstance(error, OSError) and not isinstance(error, FileNotFoundError):
            raise
        return False

    # `recorded` has the options of the run that wrote the summary, and `options` this job's.
    def are_unchanged(names: Sequence[str]) -> bool:
        return all(recorded.get(name) == getattr(options, name) for name in names)

    # The summary may be of an earlier, shorter run in this folder, which the user has extended. So
    # it is proof only if the options that set the length are the same.
    if are_unchanged(LENGTH_OPTIONS):
        return True
    # More epochs do not continue a run that has stopped early; only another stopping rule does.
    if "stopped_early" in summary and are_unchanged(("validation", "patience")):
        return True
    # Only --epochs makes the number of steps depend on the data, which is slow to read.
    dataset = checks.data(options) if options.epochs else None
    total = checks.total_steps(options, dataset)
    if total is None:
        raise UsageError(
            f"{options.data} is too large to count the steps of --epochs {options.epochs}"
        )
    # The extended run may have saved its last step without replacing the earlier summary.
    checkpoints = TrainingSettings.of(options).origins.folder.open_store().names()
    saved_step = naming.step_of(checkpoints[-1]) if checkpoints else 0
    return max(steps, saved_step) >= total


if __name__ == "__main__":
    sys.exit(main())
