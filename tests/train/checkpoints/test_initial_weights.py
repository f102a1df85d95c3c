"""A run can begin with the parameters of another one, on any ranks."""

import numpy as np
import pytest

import hpcai
from hpcai.errors import CheckpointError
from tests.support.serve.trained import GPT, text, trained

STILL = {"lr": 1e-30, "optimizer": "sgd"}
"""Options with which a step changes nothing."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "ranks, options",
    [
        (1, {}),
        (2, {"zero": 3}),
        (2, {"mesh": "tp=2"}),
        (2, {"mesh": "pp=2", "dtype": "f64"}),
        (2, {"strategy": "diloco:2"}),
    ],
)
def test_parameters_are_taken_over(tmp_path, ranks, options):
    (tmp_path / "first").mkdir()
    path, first = trained(tmp_path / "first", "gpt", text(tmp_path), **GPT)
    chosen = (
        GPT | {"steps": 1, "run_dir": str(tmp_path / "second"), "weights": path} | STILL | options
    )
    run = hpcai.run_threads(ranks, lambda comm: hpcai.fit("gpt", text(tmp_path), comm, **chosen))[0]
    assert all(
        np.array_equal(run.parameters[name], array) for name, array in first.parameters.items()
    )


def test_a_resumed_run_ignores_weights(tmp_path):
    path, _ = trained(tmp_path, "softmax", "digits", steps=3)
    run = {"run_dir": str(tmp_path / "second"), "resume": "auto"}
    once = hpcai.fit("softmax", "digits", weights=path, steps=2, **run).parameters
    again = hpcai.fit(
        "softmax", "digits", weights=str(tmp_path / "absent"), steps=2, **run
    ).parameters
    assert all(np.array_equal(again[name], array) for name, array in once.items())


@pytest.mark.parametrize(
    "hidden, words",
    [
        ((9,), r"has linear1\.weight of shape \(64, 8\)"),
        ((8, 8), r"but the model of this run has linear2\.weight of shape \(8, 8\)"),
    ],
)
def test_another_model_is_refused(tmp_path, hidden, words):
    path, _ = trained(tmp_path, "mlp", "digits", hidden=(8,))
    with pytest.raises(CheckpointError, match=words):
        hpcai.fit(
            "mlp", "digits", hidden=hidden, weights=path, steps=1, run_dir=str(tmp_path / "second")
        )


@pytest.mark.parametrize("how", ["weights", "teacher"])
def test_bytes_keep_the_scale_that_the_first_run_learnt(tmp_path, how):
    x = np.random.default_rng(0).integers(0, 256, (200, 4)).astype(np.uint8)
    dark = x // 3
    label = np.arange(200) % 2
    for first, second in (x, dark), (dark, x):
        path = str(tmp_path / f"{first.max()}")
        scale = hpcai.fit("softmax", (first, label), steps=1, run_dir=path).data.scale
        run = hpcai.fit(
            "softmax", (second, label), steps=1, run_dir=str(tmp_path / "second"), **{how: path}
        )
        assert run.data.scale == scale == 2 / first.max()
