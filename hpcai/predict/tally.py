"""What is counted of predictions with labels: by part, so that parts of an earlier run count too, and in the end together."""

from __future__ import annotations

from collections.abc import Sequence
from math import log
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai.inference.metrics import RegressionMoments, class_metrics, regression_metrics
from hpcai.inference.model import Restored
from hpcai.inference.predictor import Tally
from hpcai.inference.scores import class_names
from hpcai.predict.formats import OutputColumn


def tally_to_json(tally: Tally) -> dict[str, Any]:
    """Return a tally as JSON fields, from which `tally_from_json` restores it exactly."""
    fields = tally._asdict()
    moments = fields.pop("moments")
    return fields | {
        "counts": None if tally.counts is None else tally.counts.tolist(),
        "quantities": None if moments is None else [moments.n, *(array.tolist() for array in moments[1:])],
    }


def tally_from_json(fields: dict[str, Any]) -> Tally:
    """Return the tally that `tally_to_json` wrote."""
    counts, moments = fields["counts"], fields["quantities"]
    return Tally(
        *(fields[name] for name in ("targets", "loss", "correct", "weight")),
        None if counts is None else np.array(counts, np.int64),
        None if moments is None else RegressionMoments(moments[0], *(np.array(values) for values in moments[1:])),
    )


def pool_counts(tally: Tally, first: Tally) -> Tally:
    """Add the counts of classes to those of the first part, and return the tally without them: there may be thousands of parts,
    each with the counts of thousands of classes.
    """
    if tally.counts is None or first.counts is None:
        return tally
    first.counts[...] += tally.counts
    return tally._replace(counts=None)


def summarize(tallies: Sequence[Tally], restored: Restored, bytes_per_token: float) -> dict[str, Any]:
    """Return the figures of all samples, under the names of a run's summary.json; empty without labels."""
    targets = sum(one.targets for one in tallies)
    if not targets:
        return {}
    encoding, names = restored.encoding, class_names(restored)
    weight = sum(one.weight for one in tallies)
    loss = sum(one.loss for one in tallies) / weight if weight else 0.0
    found: dict[str, Any] = {"test_loss": loss}
    if names is None:
        label = encoding.get("label") or {}
        unit = float(np.ldexp(label.get("deviation", 1.0), label.get("exponent", 0)))
        return found | regression_metrics([one.moments for one in tallies], unit)[0]
    if restored.model.loss.counts:
        found["test_accuracy"] = sum(one.correct for one in tallies) / targets
    if encoding["context"]:
        return found | {"bits_per_byte": loss / log(2) / bytes_per_token}
    counted = [one.counts for one in tallies if one.counts is not None]
    return found | class_metrics(np.sum(counted, axis=0) if counted else None, names)


# A part of the data with its predictions, and what keeps such parts.


class PredictedPart(NamedTuple):
    """A part of the data with its predictions: what was counted, and values of categories that training had not, by column."""

    number: int
    columns: list[OutputColumn]
    tally: Tally
    unseen: dict[str, list[str]]

    @property
    def rows(self) -> int:
        """The number of rows."""
        return len(self.columns[0].values)


class PartStore(Protocol):
    """Keeps the predicted parts. failed: whether a rank has called `fail`, after which the others stop."""

    def take(self, number: int) -> bool:
        """Return whether the caller is to predict a part. It is asked once by each replica, and one of them is told so."""

    @property
    def failed(self) -> bool:
        """See above."""

    def fail(self) -> None:
        """See above."""

    def write(self, part: PredictedPart) -> None:
        """Keep a part."""


class MemoryStore:
    """Keeps this rank's parts in memory. Replicas take turns."""

    failed = False

    def __init__(self, replica: int, replicas: int) -> None:
        self.parts, self.replica, self.replicas = list[PredictedPart](), replica, replicas

    def take(self, number: int) -> bool:
        """Return whether it is this replica's turn."""
        return number % self.replicas == self.replica

    def fail(self) -> None:
        """Do nothing: other ranks hear of it when they are done."""

    def write(self, part: PredictedPart) -> None:
        """Keep a part."""
        self.parts.append(part._replace(tally=pool_counts(part.tally, self.parts[0].tally)) if self.parts else part)
