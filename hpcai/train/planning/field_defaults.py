"""Defaults for a run from field to field, which `auto_options` lists until the data are known."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any

import numpy as np

from hpcai.core.integers import round_up
from hpcai.data.dataset import Dataset
from hpcai.strategies.named import workers
from hpcai.train.options.options import FIELDS
from hpcai.train.settings import TrainingSettings

CELLS_PER_RANK = 1 << 20
"""A rank computes on about this many cells at once, or on one sample."""

FIELD_ELEMENTS_ON_GPU = 1 << 30
"""A GPU takes more cells at once, as long as a layer's receptive fields have this many elements."""


def choose(settings: TrainingSettings, dataset: Dataset) -> dict[str, Any]:
    """Return the values for these data; those of an earlier fcn if the run continues one."""
    names = tuple(name for name in settings.auto_options or () if name in FIELDS)
    if not names and settings.model != "fcn":
        return {}
    earlier = settings.origins.readable_resumed_meta() or settings.origins.readable_parent_meta()
    is_field = earlier["identity"]["model"] == "fcn" if earlier else _has_one_grid(dataset)
    if not (settings.model == "fcn" or (is_field and "model" in names)):
        return {}
    ranks = workers(settings.strategy, settings.servers, settings.axes.dp)
    at_once = max(1, CELLS_PER_RANK // dataset.outputs)
    batch = settings.batch
    if "batch" in names:
        batch = min(max(FIELDS["batch"], ranks), ranks * at_once)
        if settings.micro_batches > 1:
            batch = round_up(batch, ranks * settings.micro_batches)
    channels = FIELDS["channels"] if "channels" in names else settings.channels
    if earlier and is_field:
        channels = tuple(earlier["identity"]["channels"])
    if settings.device != "cpu":
        at_once = max(at_once, FIELD_ELEMENTS_ON_GPU // _field_elements(dataset, channels))
    per_rank, remainder = divmod(batch, ranks)
    size = max(size for size in range(1, min(at_once, batch) + 1) if per_rank % size == 0)
    micro_batches = 1 if remainder else per_rank // size
    values = FIELDS | {"batch": batch, "channels": channels, "micro_batches": micro_batches}
    if earlier and is_field:
        stored = (settings.origins.readable_resumed_meta().get("provenance") or {}).get(
            "options", {}
        )
        values |= {name: stored[name] for name in ("batch", "lr") if name in stored}
    return {name: values[name] for name in names} | {"auto_options": names}


def _field_elements(dataset: Dataset, channels: Sequence[int]) -> int:
    """Return a bound on the elements that any layer of an fcn takes for one sample."""
    from hpcai.nn.fields import FIRST_KERNEL, common_grid

    grid = common_grid(dataset.shape, np.shape(dataset.target_unit))
    cells = prod(grid.sides) if grid else dataset.outputs
    hidden = 9 * cells * max(channels, default=1)  # for kernels of 3x3 cells
    return max(FIRST_KERNEL**2 * prod(dataset.shape), hidden, dataset.outputs)


def _has_one_grid(dataset: Dataset) -> bool:
    """Return whether inputs and targets share two long dims, or one that has coordinates."""
    from hpcai.nn.fields import common_grid

    grid = common_grid(dataset.shape, np.shape(dataset.target_unit))
    axes = (dataset.encoding or {}).get("axes", {})
    lengths = {len(coordinate["values"]) for coordinate in axes.get("coordinates", {}).values()}
    return grid is not None and (len(grid.sides) == 2 or prod(grid.sides) in lengths)
