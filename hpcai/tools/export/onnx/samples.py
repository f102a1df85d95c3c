"""A graph's inputs and outputs: it takes raw samples, and predicts in the unit of the data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.channels import rearranged
from hpcai.data.encoding.preprocessing import (
    Scale,
    array_scale,
    is_number,
    label_scale,
    label_shape,
    scale_of,
)
from hpcai.data.encoding.spec import DataSpec
from hpcai.tools.export.onnx.graph import Graph
from hpcai.tools.inference.columns import input_dtype

Encoding = Mapping[str, Any]
"""A checkpoint's description of its data (see inference.model.Restored)."""

# ONNX's codes of these types.
_F32 = 1
_F64 = 11


def read(graph: Graph, encoding: Encoding) -> str:
    """Declare the inputs, and return the samples as the model takes them, (batch, *shape) f32.

    A table has one input per column, (batch,): f64 or strings; a date has one per part, such as
    when:year. Other data have the single input `input`, (batch, *shape): uint8 if training read
    bytes, else f32, or f64 if f32 would lose their differences.
    """
    columns = encoding.get("columns")
    if columns:
        marks = [float(mark) for mark in encoding.get("missing", ()) if is_number(mark)]
        return _read_columns(graph, columns, "impute" in encoding, marks)
    scale = encoding["scale"]
    shift = encoding["shift"]
    x = graph.input("input", input_dtype(encoding), "batch", *encoding["shape"])
    if "scales" in encoding:
        x = graph.add("Cast", x, to=_F64)
        x = _standardize(graph, x, array_scale(encoding), "impute" in encoding)
    if scale != 1:
        x = graph.add("Cast", x, to=_F32)
        x = graph.add("Mul", x, graph.constant(np.float32(scale)))
    if shift:
        x = graph.add("Add", x, graph.constant(np.float32(shift)))
    return x


def _standardize(graph: Graph, x: str, scale: Scale, imputes: bool) -> str:
    """Return (x - mean) / std in f32, computed in f64 as in training; 0 for a constant column."""
    mean, std, exponent = scale
    x = _ldexp(graph, x, -exponent)
    if imputes:
        x = graph.add("Where", graph.add("IsNaN", x), graph.constant(mean), x)
    x = graph.add("Sub", x, graph.constant(mean))
    x = graph.add("Div", x, graph.constant(np.where(std > 0, std, np.inf)))
    return graph.add("Cast", x, to=_F32)


def _read_columns(
    graph: Graph, columns: Sequence[Mapping[str, Any]], imputes: bool, marks: Sequence[float]
) -> str:
    """Return a table's features: standardized numbers, then one-hot encoded categories.

    An unseen category becomes all zeros.

    Args:
        graph: gets an input for each column.
        columns: as the encoding describes them.
        imputes: whether NaN is replaced by the mean.
        marks: further numbers that stand for a missing value.
    """
    last_axis = graph.constant([1])

    def column_input(column: Mapping[str, Any], dtype: Any) -> str:
        return graph.add("Unsqueeze", graph.input(column["name"], dtype, "batch"), last_axis)

    features = list[str]()
    numbers = [column for column in columns if column["kind"] == "number"]
    if numbers:
        inputs = [column_input(column, np.float64) for column in numbers]
        x = graph.add("Concat", *inputs, axis=1)
        if imputes:
            for mark in marks:
                # Nothing equals NaN, so the parts of dates stay.
                marked = np.array([np.nan if "date" in column else mark for column in numbers])
                is_missing = graph.add("Equal", x, graph.constant(marked))
                x = graph.add("Where", is_missing, graph.constant(np.float64(np.nan)), x)
        features.append(_standardize(graph, x, scale_of(numbers), imputes))
    for column in columns:
        if column["kind"] != "number":
            text = column_input(column, object)
            categories = graph.constant(np.array(column["values"], object))
            one_hot = graph.add("Equal", text, categories)
            features.append(graph.add("Cast", one_hot, to=_F32))
    return graph.add("Concat", *features, axis=1)


def _ldexp(graph: Graph, x: str, exponents: Array) -> str:
    """Return x * 2^exponent, for columns of huge or tiny numbers.

    It takes two steps, since the factor may overflow f64.
    """
    if exponents.any():
        first_half = exponents // 2
        second_half = exponents - first_half
        for half in (first_half, second_half):
            x = graph.add("Mul", x, graph.constant(np.ldexp(1.0, half)))
    return x


def write(graph: Graph, encoding: Encoding, scores: str) -> None:
    """Declare the outputs: `logits` and `probabilities`, or for regression `quantity`.

    `quantity` is f64 in the unit of the data: (batch,), or the shape of several targets.
    """
    classes = encoding["classes"]
    if classes:
        graph.output("logits", scores, np.float32, "batch", classes)
        probabilities = graph.add("Softmax", scores, axis=1)
        graph.output("probabilities", probabilities, np.float32, "batch", classes)
        return

    label = DataSpec.parse(encoding).output_label
    mean, std, exponent = label_scale(label)
    if "mask" in label:
        mean = np.where(label["mask"].values, np.nan, mean)
    shape = label_shape(label) if len(mean) > 1 else ()
    x = graph.add("Cast", scores, to=_F64)
    x = graph.add("Mul", x, graph.constant(std))
    x = graph.add("Add", x, graph.constant(mean))
    x = _ldexp(graph, x, exponent)
    if "outputs" in label:
        order = rearranged(np.arange(len(mean), dtype=float)[None], label, for_model=False)
        x = graph.add("Gather", x, graph.constant(order.astype(np.int64).ravel()), axis=1)
        shape = order.shape[1:]
    x = graph.add("Reshape", x, graph.constant([-1, *shape]))
    graph.output("quantity", x, np.float64, "batch", *shape)
