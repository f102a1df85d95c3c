"""The progress of a run, and the results of its epochs."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from hpcai.common.xp import Array

MAX_STORED_METRICS = 300_000
"""A checkpoint keeps the records of the newest epochs, up to this many numbers.

More would not fit into its manifest.
"""


@dataclass
class Progress:
    """The steps done, a record for each finished epoch, and the running sums of the current one.

    best: the best epoch (see early_stopping.py).
    waited: the number of epochs since the best one.
    parents: the checkpoints from which the run started or resumed, each with its relation to the
        run, its digest and its path.
    privacy: the ledger of a private run (see private/ledger.py).
    omitted_epochs: the epochs before `history`, for whose records a checkpoint had no room.
    """

    step: int = 0
    history: list[dict[str, Any]] = field(default_factory=list)
    loss_sum: float = 0.0
    samples: int = 0
    best: dict[str, Any] | None = None
    waited: int = 0
    parents: list[dict[str, Any]] = field(default_factory=list)
    privacy: dict[str, Any] | None = None
    omitted_epochs: int = 0

    @property
    def epochs(self) -> int:
        """The number of finished epochs."""
        return self.omitted_epochs + len(self.history)

    @property
    def initial_loss(self) -> float | None:
        """The test loss of the model of --weights before the first step, if it was measured."""
        for parent in self.parents:
            if "test_loss" in parent:
                return float(parent["test_loss"])
        return None

    def add(self, loss_sum: float, samples: int) -> None:
        """Count one step with the sum of its losses and the number of its targets."""
        self.step += 1
        self.add_loss(loss_sum, samples)
        if self.privacy is not None:
            self.privacy["starts"][-1]["steps"] += 1

    def add_loss(self, loss_sum: float, samples: int) -> None:
        """Add the losses of a step that is counted already."""
        self.loss_sum += loss_sum
        self.samples += samples

    def record(self, metrics: Mapping[str, float | None]) -> dict[str, Any]:
        """Return the epoch's record: the step, the mean training loss, and the held-out metrics."""
        return {"step": self.step, "loss": self.loss_sum / self.samples, **metrics}

    def close_epoch(self, record: dict[str, Any]) -> None:
        """Keep the record of the epoch that ended, and begin the next epoch."""
        self.history.append(record)
        self.loss_sum = 0.0
        self.samples = 0

    def fields(self) -> dict[str, Any]:
        """Return the progress as JSON for a manifest, without parents.

        JSON has no NaN or infinity, so these become text.
        """
        max_records = MAX_STORED_METRICS // max(map(len, self.history), default=1)
        kept = self.history[-max_records:]
        fields = dataclasses.asdict(
            dataclasses.replace(self, history=[], omitted_epochs=self.epochs - len(kept))
        )
        fields["history"] = [_json_record(record) for record in kept]
        del fields["parents"]
        if not fields["omitted_epochs"]:
            del fields["omitted_epochs"]
        if self.privacy is None:
            del fields["privacy"]
        return fields | {"best": None if self.best is None else _json_record(self.best)}

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> Progress:
        """Return the progress that a manifest holds."""
        history = [_parse_record(record) for record in fields["history"]]
        best = fields.get("best")
        if best is not None and isinstance(best["value"], str):
            best = best | {"value": float(best["value"])}
        values: dict[str, Any] = {**fields, "history": history, "best": best}
        return cls(**values)


def _json_record(record: dict[str, Any]) -> dict[str, Any]:
    return {name: _as_json(value) for name, value in record.items()}


def _parse_record(record: dict[str, Any]) -> dict[str, Any]:
    """Return an epoch's record from JSON, in which NaN and infinity are text."""
    return {
        name: float(value) if isinstance(value, str) else value for name, value in record.items()
    }


def _as_json(value: Any) -> Any:
    """Return a value as JSON can hold it: NaN and infinity as text."""
    if not isinstance(value, float) or math.isfinite(value):
        return value
    if math.isnan(value):
        return "NaN"
    return "Infinity" if value > 0 else "-Infinity"


class Evaluation(NamedTuple):
    """The result of an evaluation.

    loss: the mean, weighted if classes have weights.
    accuracy: a fraction; None without classes.
    regression: the errors of all outputs together, in the target's unit (see nn/metrics.py).
    outputs: the same errors for each output.
    counts: the counts behind the per-class metrics, for this rank's samples only.
    variables: the errors of each variable of a field, and those of a trivial rule.
    """

    loss: float
    accuracy: float | None
    regression: dict[str, float | None]
    outputs: list[dict[str, float | None]]
    counts: Array | None
    variables: Sequence[dict[str, Any]] = ()
