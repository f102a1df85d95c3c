"""The figures that --find-lr shows."""

import numpy as np
import pytest

from hpcai.train.rehearsal.lr_finder import MAX_LR, MIN_LR, SMOOTHING, STEPS, RangeTest


def test_smoothed_losses_are_weighted_means_from_the_first_step_on():
    finder = RangeTest()
    losses = np.random.default_rng(0).uniform(2, 3, STEPS).tolist()
    assert [finder.record(loss) for loss in losses] == [True] * (STEPS - 1) + [False]
    means = [
        np.average(losses[:n], weights=SMOOTHING ** np.arange(n)[::-1]) for n in range(1, STEPS + 1)
    ]
    assert [trial.smoothed for trial in finder.tried] == pytest.approx(means)
    assert [trial.lr for trial in finder.tried] == pytest.approx(
        np.geomspace(MIN_LR, MAX_LR, STEPS)
    )
    assert [trial.loss for trial in finder.tried] == losses
