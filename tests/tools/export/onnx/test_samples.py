"""A graph scales numbers as training does, also those that training had not."""

import numpy as np
import pytest

from hpcai.data.encoding.preprocessing import fit_scale

pytest.importorskip("onnx")
from hpcai.tools.export.onnx import graph, samples


def test_a_column_that_was_constant_or_empty_in_training_counts_for_nothing():
    names = ("varied", "constant", "empty")
    scale = fit_scale(np.array([[1, 7, np.nan], [5, 7, np.nan]]))
    columns = [
        {"name": name, "kind": "number"} | scale.described(i) for i, name in enumerate(names)
    ]
    builder = graph.Graph(names)
    builder.output(
        "scaled",
        samples.read(builder, {"columns": columns, "impute": "mean"}),
        np.float32,
        "batch",
        3,
    )
    x = np.array([[9, 100, -4], [np.nan] * 3])
    (actual,) = graph.reference(builder.content({})).run(None, dict(zip(names, x.T, strict=True)))
    assert actual.tolist() == scale.apply(x).tolist() == [[3, 0, 0], [0, 0, 0]]
