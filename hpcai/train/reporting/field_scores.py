"""The errors of each variable of a field, in its unit, beside those of a trivial rule.

That rule is persistence, which repeats the inputs, for a forecast; and else the training mean.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import prod
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.channels import channels_in, outputs_in
from hpcai.data.encoding.preprocessing import array_scale, label_shape, label_unit, scale_of
from hpcai.data.encoding.spec import NEXT, DataSpec
from hpcai.nn.metrics import MAX_SHOWN, Field, RegressionMoments, pooled, pooled_metrics


def target_variables(spec: DataSpec) -> dict[str, dict[str, Any]]:
    """The "dims" and "attributes" of each regression target, by its name in the files."""
    axes = spec.encoding.get("axes", {})
    names = spec.label.get("values") or [spec.target or "prediction"]
    dims = len(label_shape(spec.label)) - ("values" in spec.label)
    unnamed = {"dims": [f"dim_{i + 1}" for i in range(dims)], "attributes": {}}
    return {
        name: axes.get("variables", {}).get(name, unnamed)
        for name in (axes["targets"] if axes.get("lead") else names)
    }


def _is_field(spec: DataSpec) -> bool:
    shape = label_shape(spec.label)
    is_curve = "channels" in spec.label and (prod(shape) > MAX_SHOWN or bool(_persisting(spec)))
    return not spec.classes and (len(shape) > 1 or is_curve)


def field_of(spec: DataSpec) -> Field | None:
    """Return how the errors of a model's targets are summed; None unless these are a field."""
    label = spec.label
    shape = label_shape(label)
    if not _is_field(spec):
        return None
    sums = [1] * len(shape) if not label["scale_shape"] else [*label["scale_shape"]]
    if "values" in label or len(shape) == 1:  # variables lie along the last axis
        sums[-1] = shape[-1]
    persistence = _persistence(spec) if _persisting(spec) else None
    return Field(shape, tuple(sums), persistence)


def _persisting(spec: DataSpec) -> list[str]:
    """Return the targets of a forecast that the model gets as inputs too."""
    inputs, targets = channels_in(spec.encoding), channels_in(spec.label)
    if not (inputs and targets and spec.encoding.get("axes", {}).get("lead")):
        return []
    return [name for name in targets.names if name.removesuffix(NEXT) in inputs.names]


def _persistence(spec: DataSpec) -> Callable[[Array], Array]:
    """Return the function that makes targets of a model's inputs. Other targets get their mean."""
    inputs = channels_in(spec.encoding)
    targets = outputs_in(spec.label)
    assert inputs
    assert targets
    input_scale = array_scale(spec.encoding) if spec.scales else scale_of([spec.common_scale])
    target_scale = array_scale(spec.label)

    def repeat(x: Array) -> Array:
        present = inputs.split(input_scale.restore(x.reshape(len(x), *spec.shape)))
        repeated = [
            present.get(name.removesuffix(NEXT), np.broadcast_to(np.nan, (len(x), *shape)))
            for name, _, shape in targets.variables
        ]
        return target_scale.apply(targets.stack(repeated))

    return repeat


def variable_scores(total: RegressionMoments | None, spec: DataSpec) -> list[dict[str, Any]]:
    """Return the summary's "variables"; none unless the targets are a field."""
    if total is None or not _is_field(spec):
        return []
    label = spec.label
    unit = label_unit(label)
    outputs = outputs_in(label)
    names = label.get("values") or [spec.target or "y"]
    places = np.repeat(outputs.names, outputs.widths) if outputs else np.array(names)
    # Scaled targets count from the training mean. Others are compared with their own.
    from_mean = total.spread
    if label["scale_shape"]:
        from_mean = total.spread + pooled(total.n * total.mean**2, total.spread.shape)
    variables = []
    for name, (stored, variable) in zip(names, target_variables(spec).items(), strict=True):
        part = np.s_[..., places == name] if names[1:] else ...
        persists = name in _persisting(spec)
        of_mean, of_persistence = (
            pooled_metrics(total._replace(squared=squared), unit, part)["test_rmse"]
            for squared in (from_mean, total.persisted if persists else from_mean)
        )
        variables.append(
            {
                "name": stored if spec.target else name,
                "units": variable["attributes"].get("units", ""),
                **pooled_metrics(total, unit, part),
                "baseline": "persistence" if persists else "mean",
                "baseline_rmse": of_persistence,
                "mean_rmse": of_mean,
                "mean_of": "training" if label["scale_shape"] else "test",
            }
        )
    return variables


def by_variable(targets: Array, label: Mapping[str, Any]) -> dict[str, Array]:
    """Return targets in the layout of the files as an array for each variable."""
    if channels := channels_in(label):
        return channels.split(targets)
    if "values" in label:
        return {name: targets[..., i] for i, name in enumerate(label["values"])}
    return {label.get("name", "y"): targets}
