"""Defaults for small tables, on which the usual model learns the training rows by heart.

The parser lists in `auto_options` the options that the user did not give. They get their values
here, once the size of the table is known. A resumed run takes the values of its checkpoint.
"""

from __future__ import annotations

import contextlib
from typing import Any

from hpcai.checkpoint import finding
from hpcai.core.text import counted
from hpcai.data.dataset import Dataset
from hpcai.data.options import SMALL_TABLE_ROWS
from hpcai.errors import CheckpointError
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.options.compatibility import spelled
from hpcai.train.options.options import SMALL_TABLE, Options


def inherited(options: Options, origins: Origins) -> dict[str, Any]:
    """Return the values that an earlier run on a table chose, if this run continues it.

    Runs on one rank.

    A run with --weights needs that model's size, and a run with --teacher the teacher's training
    rows.
    """
    values: dict[str, Any] = {}
    with contextlib.suppress(CheckpointError, OSError):  # reported when the checkpoint is read
        if resumed := origins.resumed_meta:
            earlier = (resumed.get("provenance") or {}).get("options", {})
            chosen = [name for name in earlier.get("auto_options") or () if name in SMALL_TABLE]
            values = {
                name: earlier[name]
                for name in chosen
                if name in (options.auto_options or ()) or name == "validation"
            }
            values["auto_options"] = tuple(values)
        elif options.weights or options.teacher:
            values = {"auto_options": ()}
            for source, name in ((options.weights, "hidden"), (options.teacher, "validation")):
                meta = finding.newest(source).meta if source else {}
                if "columns" in (meta.get("encoding") or {}) and (
                    name == "validation" or name in (options.auto_options or ())
                ):
                    values[name] = meta["identity"].get(name)
    if options.validation is not None:
        values.pop("validation", None)
    return {
        name: tuple(value) if isinstance(value, list) else value for name, value in values.items()
    }


def choose(options: Options, origins: Origins, dataset: Dataset) -> dict[str, Any]:
    """Return the values for this data; `auto_options` among them lists those that were chosen.

    Runs on one rank.
    """
    earlier = inherited(options, origins)
    rows = sum(
        len(y) for y in (dataset.y_train, dataset.y_test, dataset.y_validation) if y is not None
    )
    if "columns" not in (dataset.encoding or {}) or dataset.features or rows > SMALL_TABLE_ROWS:
        return earlier | {"auto_options": ()}
    if origins.readable_resumed_meta():
        return earlier
    skipped = () if dataset.validates else ("validation", "patience")
    values = {
        name: SMALL_TABLE[name]
        for name in earlier.get("auto_options", options.auto_options) or ()
        if name not in skipped
    }
    if "weight_decay" in values:
        values["weight_decay"] = float(f"{values['weight_decay'] / dataset.train_samples:.2g}")
    return earlier | values | {"auto_options": tuple(values)}


def note(options: Options, dataset: Dataset) -> str:
    """Describe the options that were chosen for a small table; empty if there are none."""
    chosen = " ".join(spelled(name, getattr(options, name)) for name in options.auto_options or ())
    return (
        chosen
        and f"for a table of only {counted(dataset.train_samples, 'training row')} the defaults are {chosen}"
    )
