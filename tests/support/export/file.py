"""What tools/export/onnx/test_file.py shares with other tests."""

import numpy as np
import pytest

from hpcai.tools.export.cli import main

onnx = pytest.importorskip("onnx")
from hpcai.tools.export.onnx import graph, parity  # noqa: E402


def exported(path, folder, form="onnx"):
    """The file's content, written by the command and checked strictly."""
    output = folder / f"model-{form}.onnx"
    assert main([path, "--to", form, "--output", str(output)]) == 0
    model = onnx.load(output)
    onnx.checker.check_model(model, full_check=True)
    assert (model.ir_version, model.opset_import[0].version) == (10, 21)
    return output.read_bytes()


def runners(content):
    """What computes the file: ONNX's evaluator, and onnxruntime where it is installed."""
    evaluator = graph.reference(content)
    yield lambda feeds: dict(
        zip(evaluator.output_names, evaluator.run(None, dict(feeds)), strict=True)
    )
    if parity.find_spec("onnxruntime"):
        yield parity.runner(content)


def close(actual, expected):
    return actual.shape == expected.shape and np.abs(actual - expected).max(
        initial=0
    ) <= 1e-5 * np.abs(expected).max(initial=1)
