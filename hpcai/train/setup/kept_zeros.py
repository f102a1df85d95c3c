"""What becomes of the pruned weights of a checkpoint in a run that begins from it without --prune."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from typing import Any

from hpcai.checkpoint import finding
from hpcai.comm.communicator import Communicator
from hpcai.errors import CheckpointError
from hpcai.train.checkpoints import resume
from hpcai.train.options import compatibility
from hpcai.train.options.options import Options


def decided(options: Options, comm: Communicator) -> Options:
    """Return the options; where a pruned run is resumed without a fraction to prune, with --prune keep and that run's arrays.

    With --weights zeros learn again, unless --prune is given. Rank 0 says on stderr what was not asked for. Collective.
    Raises: UsageError if the other options do not go with --prune.
    """
    if options.prune not in (None, "keep"):
        return options
    before, said = comm.on_root(lambda: _found(options))
    if said and options.prune is None and comm.rank == 0:
        print(f"hpcai: {said}", file=sys.stderr, flush=True)
    if before.get("prune") is None:
        return options
    arrays = options.prune_arrays or tuple(before.get("prune_arrays") or ())
    chosen = dataclasses.replace(options, prune="keep", prune_arrays=arrays)
    compatibility.check(chosen)
    return chosen


def _found(options: Options) -> tuple[dict[str, Any], str]:
    """Return the options of the run that is resumed, empty if there is none, and a line about zeros, empty if there are few."""
    if meta := resume.earlier(options):
        before = meta.get("options") or {}
        if before.get("prune") is None:
            return before, ""
        return before, (
            f"the run that is resumed has --prune {before['prune']}, so its weights that are 0 stay 0, as with --prune keep; "
            "to train them too, begin a run with --weights"
        )
    if options.weights is not None:
        with contextlib.suppress(CheckpointError, OSError):  # which the beginning of the run reports
            if share := _share(options.weights):
                return {}, f"{share:.0%} of the weights in {options.weights} are 0 and learn again; --prune keep keeps them 0"
    return {}, ""


def _share(path: str) -> float:
    """Return which part of a checkpoint's parameters is 0, by its manifest; 0 if there are too few zeros to be stored as such."""
    runs = [run for _, runs in finding.newest(path).shards for run in runs if run.array == "params"]
    zeros = sum(run.stop - run.start - run.nonzero for run in runs if run.nonzero is not None)
    return zeros / max(1, sum(run.stop - run.start for run in runs))
