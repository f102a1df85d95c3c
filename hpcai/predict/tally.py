"""What is counted of predictions with labels: by part, so that parts of an earlier run count too, and in the end together."""

from __future__ import annotations

from collections.abc import Sequence
from math import log
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.inference.metrics import Quantities, by_class, in_units
from hpcai.inference.model import Restored
from hpcai.inference.scores import labels


class Tally(NamedTuple):
    """Sums over some samples. weight: of the targets, by which the sum of losses is divided. counts, quantities: see Figures."""

    targets: int = 0
    loss: float = 0.0
    correct: int = 0
    weight: float = 0.0
    counts: Array | None = None
    quantities: Quantities | None = None

    def fields(self) -> dict[str, Any]:
        """Return the tally as JSON; `of` reads it, exactly."""
        counts = None if self.counts is None else self.counts.tolist()
        found = self.quantities
        quantities = None if found is None else [found.n, *(one.tolist() for one in found[1:])]
        return self._asdict() | {"counts": counts, "quantities": quantities}


def of(fields: dict[str, Any]) -> Tally:
    """Return the tally of these fields."""
    counts, found = fields["counts"], fields["quantities"]
    return Tally(**fields)._replace(
        counts=None if counts is None else np.array(counts, np.int64),
        quantities=None if found is None else Quantities(found[0], *(np.array(one) for one in found[1:])),
    )


def pooled(tally: Tally, first: Tally) -> Tally:
    """Add the counts of classes to those of the first part, and return the tally without them: there may be thousands of parts,
    each with the counts of thousands of classes.
    """
    if tally.counts is None or first.counts is None:
        return tally
    first.counts[...] += tally.counts
    return tally._replace(counts=None)


def summary(tallies: Sequence[Tally], restored: Restored, bytes_a_token: float) -> dict[str, Any]:
    """Return the figures of all samples, under the names of a run's summary.json; empty without labels."""
    targets = sum(one.targets for one in tallies)
    if not targets:
        return {}
    encoding, names = restored.encoding, labels(restored)
    weight = sum(one.weight for one in tallies)
    loss = sum(one.loss for one in tallies) / weight if weight else 0.0
    found: dict[str, Any] = {"test_loss": loss}
    if names is None:
        label = encoding.get("label") or {}
        unit = float(np.ldexp(label.get("deviation", 1.0), label.get("exponent", 0)))
        return found | in_units([one.quantities for one in tallies], unit)[0]
    if restored.model.loss.counts:
        found["test_accuracy"] = sum(one.correct for one in tallies) / targets
    if encoding["context"]:
        return found | {"bits_per_byte": loss / log(2) / bytes_a_token}
    counted = [one.counts for one in tallies if one.counts is not None]
    return found | by_class(np.sum(counted, axis=0) if counted else None, names)
