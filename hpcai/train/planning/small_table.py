"""Defaults for small tables, on which the usual model would memorize the training rows.

The parser lists in `auto_options` the options that the user did not give. They get their values
here, once the size of the table is known. A resumed run takes the values of its checkpoint.
"""

from __future__ import annotations

import contextlib
from typing import Any

from hpcai.checkpoint import finding
from hpcai.common.log import advisory
from hpcai.common.text import counted
from hpcai.data.dataset import Dataset
from hpcai.data.options import SMALL_TABLE_ROWS
from hpcai.errors import CheckpointError
from hpcai.train.options.compatibility import chosen_flags
from hpcai.train.options.options import SMALL_TABLE
from hpcai.train.settings import TrainingSettings


def inherited(settings: TrainingSettings) -> dict[str, Any]:
    """Return the values that an earlier run on a table chose, if this run continues it.

    Runs on one rank.

    A run with --weights needs that model's size, and a run with --teacher the teacher's training
    rows.
    """
    values: dict[str, Any] = {}
    auto_options = settings.auto_options or ()
    with contextlib.suppress(CheckpointError, OSError):  # reported when the checkpoint is read
        resumed = settings.origins.resumed_meta
        if resumed:
            stored = (resumed.get("provenance") or {}).get("options", {})
            values = {
                name: stored[name]
                for name in stored.get("auto_options") or ()
                if name in SMALL_TABLE and (name in auto_options or name == "validation")
            }
            values["auto_options"] = tuple(values)
        elif settings.weights or settings.teacher:
            values = {"auto_options": ()}
            for source, name in ((settings.weights, "hidden"), (settings.teacher, "validation")):
                meta = finding.newest(source).meta if source else {}
                trained_on_table = "columns" in (meta.get("encoding") or {})
                if trained_on_table and (name in auto_options or name == "validation"):
                    values[name] = meta["identity"].get(name)
    if settings.validation is not None:
        values.pop("validation", None)
    return {
        name: tuple(value) if isinstance(value, list) else value for name, value in values.items()
    }


def choose(settings: TrainingSettings, dataset: Dataset) -> dict[str, Any]:
    """Return the values for this data; `auto_options` among them lists those that were chosen.

    Runs on one rank.
    """
    inherited_values = inherited(settings)
    splits = (dataset.y_train, dataset.y_test, dataset.y_validation)
    rows = sum(len(y) for y in splits if y is not None)
    if "columns" not in (dataset.encoding or {}) or dataset.features or rows > SMALL_TABLE_ROWS:
        return inherited_values | {"auto_options": ()}
    if settings.origins.readable_resumed_meta():
        return inherited_values
    skipped = () if dataset.validates else ("validation", "patience")
    names = inherited_values.get("auto_options", settings.auto_options) or ()
    values = {name: SMALL_TABLE[name] for name in names if name in SMALL_TABLE.keys() - skipped}
    if "weight_decay" in values:
        per_sample = values["weight_decay"] / dataset.train_samples
        values["weight_decay"] = float(f"{per_sample:.2g}")  # two digits, since it is printed
    return inherited_values | values | {"auto_options": tuple(values)}


@advisory(str)
def note(settings: TrainingSettings, dataset: Dataset) -> str:
    """Describe the options that were chosen for a small table; empty if there are none."""
    chosen = chosen_flags(settings)
    if not chosen:
        return ""
    if settings.model == "fcn":
        return (
            f"for gridded data the defaults are {chosen} (pass an option to override its default)"
        )
    rows = counted(dataset.train_samples, "training row")
    return (
        f"for a table of only {rows} the defaults are {chosen} (pass an option to override its "
        "default)"
    )
