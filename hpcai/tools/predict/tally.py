"""Predicted parts, their stores, and their tallies.

Each part has its own tally, so that parts of an earlier run count too.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from math import log
from typing import Any, BinaryIO, NamedTuple, Protocol

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.preprocessing import label_unit
from hpcai.data.encoding.spec import DataSpec
from hpcai.nn.metrics import MAX_LISTED, RegressionMoments, class_metrics, regression_metrics
from hpcai.parallel.predictor import Tally
from hpcai.tools.inference.model import Restored
from hpcai.tools.inference.scores import class_names
from hpcai.tools.predict.formats import OutputColumn
from hpcai.train.reporting import field_scores


def tally_to_json(tally: Tally) -> tuple[dict[str, Any], list[Array]]:
    """Return a tally as JSON fields, and the arrays of a field's cells, which are None there.

    From both `tally_from_json` restores it exactly.
    """
    fields = tally._asdict()
    moments = fields.pop("moments")
    if tally.counts is not None:
        fields["counts"] = tally.counts.tolist()
    fields["quantities"] = None
    if moments is None:
        return fields, []
    fields["quantities"] = [
        np.asarray(part).tolist() if np.size(part) <= MAX_LISTED else None for part in moments
    ]
    return fields, [part for part in moments if np.size(part) > MAX_LISTED]


def tally_from_json(fields: dict[str, Any], arrays: BinaryIO) -> Tally:
    """Return the tally of `tally_to_json`, whose arrays `np.save` has written into a file."""
    counts = None
    if fields["counts"] is not None:
        counts = np.array(fields["counts"], np.int64)
    moments = None
    if fields["quantities"] is not None:
        moments = RegressionMoments(
            *(np.load(arrays) if part is None else np.array(part) for part in fields["quantities"])
        )
    return Tally(
        fields["targets"], fields["loss"], fields["correct"], fields["weight"], counts, moments
    )


def pool_counts(tally: Tally, first: Tally) -> Tally:
    """Add the class counts to those of the first part, and return the tally without counts.

    This saves memory: there may be thousands of parts, each with the counts of thousands of
    classes.
    """
    if tally.counts is None or first.counts is None:
        return tally
    first.counts[...] += tally.counts
    return tally._replace(counts=None)


def summarize(
    tallies: Sequence[Tally], restored: Restored, bytes_per_token: float
) -> dict[str, Any]:
    """Return the metrics of all samples, named as in a run's summary.json; {} without labels."""
    targets = sum(tally.targets for tally in tallies)
    if not targets:
        return {}
    encoding = restored.encoding
    names = class_names(restored)
    weight = sum(tally.weight for tally in tallies)
    loss = sum(tally.loss for tally in tallies) / weight if weight else 0.0
    summary: dict[str, Any] = {"test_loss": loss}
    if names is None:
        spec = DataSpec.parse(encoding)
        moments = [tally.moments for tally in tallies if tally.moments]
        total = functools.reduce(RegressionMoments.merge, moments) if moments else None
        errors, outputs = regression_metrics([total], label_unit(spec.output_label))
        if variables := field_scores.variable_scores(total, spec):
            summary["variables"] = variables
        summary |= errors
        if len(outputs) > 1:
            summary["outputs"] = outputs
        return summary
    if restored.model.loss.counts:
        summary["test_accuracy"] = sum(tally.correct for tally in tallies) / targets
    if encoding["context"]:
        return summary | {"bits_per_byte": loss / log(2) / bytes_per_token}
    counts = [tally.counts for tally in tallies if tally.counts is not None]
    return summary | class_metrics(np.sum(counts, axis=0) if counts else None, names)


class PredictedPart(NamedTuple):
    """The predictions for a part of the data.

    Attributes:
        number: of the part.
        columns: of the output.
        tally: the sums for its metrics.
        unseen: by column, the categories that the training data did not have.
        notes: see Chunk.
    """

    number: int
    columns: list[OutputColumn]
    tally: Tally
    unseen: dict[str, list[str]]
    notes: Sequence[str] = ()

    @property
    def rows(self) -> int:
        """The number of rows."""
        return len(self.columns[0].values)


class PartStore(Protocol):
    """Stores the predicted parts, and decides which replica predicts each part."""

    def may_claim(self, number: int) -> bool:
        """Return whether this replica is among those that may predict a part.

        All ranks of a replica get the same answer.
        """

    def claim(self, number: int) -> bool:
        """Return whether the caller predicts this part.

        Of the replicas that may claim it, exactly one gets True.
        """

    @property
    def failed(self) -> bool:
        """Whether a rank has called `fail`."""

    def fail(self) -> None:
        """Make the other ranks stop."""

    def write(self, part: PredictedPart) -> None:
        """Store a part."""


class MemoryStore:
    """Keeps this rank's parts in memory. Replicas take turns."""

    failed = False

    def __init__(self, replica: int, replicas: int) -> None:
        self.parts = list[PredictedPart]()
        self.replica = replica
        self.replicas = replicas

    def may_claim(self, number: int) -> bool:
        """Return whether it is this replica's turn."""
        return number % self.replicas == self.replica

    claim = may_claim

    def fail(self) -> None:
        """Do nothing: the other ranks learn of the failure when they have finished."""

    def write(self, part: PredictedPart) -> None:
        """Store a part."""
        if self.parts:
            part = part._replace(tally=pool_counts(part.tally, self.parts[0].tally))
        self.parts.append(part)
