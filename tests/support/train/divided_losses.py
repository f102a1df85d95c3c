"""What train/test_divided_losses.py shares with other tests."""

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from tests.train import mine

CLASS_WEIGHTS = np.array([0.0, 1.0, 5.0])

MASKED = 0

DIVISIONS = [(2, {}), (3, {"micro_batches": 2}), (4, {"zero": 1, "clip_norm": 0.01})]


def trained(tmp_path, model, ranks=1, data=mine.points, **options):
    chosen = {
        "run_dir": tmp_path / "run",
        "steps": 8,
        "batch": 48,
        "lr": 0.05,
        "optimizer": "sgd",
        "dtype": "f64",
    } | options
    return threads.run(ranks, lambda comm: hpcai.fit(model, data, comm, **chosen))[0]


def check_same_on_any_ranks(tmp_path, model, divisions=DIVISIONS, **options):
    """Eight steps of 48 samples; the last batch of an epoch has fewer."""
    single = trained(tmp_path, model, **options)
    for ranks, more in divisions:
        alone = (
            single
            if "clip_norm" not in more
            else trained(tmp_path, model, clip_norm=more["clip_norm"], **options)
        )
        run = trained(tmp_path, model, ranks, **options, **more)
        for key, value in alone.parameters.items():
            np.testing.assert_allclose(run.parameters[key], value, rtol=1e-9, atol=1e-12)
        for key in ("loss", "test_loss"):
            assert [step[key] for step in run.history] == pytest.approx(
                [step[key] for step in alone.history], rel=1e-9
            )
    return single
