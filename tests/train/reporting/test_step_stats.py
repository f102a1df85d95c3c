"""The summary's numbers about steps need no memory for each step."""

import gc
import tracemalloc

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.strategies.strategy import StepReport
from hpcai.train.reporting import step_stats


def stats_of(seconds, grad_norm=1.0):
    stats = step_stats.StepStats()
    for step_s in seconds:
        stats.add(StepReport(1.0, 8, grad_norm, step_s, step_s / 2, np.zeros(1)))
    return stats


@pytest.mark.parametrize(
    "seconds, median, overall, recent",
    [
        ([], 0, 0, 0),
        ([4], 4, 2, 2),
        ([100, 1, 3], 3, 4, 4),
        ([100] + [3] * 50 + [1] * 50, 3, 4, 8),
    ],
)
def test_throughput_leaves_out_the_first_step(seconds, median, overall, recent):
    stats = stats_of(seconds)
    assert stats.medians() == (median, median / 2)
    assert (stats.samples_per_s(), stats.recent_samples_per_s()) == (overall, recent)
    assert (stats.steps, stats.samples, stats.skipped) == (len(seconds), 8 * len(seconds), 0)


def test_overflows_are_counted():
    assert stats_of([1, 1], grad_norm=np.inf).skipped == 2


def test_the_median_of_a_long_run_follows_neither_its_end_nor_a_period():
    steps = 16 * step_stats.MEDIAN_STEPS
    assert stats_of(range(1, steps)).medians()[0] == pytest.approx(steps / 2, rel=0.05)
    assert stats_of([9, 1, 1, 1] * (steps // 4)).medians()[0] == 1


def test_rank_0_does_not_grow_with_the_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(step_stats, "MEDIAN_STEPS", 50)
    monkeypatch.setattr("hpcai.monitor.steps.FLUSH_S", 0)
    traced = []

    def after_step(record):
        if record["step"] == 1:
            tracemalloc.start()
        if record["step"] in (300, 900):
            gc.collect()  # it also empties Python's lists of free tuples
            traced.append(tracemalloc.get_traced_memory()[0])

    x = np.random.default_rng(0).normal(size=(1000, 2))
    y = (x[:, 0] > 0).astype(int)
    options = {"hidden": "2", "batch": 1, "steps": 900, "run_dir": tmp_path}
    try:
        hpcai.fit("mlp", (x, y, x, y), threads.alone(), after_step=after_step, **options)
    finally:
        tracemalloc.stop()
    assert traced[1] - traced[0] < 600 * 50  # a report takes 450 bytes
