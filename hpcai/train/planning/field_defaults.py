"""Defaults for a run from field to field, which `auto_options` lists until the data are known."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import prod
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.common.integers import round_up
from hpcai.common.log import advisory
from hpcai.common.text import counted
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.channels import GRID_KINDS, Channels, channels_in, kinds_of, outputs_in
from hpcai.data.encoding.spec import NEXT, DataSpec
from hpcai.strategies.named import workers
from hpcai.train.options.defaults import suits_fcn
from hpcai.train.options.options import FIELDS
from hpcai.train.settings import TrainingSettings

if TYPE_CHECKING:
    from hpcai.nn.fields import Grid

POOR_R2 = 0.9
"""A default fcn with a lower test R2 gets a warning."""

CELLS_PER_RANK = 1 << 20
"""A rank computes on about this many cells at once, or on one sample."""

FIELD_ELEMENTS_ON_GPU = 1 << 30
"""A GPU takes more cells at once, as long as a layer's receptive fields have this many elements."""


def choose(settings: TrainingSettings, dataset: Dataset) -> dict[str, Any]:
    """Return the values for these data; those of an earlier fcn if the run continues one."""
    names = tuple(name for name in settings.auto_options or () if name in FIELDS)
    if not names and settings.model != "fcn":
        return {}
    earlier = settings.origins.readable_resumed_meta()
    if settings.weights or settings.model == "fcn":
        earlier = earlier or settings.origins.readable_parent_meta()
    if earlier:
        is_field = earlier["identity"]["model"] == "fcn"
    else:
        is_field = suits_fcn(settings) and _has_one_grid(dataset)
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
    values = FIELDS | {"batch": batch, "channels": channels}
    if earlier and is_field:
        stored = (settings.origins.readable_resumed_meta().get("provenance") or {}).get(
            "options", {}
        )
        values |= {name: stored[name] for name in ("batch", "lr") if name in stored}
    chosen = {name: values[name] for name in names}
    if "micro_batches" in names:
        chosen |= settings.replace(**chosen).micro_batches_of(at_once)
    return chosen | {"auto_options": names}


def _field_elements(dataset: Dataset, channels: Sequence[int]) -> int:
    """Return a bound on the elements that any layer of an fcn takes for one sample."""
    from hpcai.nn.fields import FIRST_KERNEL

    grid = _grid(dataset)
    cells = prod(grid.sides) if grid else dataset.outputs
    hidden = 9 * cells * max(channels, default=1)  # for kernels of 3x3 cells
    return max(FIRST_KERNEL**2 * prod(dataset.shape), hidden, dataset.outputs)


def _has_one_grid(dataset: Dataset) -> bool:
    """Return whether inputs and targets share two long dims, or one that has coordinates."""
    grid = _grid(dataset)
    axes = (dataset.encoding or {}).get("axes", {})
    lengths = {len(coordinate["values"]) for coordinate in axes.get("coordinates", {}).values()}
    return grid is not None and (len(grid.sides) == 2 or prod(grid.sides) in lengths)


def _grid(dataset: Dataset) -> Grid | None:
    """Return the grid that an fcn would convolve."""
    from hpcai.nn.fields import Grid, common_grid

    if stated := dataset.inputs.get("grid"):
        return Grid(**stated) if stated["sides"] else None
    return common_grid(dataset.shape, np.shape(dataset.target_unit))


