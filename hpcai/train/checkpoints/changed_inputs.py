"""Warnings that a resumed run's --weights or tokenizer are no longer those with which it began.

Other data or another shape of the model are refused (identity.py), and changed options are listed
(options/remarks.py).
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from hpcai.checkpoint import finding
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import hub
from hpcai.common import log
from hpcai.common.text import name_list
from hpcai.data import sources
from hpcai.data.language.text import FILE
from hpcai.errors import CheckpointError
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data

SAMPLED_DIGEST = "sampled_digest"

TO_START_ANEW = "To start anew with that input, give another --run-dir."


def stamp(weights: CheckpointReader) -> dict[str, str]:
    """Return what a resume needs to recognize these weights without reading them whole."""
    from hpcai.checkpoint.pretrained.reader import PretrainedReader

    if isinstance(weights, PretrainedReader):
        return {SAMPLED_DIGEST: weights.sampled_digest()}
    return {}


@log.advisory()
def warn_of_weights(settings: TrainingSettings, parents: Sequence[Mapping[str, Any]]) -> None:
    """Warn if --weights is another model than the run's parent. On rank 0."""
    if not settings.weights or settings.lora_rank:  # LoRA's base is a part of the identity
        return
    parent = next((parent for parent in parents if parent["relation"] == "weights"), None)
    if parent is None or not _is_parent(settings.weights, parent):
        began = parent["path"] if parent else "random parameters"
        log.warn(
            f"--weights {settings.weights} is not the model from which this run began ({began}, "
            "as it was then). It is ignored, and the run continues from its checkpoint. "
            f"{TO_START_ANEW}"
        )
    elif SAMPLED_DIGEST in parent and not _is_same_place(settings.weights, parent["path"]):
        log.notice(
            f"--weights {settings.weights} is ignored, since the run continues from its "
            f"checkpoint. It began from {parent['path']}. {TO_START_ANEW}"
        )


def _is_same_place(path: str, began: str) -> bool:
    """Return whether --weights names the same place; a name on the hub may leave out its commit."""
    is_same_name = path in (began, began.partition("@")[0])
    return is_same_name or os.path.realpath(path) == os.path.realpath(began)


def _is_parent(path: str, parent: Mapping[str, Any]) -> bool:
    if hub.is_name(path):  # a resume downloads no weights
        return str(parent["path"]).partition("@")[0] == path.partition("@")[0]
    try:
        weights = finding.newest(path)
        sampled = stamp(weights).get(SAMPLED_DIGEST)
        if sampled is None:
            return bool(weights.digest == parent["digest"])
        if SAMPLED_DIGEST in parent:
            return bool(sampled == parent[SAMPLED_DIGEST])
        return bool(weights.path == parent["path"])
    except (CheckpointError, OSError):
        return True  # a resume needs only the checkpoint


@log.advisory()
def warn_of_tokenizer(settings: TrainingSettings, used: Mapping[str, bytes]) -> None:
    """Warn if a fresh run would take other files of a tokenizer than the run has stored. On rank 0.

    used: the files with which the run continues.
    """
    stored = data.tokenizer_files(settings.replace(tokenizer=None, weights=None))
    fresh = TrainingSettings.of(settings.replace(resume="never"))
    given = data.tokenizer(fresh)
    if given is None:
        return
    files = data.tokenizer_files(fresh)
    # Token files are tokenized already, so no setting or template matters.
    names = [FILE] if sources.uses_loader(settings.data) else files
    changed = [name for name in names if files.get(name) != stored.get(name)]
    if not changed:
        return
    is_replaced = any(used.get(name) != stored.get(name) for name in changed)
    outcome = "replaces its copy by these" if is_replaced else "ignores these, and keeps its copy"
    log.warn(
        f"the tokenizer in {given.parent} has changed in {name_list(changed)} since this run "
        f"began. The run {outcome}. {TO_START_ANEW}"
    )
