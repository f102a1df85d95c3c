"""A model needs only its function and its row in the table."""

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.checkpoint import weights
from hpcai.comm import threads
from hpcai.common.choices import Choice
from hpcai.nn import table
from hpcai.tools.export.cli import main, state_dict
from hpcai.tools.shrink.shrinking import smaller


def wide_kernel(inputs, outputs, loss, split, seed, channels, image_channels, hidden_width):
    """Return a model with other layer names, kernel, padding and pooling than the built-in cnn."""
    (count,), width = channels, hidden_width
    features = (
        nn.reshape("picture", (8, 8, 1)),
        nn.conv2d("filters", 1, count, 5, 1),
        nn.gelu(),
        nn.max_pool(size=3),
    )
    head = (
        nn.flatten((2, 2, count)),
        nn.linear("dense", 4 * count, width),
        nn.relu(),
        nn.linear("scores", width, outputs),
    )
    return nn.sequential("wide", *features, *head, loss=loss)


@pytest.mark.slow
def test_export_and_shrink_work_for_any_row(tmp_path, monkeypatch):
    pytest.importorskip("onnx")
    # --model has read its names already, so the new model takes an existing name
    row = table.MODELS["cnn"]
    monkeypatch.setitem(
        table.MODELS,
        "cnn",
        Choice("a test", wide_kernel, row.options, sizes=("channels", "hidden_width")),
    )
    rng = np.random.default_rng(0)
    comm = threads.alone()
    data = rng.normal(size=(64, 64)).astype(np.float32), rng.integers(0, 3, 64)
    hpcai.fit(
        "cnn",
        data,
        comm,
        channels=(4,),
        hidden_width=6,
        steps=2,
        batch=8,
        run_dir=str(tmp_path / "run"),
    )
    small = smaller(str(tmp_path / "run"), tmp_path / "small", {"structured": 0.5}, comm=comm).path
    converted = state_dict(weights.read(small))
    assert (converted["filters.weight"].shape, converted["dense.weight"].shape) == (
        (2, 1, 5, 5),
        (3, 8),
    )
    # compares its outputs with hpcai's
    assert main([small, "--to", "onnx", "--output", str(tmp_path / "small.onnx")]) == 0
