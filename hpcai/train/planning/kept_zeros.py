"""Decide whether pruned weights stay 0 in a run that starts from a pruned checkpoint without
--prune.
"""

from __future__ import annotations

import contextlib
from typing import Any

from hpcai.checkpoint import finding
from hpcai.comm.communicator import Communicator
from hpcai.core import log
from hpcai.errors import CheckpointError
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.options.options import Options


def choose(options: Options, origins: Origins, comm: Communicator) -> dict[str, Any]:
    """Choose --prune keep and the earlier run's arrays if a pruned run is resumed without a
    fraction to prune.

    With --weights the zeros are trained again, unless --prune is given. Rank 0 prints on stderr
    what happens to the zeros if the user gave no --prune. Collective.
    """
    if options.prune not in (None, "keep"):
        return {}
    before, notice = comm.on_root(lambda: _inspect_checkpoint(origins))
    if notice and options.prune is None and comm.rank == 0:
        log.notice(notice)
    if before.get("prune") is None:
        return {}
    arrays = options.prune_arrays or tuple(before.get("prune_arrays") or ())
    return {"prune": "keep", "prune_arrays": arrays}


def _inspect_checkpoint(origins: Origins) -> tuple[dict[str, Any], str]:
    """Return the options of the resumed run ({} if there is none), and a notice about zeros ("" if
    there are few).
    """
    if meta := origins.resumed_meta:
        before = meta.get("options") or {}
        if before.get("prune") is None:
            return before, ""
        return before, (
            f"the run that is resumed has --prune {before['prune']}, so its weights that are 0 "
            "stay 0, as with --prune keep; to train them too, begin a run with --weights"
        )
    if origins.weights is not None:
        with contextlib.suppress(CheckpointError, OSError):  # the start of the run reports these
            if fraction := _zero_fraction(origins.weights):
                return (
                    {},
                    f"{fraction:.0%} of the weights in {origins.weights} are 0 and learn again; "
                    "--prune keep keeps them 0",
                )
    return {}, ""


def _zero_fraction(path: str) -> float:
    """Return the fraction of a checkpoint's parameters that is 0, from its manifest; 0 if there are
    too few zeros for sparse storage.
    """
    spans = [
        span
        for shard in finding.newest(path).shards
        for span in shard.spans
        if span.array == "params"
    ]
    return sum(span.zeros for span in spans) / max(1, sum(span.elements for span in spans))