def with_grid(dataset: Dataset) -> Dataset:
    """Return a data set of named variables with the grid of an fcn, unless it has one."""
    from hpcai.nn.fields import Grid, grids

    spec = DataSpec.of(dataset)
    inputs = channels_in(spec.encoding)
    targets = outputs_in(spec.label)
    if spec.classes or not (inputs or targets) or "grid" in spec.encoding:
        return dataset
    axes = spec.encoding.get("axes", {})
    input_sides = inputs.lengths if inputs else dataset.shape
    target_sides = targets.lengths if targets else np.shape(dataset.target_unit)

    def rank(grid: Grid) -> tuple[int, int]:
        """Prefer a map to dims without meaning, and those to levels."""
        points = {"level": 1, "channel": -9, "member": -9, "run": -9} | dict.fromkeys(GRID_KINDS, 3)
        score = 0
        for channels, first in ((inputs, grid.in_inputs), (targets, grid.in_targets)):
            kinds = kinds_of(channels.dims if channels else (), axes.get("coordinates", {}))
            on_grid = [*kinds.values()][first : first + len(grid.sides)]
            score += sum(points.get(kind, 2) for kind in on_grid)
        return score if axes else 0, prod(grid.sides)

    grid = max(grids((*input_sides,), (*target_sides,)), key=rank, default=Grid((), 0, 0))
    if axes.get("lead") and inputs and targets and grid.sides:
        numbers = {key: i for i, key in enumerate(_channels(inputs, grid.in_inputs, grid))}
        copies = [numbers.get(key, -1) for key in _channels(targets, grid.in_targets, grid)]
        grid = grid._replace(copies=copies)
    stated = grid._asdict() | {"sides": [*grid.sides], "copies": [*grid.copies]}
    return dataset._replace(encoding=(dataset.encoding or {}) | {"grid": stated})


def _channels(layout: Channels, first: int, grid: Grid) -> list[tuple[str, int]]:
    """Return the variable of each of an fcn's channels, and its number within that variable."""
    on_grid = layout.dims[first : first + len(grid.sides)]
    variables: list[list[Any]] = [
        [name, dims, [1 if dim in on_grid else n for dim, n in zip(dims, shape, strict=True)]]
        for name, dims, shape in layout.variables
    ]
    lengths = [
        1 if dim in on_grid else n for dim, n in zip(layout.dims, layout.lengths, strict=True)
    ]
    keys: list[tuple[str, int]] = []
    columns = []
    for name, _, shape in variables:
        columns.append(len(keys) + np.arange(prod(shape)).reshape(1, *shape))
        keys += [(name.removesuffix(NEXT), i) for i in range(prod(shape))]
    cell = Channels(layout.dims, lengths, variables).stack(columns)
    # The fcn moves the dims before the grid behind all others.
    return [keys[int(i)] for i in cell.reshape(prod(lengths[:first]), -1).T.ravel()]


@advisory(list)
def channel_warning(settings: TrainingSettings, dataset: Dataset) -> list[str]:
    """Return a warning if only a dim's name keeps an fcn from convolving across it."""
    from hpcai.nn.fields import common_grid

    inputs = channels_in(dataset.encoding or {})
    if not (settings.reading.convolves and inputs and len(inputs.dims) == 2):
        return []
    grid = _grid(dataset)
    largest = common_grid((*inputs.lengths,), np.shape(dataset.target_unit))
    if not (grid and largest and len(grid.sides) < len(largest.sides)):
        return []
    other = inputs.dims[1 - grid.in_inputs]
    return [
        f"the dimension {other} is treated as channels because of its name, so the model does not "
        f"convolve across it and may fit worse. If {other} is an axis of the grid, rename it in "
        "your data, for example to row."
    ]


@advisory(str)
def poor_fit(settings: TrainingSettings, summary: Mapping[str, Any]) -> str:
    """Return a warning if a default may be why a model of fields explains little; else ""."""
    from hpcai.nn.fields import FIRST_KERNEL

    r2 = summary.get("test_r2")
    is_default = settings.model == "fcn" and "model" in (settings.auto_options or ())
    if not isinstance(r2, float) or r2 >= POOR_R2:
        return ""
    is_scaled = any(variable["mean_of"] == "training" for variable in summary.get("variables", ()))
    if settings.own_model and is_scaled and not settings.target_scale and r2 < 0:
        return (
            f"your model reached a test R2 of {r2:.2f} on standardized targets, which is worse "
            "than predicting their mean. If it predicts in the targets' original units, give "
            "--target-scale none. If not, train longer or with a lower learning rate"
        )
    if not is_default:
        return ""
    reach = FIRST_KERNEL // 2 + len(settings.channels) - 1
    return (
        f"the default model fcn reached a test R2 of {r2:.2f}, which is a poor fit. Try more "
        f"--epochs. The model sees only {counted(reach, 'cell')} far, so if the targets depend on "
        "distant cells, try --channels 32,32,32 or --model mlp"
    )
