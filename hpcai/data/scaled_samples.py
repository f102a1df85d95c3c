"""Gives the samples of an object with `take` the scales and the label that arrays get."""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array
from hpcai.data import array_scales
from hpcai.data.dataset import Dataset
from hpcai.data.options import DataOptions
from hpcai.data.preprocessing import label_unit
from hpcai.data.source import Samples, take_samples
from hpcai.data.spec import DataSpec, label_like
from hpcai.data.table.indices import fill_warning

FITTED_SAMPLES = 128
"""Scales are fitted on few samples, since each may be costly to compute."""


def fit_encoding(dataset: Dataset, options: DataOptions) -> Dataset:
    """Return a data set of such objects with an encoding, if a built-in model needs one."""
    if not dataset.samples or dataset.encoding or dataset.context or dataset.features:
        return dataset
    model = DataSpec.parse(options.like or {})
    if options.like and not model.shape:  # an old checkpoint, whose run scaled nothing
        return dataset
    total = dataset.train_samples
    count = min(FITTED_SAMPLES, total // array_scales.stride(total, dataset.shape))
    index = np.sort(np.random.Generator(np.random.Philox(0)).choice(total, count, replace=False))
    x, y = take_samples(dataset.samples, index, np.float64, allows_masks=bool(options.impute))
    if np.isinf(x).any() or np.isinf(y).any():
        return dataset  # training skips such steps, and says so
    fields = {}
    if options.like is None and x.dtype.kind == "f":
        fields = array_scales.input_scales(x, options.impute, is_complete=False)
    elif "scale_shape" in model.encoding and model.shape == dataset.shape:
        fields = model.input_scales
    dataset = dataset._replace(
        notes=(*dataset.notes, array_scales.STANDARDIZED) if fields else dataset.notes,
        warnings=(*dataset.warnings, *fill_warning("x", x), *fill_warning("y", y)),
    )
    if not dataset.classes and y.dtype.kind == "f":
        plain = array_scales.unscaled_label((1,))
        label = array_scales.array_label(y, options.impute)
        # For a model of a table or of arrays, the object may have standardized its targets itself.
        if label != plain or "sampled" in model.encoding:
            label = label_like(model, label)
        if label != plain:
            fields["label"] = label
            dataset = dataset._replace(target_unit=label_unit(label))
    if not fields:
        return dataset
    return with_encoding(dataset._replace(encoding={"label": None, "sampled": True} | fields))


def with_encoding(dataset: Dataset) -> Dataset:
    """Return a data set whose objects apply the encoding that `fit_encoding` gave it, if any."""
    if not dataset.samples:
        return dataset
    parts = [part.samples if isinstance(part, ScaledSamples) else part for part in dataset.samples]
    if "sampled" in (dataset.encoding or {}):
        parts = [ScaledSamples(part, DataSpec.of(dataset)) for part in parts]
    return dataset._replace(samples=tuple(parts))


class ScaledSamples:
    """The samples of an object as a model takes them."""

    def __init__(self, samples: Samples, spec: DataSpec):
        self.samples = samples
        self.scaler = array_scales.Scaler(spec.encoding)
        self.spec = spec

    def __len__(self) -> int:
        return len(self.samples)

    def take(self, index: Array) -> tuple[Array, Array]:
        """See Samples."""
        imputes = "impute" in self.spec.encoding
        x, y = take_samples((self.samples,), index, np.float64, allows_masks=imputes)
        if x.shape[1:] == self.spec.shape:  # ObjectSource reports any other
            x = self.scaler.inputs("x of take()", x)
        return x, self.scaler.targets("y of take()", y) if self.spec.label else y
