"""A graph's inputs and outputs: it takes raw samples, and returns predictions in the unit of the
data.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from hpcai.data.preprocessing import is_number, label_columns, scale_of
from hpcai.export.onnx.graph import Graph

Encoding = Mapping[str, Any]
"""A checkpoint's description of its data (see inference.model.Restored)."""


def read(graph: Graph, encoding: Encoding) -> str:
    """Declare the inputs of a sample, and return the samples as the model takes them, (batch,
    *shape) f32.

    A table has one input per column, (batch,): f64 or strings; a date has one per part, such as
    when:year. Other data have the single input `input`, (batch, *shape): uint8 if training read
    bytes, else f32.
    """
    if columns := encoding.get("columns"):
        return _columns(
            graph,
            columns,
            "impute" in encoding,
            [float(mark) for mark in encoding.get("missing", ()) if is_number(mark)],
        )
    scale = encoding["scale"]
    shift = encoding["shift"]
    x = graph.input("input", np.float32 if scale == 1 else np.uint8, "batch", *encoding["shape"])
    if "scales" in encoding:
        mean, deviation, _ = scale_of(encoding["scales"])
        x = graph.add("Sub", graph.add("Cast", x, to=_F64), graph.constant(mean))
        x = graph.add(
            "Cast",
            graph.add("Div", x, graph.constant(np.where(deviation > 0, deviation, np.inf))),
            to=_F32,
        )
    if scale != 1:
        x = graph.add("Mul", graph.add("Cast", x, to=_F32), graph.constant(np.float32(scale)))
    return graph.add("Add", x, graph.constant(np.float32(shift))) if shift else x


_F32, _F64 = 1, 11
"""ONNX's codes of these types."""


def _columns(
    graph: Graph, columns: Sequence[Mapping[str, Any]], imputes: bool, marks: Sequence[float]
) -> str:
    """Standardize numbers in f64, as training does, and one-hot encode strings; an unseen category
    becomes all zeros.

    imputes: whether NaN is replaced by the mean. marks: further numbers that are missing.
    """
    last = graph.constant(np.array([1]))
    numbers = [column for column in columns if column["kind"] == "number"]
    parts = list[str]()
    if numbers:
        inputs = [
            graph.add("Unsqueeze", graph.input(column["name"], np.float64, "batch"), last)
            for column in numbers
        ]
        x = graph.add("Concat", *inputs, axis=1)
        mean, deviation = (
            np.array([column[key] for column in numbers]) for key in ("mean", "deviation")
        )
        for mark in marks if imputes else ():
            marked = np.array([np.nan if "date" in column else mark for column in numbers])
            x = graph.add(
                "Where",
                graph.add("Equal", x, graph.constant(marked)),
                graph.constant(np.float64(np.nan)),
                x,
            )
        x = _shifted(graph, x, [-column.get("exponent", 0) for column in numbers])
        x = graph.add("Where", graph.add("IsNaN", x), graph.constant(mean), x) if imputes else x
        x = graph.add("Sub", x, graph.constant(mean))
        x = graph.add("Div", x, graph.constant(np.where(deviation > 0, deviation, np.inf)))
        parts.append(graph.add("Cast", x, to=_F32))
    for column in columns:
        if column["kind"] != "number":
            text = graph.add("Unsqueeze", graph.input(column["name"], object, "batch"), last)
            categories = graph.constant(np.array(column["values"], object))
            parts.append(graph.add("Cast", graph.add("Equal", text, categories), to=_F32))
    return graph.add("Concat", *parts, axis=1)


def _shifted(graph: Graph, x: str, exponents: Sequence[int]) -> str:
    """Return x * 2^exponent, for columns of huge or tiny numbers.

    It takes two steps, since the factor may overflow f64.
    """
    if any(exponents):
        for part in (np.array(exponents) // 2, -(-np.array(exponents) // 2)):
            x = graph.add("Mul", x, graph.constant(np.ldexp(1.0, part)))
    return x


def write(graph: Graph, encoding: Encoding, scores: str) -> None:
    """Declare the outputs: `logits` and `probabilities`; for regression `quantity`, (batch,) f64 in
    the unit of the data, or (batch, labels) for several targets.
    """
    classes = encoding["classes"]
    label = encoding.get("label") or {}
    if classes:
        graph.output("logits", scores, np.float32, "batch", classes)
        graph.output(
            "probabilities", graph.add("Softmax", scores, axis=1), np.float32, "batch", classes
        )
        return
    columns = label_columns(label) if label else []
    several = [len(columns)] * (len(columns) > 1)
    x = graph.add(
        "Cast",
        scores if several else graph.add("Squeeze", scores, graph.constant(np.array([1]))),
        to=_F64,
    )
    if columns:
        mean, deviation, exponent = scale_of(columns)
        x = _shifted(
            graph,
            graph.add("Add", graph.add("Mul", x, graph.constant(deviation)), graph.constant(mean)),
            exponent.tolist(),
        )
    graph.output("quantity", x, np.float64, "batch", *several)
