"""Whether a resumed run has the --weights, tokenizer and constants with which it began.

Other data or another shape of the model are refused (identity.py), and changed options are listed
(options/remarks.py).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import finding
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import hub
from hpcai.common import log
from hpcai.common.text import name_list
from hpcai.data import sources
from hpcai.data.language.text import FILE
from hpcai.errors import CheckpointError
from hpcai.nn.models import Model
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data

SAMPLED_DIGEST = "sampled_digest"

SKETCHED_EDGE = 8
"""A sketch covers so many elements along each axis, since an array may be a whole data set."""

SKETCH_TOLERANCE = 1e-3

TO_START_ANEW = "To start anew with that input, give another --run-dir."


def stamp(weights: CheckpointReader) -> dict[str, str]:
    """Return what a resume needs to recognize these weights without reading them whole."""
    from hpcai.checkpoint.pretrained.reader import PretrainedReader

    if isinstance(weights, PretrainedReader):
        return {SAMPLED_DIGEST: weights.sampled_digest()}
    return {}


def require_weights(settings: TrainingSettings, parents: Sequence[Mapping[str, Any]]) -> None:
    """Raise CheckpointError if --weights names another model than the run's parent. On rank 0."""
    path = settings.weights
    if not path or settings.lora_rank:  # LoRA's base is a part of the identity
        return
    if "parents" not in settings.origins.resumed_meta:
        return
    if _contains(path, settings.origins.resumed_path):  # the run itself
        return
    parent = next((parent for parent in parents if parent["relation"] == "weights"), None)
    if parent and _is_parent(path, parent):
        return
    if parent and _contains(path, parent["path"]):
        # The command is the same, and the parent may be a run that has trained on since.
        log.notice(
            f"--weights {path} has changed since this run began. It is ignored, and the run "
            f"continues from its checkpoint. {TO_START_ANEW}"
        )
        return
    began = parent["path"] if parent else "random parameters"
    to_continue = f"give --weights {began}" if parent else "leave --weights out"
    raise CheckpointError(
        f"checkpoint {settings.origins.resumed_path} is of a run that began from {began}, but this "
        f"run has the other --weights {path}. To continue it, {to_continue}. {TO_START_ANEW}"
    )


def _contains(place: str, checkpoint: str) -> bool:
    return Path(checkpoint).resolve().is_relative_to(Path(place).resolve())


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


def require_tokenizer(settings: TrainingSettings, used: Mapping[str, bytes]) -> None:
    """Raise CheckpointError if --tokenizer would replace the run's own tokenizer. On rank 0.

    used: the files with which the run would continue.
    """
    stored = data.tokenizer_files(settings.replace(tokenizer=None, weights=None))
    if settings.tokenizer and FILE in stored and used.get(FILE) != stored[FILE]:
        raise CheckpointError(
            f"checkpoint {settings.origins.resumed_path} was made with another tokenizer than "
            f"--tokenizer {settings.tokenizer}. To continue with its own, leave --tokenizer out. "
            f"{TO_START_ANEW}"
        )
    _name_unused_files(settings, stored)


@log.advisory()
def _name_unused_files(settings: TrainingSettings, stored: Mapping[str, bytes]) -> None:
    """Say if a fresh run would take other files of a tokenizer than the run has stored."""
    fresh = TrainingSettings.of(settings.replace(resume="never"))
    files = data.tokenizer_files(fresh)
    # Token files are tokenized already, so no setting or template matters.
    names = files.keys() & {FILE} if sources.uses_loader(settings.data) else files
    changed = [name for name in names if files[name] != stored.get(name)]
    if changed and FILE in stored and FILE in files:
        log.notice(
            f"the tokenizer has changed in {name_list(changed)} since this run began. The run "
            f"ignores these, and keeps its copy. {TO_START_ANEW}"
        )


@log.advisory(dict)
def sketches(model: Model) -> dict[str, list[float]]:
    """Return a weighted sum and a norm of each array that a user's model uses, but does not save.

    Unlike digests, these tell another array from one that another processor has rounded.
    """
    from hpcai.run.tracked import arrays, unsaved

    found = {}
    for name, value in islice(unsaved.in_code(model, "model", set()), unsaved.MAX_VALUES):
        with contextlib.suppress(Exception):  # it may be sparse, or hold no numbers
            corner = value[(*[slice(SKETCHED_EDGE)] * value.ndim, ...)]
            x = arrays.host(corner).astype(np.float64, casting="same_kind").ravel()
            x = x[np.abs(x) < np.finfo(np.float32).max]
            found[name] = [float(x @ np.cos(np.arange(x.size))), float(np.linalg.norm(x))]
    return found


def require_constants(stored: Mapping[str, list[float]], model: Model) -> None:
    """Raise CheckpointError if the program has made another array than the run has trained with.

    stored: the `sketches` of the arrays that training had not changed, so none is a cache.
    """
    changed = [
        name
        for name, sketch in sketches(model).items()
        if name in stored and math.dist(sketch, stored[name]) > SKETCH_TOLERANCE * stored[name][1]
    ]
    if changed:
        raise CheckpointError(
            f"the run was trained with other values of {name_list(changed)}, which no checkpoint "
            "holds. Create them as before, from a fixed seed. To train on with the new values, "
            "pass the run as --weights, with another --run-dir"
        )
