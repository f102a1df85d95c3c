"""The options of a run as its checkpoints, events and summary record them."""

from __future__ import annotations

import dataclasses
from typing import Any

from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.nn.models import Model
from hpcai.parallel.mesh import Sizes
from hpcai.train.options import rank_limits, remarks
from hpcai.train.options.options import Options


@dataclasses.dataclass(frozen=True)
class OptionsRecord:
    """The options with all that was decided for them, to be stored, compared and described.

    No step depends on them.
    """

    options: Options

    def by_name(self) -> dict[str, Any]:
        """Return all options."""
        return dataclasses.asdict(self.options)

    def value(self, name: str) -> Any:
        """Return an option for a manifest, by its present name or by one in RENAMED."""
        return getattr(self.options, name)

    def affecting_results(self) -> dict[str, Any]:
        """Return the options that a checkpoint stores for `changes_since`, as JSON values."""
        return remarks.recorded(self.options)

    def changes_since(self, stored: Any) -> str:
        """Describe the differences from a checkpoint's `affecting_results`, to end a message."""
        return remarks.changed(stored, self.options)

    def warn_of_rank_limits(self, dp: int) -> None:
        """Warn of the options that may be slow on `dp` data-parallel ranks."""
        rank_limits.warn(self.options, dp)

    def remarks(self, axes: Sizes, model: Model, dataset: Dataset, total: int) -> list[str]:
        """Return the lines of `remarks.at_start` for a run of `total` steps."""
        samples = dataset.train_samples
        per_epoch = sharding.steps_per_epoch(samples, self.options.batch)
        arrays = [slot.name for slot in model.layout.slots]
        return remarks.at_start(
            self.options, axes, samples, per_epoch, total, dataset.validates, arrays
        )
