"""Gives the samples of an object with `take` the scales and the label that arrays get."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.common import log
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.data.encoding import array_scales
from hpcai.data.encoding.preprocessing import UNSCALED, encoded, label_unit
from hpcai.data.encoding.spec import DataSpec, label_like
from hpcai.data.options import DataOptions
from hpcai.data.source import Samples, take_samples

PROBED_SAMPLES = 128
FITTED_SAMPLES = 2048
"""Few samples decide whether scales are needed, since each may be costly. More are then fitted."""

OUTLIER = 1000
"""An input that is this many deviations from its mean gets a warning."""


def fit_encoding(dataset: Dataset, options: DataOptions) -> Dataset:
    """Return a data set of such objects with an encoding, if a built-in model needs one."""
    if not dataset.samples or dataset.encoding or dataset.context or dataset.features:
        return dataset
    from hpcai.data.table.indices import fill_warning

    model = DataSpec.parse(options.like or {}, options.impute)
    if options.like and not model.shape:  # a run that states no shape has scaled nothing
        return dataset
    total = dataset.train_samples
    rng = np.random.Generator(np.random.Philox(0))
    index = rng.choice(total, min(total, FITTED_SAMPLES), replace=False)
    if array_scales.grid_axes(dataset.shape):
        index = index[:: array_scales.stride(len(index), dataset.shape)]
    for count in (PROBED_SAMPLES, FITTED_SAMPLES):
        chosen = np.sort(index[:count])
        x, y = take_samples(
            dataset.samples[0], chosen, np.float64, allows_masks=bool(options.impute)
        )
        if np.isinf(x).any() or np.isinf(y).any() or (dataset.classes and y.size > len(y)):
            return dataset  # tokens, or samples that training will report
        fields = _input_fields(x, model, options.impute)
        is_regression = not dataset.classes and (y.dtype.kind == "f" or y.ndim > 1)
        label = _label(y, model, options) if is_regression else None
        if model.shape or not (fields or label):
            break
    warnings = (*dataset.warnings, *fill_warning("x", x), *fill_warning("y", y))
    if label:
        warnings += array_scales.far_target_warning(encoded(y, label))
        dataset = dataset._replace(target_unit=label_unit(label))
    if fields:
        dataset = dataset._replace(notes=(*dataset.notes, array_scales.STANDARDIZED))
    if fields or label:
        dataset = dataset._replace(encoding={"label": label, "sampled": True} | fields)
    return with_encoding(dataset._replace(warnings=warnings))


def _input_fields(x: Array, model: DataSpec, impute: str | None) -> dict[str, Any]:
    """Return the scales of the inputs, if any: those of the checkpoint's model, or fitted ones."""
    if not model.shape:
        fields = array_scales.input_scales(x, impute, is_complete=False)
        as_floats = {"scales": [UNSCALED], "scale_shape": []}
        return fields if fields or x.dtype.kind == "f" else as_floats
    if not model.scales or (model.shape != x.shape[1:] and len(model.scales) != x[0].size):
        return {}
    z = array_scales.Scaler(model.input_scales | {"shape": model.shape}).inputs("x of take()", x)
    return model.input_scales if _is_raw(x, z, model) else {}


def _label(y: Array, model: DataSpec, options: DataOptions) -> dict[str, Any] | None:
    """Return the encoding of regression targets; None for a single one that stays as it is."""
    label = label_like(model, array_scales.array_label(y, options.impute, options.target_scale))
    if model.shape and not _is_raw(y, encoded(y, label), model):
        label |= array_scales.unscaled_label(y.shape[1:])
    return None if label == array_scales.unscaled_label((1,)) else label


def _is_raw(values: Array, scaled: Array, model: DataSpec) -> bool:
    """Return whether values need a model's scales. An object may have applied them itself."""

    def misfit(z: Array) -> float:
        with np.errstate(all="ignore"):
            return float(np.abs(z.mean(0)).mean() + np.abs(np.log(z.std(0).mean())))

    return "sampled" in model.encoding or not misfit(values) < min(1, misfit(scaled))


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
        self._may_warn = "scales" in spec.encoding

    def __len__(self) -> int:
        return len(self.samples)

    def take(self, index: Array) -> tuple[Array, Array]:
        """See Samples."""
        imputes = "impute" in self.spec.encoding
        x, y = take_samples(self.samples, index, np.float64, allows_masks=imputes)
        if x.shape[1:] == self.spec.shape:  # ObjectSource reports any other
            x = self.scaler.inputs("x of take()", x)
        if self._may_warn and np.abs(x).max(initial=0) > OUTLIER:
            self._may_warn = False
            log.warn(
                f"take() returned an input that is over {OUTLIER:,} standard deviations from the "
                "samples on which the scales were fitted; scale x to sizes near 1 yourself"
            )
        return x, self.scaler.targets("y of take()", y) if self.spec.label else y
