"""Decide whether pruned weights stay 0 when a run without --prune loads a pruned checkpoint."""

from __future__ import annotations

from typing import Any

from hpcai.checkpoint import finding
from hpcai.comm import Communicator
from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.train.settings import TrainingSettings


def choose(settings: TrainingSettings, comm: Communicator) -> dict[str, Any]:
    """Choose --prune keep if a pruned run is resumed without a fraction to prune.

    With --weights the zeros are trained again, unless --prune is given. Rank 0 prints on stderr
    what happens to the zeros if the user gave no --prune. Collective.
    """
    if settings.prune not in (None, "keep"):
        return {}
    resumed_options, notice = comm.on_root(lambda: _inspect_checkpoint(settings))
    if notice and settings.prune is None and comm.rank == 0:
        log.notice(notice)
    if resumed_options.get("prune") is None:
        return {}
    arrays = settings.prune_arrays or tuple(resumed_options.get("prune_arrays") or ())
    return {"prune": "keep", "prune_arrays": arrays}


def _inspect_checkpoint(settings: TrainingSettings) -> tuple[dict[str, Any], str]:
    """Return the options of the resumed run, and a notice about zeros; either may be empty."""
    meta = settings.origins.resumed_meta
    if meta:
        resumed_options = meta.get("options") or {}
        if resumed_options.get("prune") is None:
            return resumed_options, ""
        return resumed_options, (
            f"the resumed run was pruned with --prune {resumed_options['prune']}, so its weights "
            "that are 0 stay 0, as with --prune keep. To train them too, start a new run with "
            "--weights CHECKPOINT instead of --resume."
        )
    fraction = 0.0 if settings.weights is None else _zero_fraction(settings.weights)
    if not fraction:
        return {}, ""
    return {}, (
        f"{fraction:.0%} of the weights in {settings.weights} are 0. Training will change them, so "
        "the model loses its sparsity. To keep them 0, pass --prune keep."
    )


@advisory(float)
def _zero_fraction(path: str) -> float:
    """Return a checkpoint's sparsity, from its manifest; 0 if it is stored densely."""
    spans = []
    for shard in finding.newest(path).shards:
        spans += [span for span in shard.spans if span.array == "params"]
    return sum(span.zeros for span in spans) / max(1, sum(span.elements for span in spans))
