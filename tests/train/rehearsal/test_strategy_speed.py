"""Predictions of a step for each strategy follow from what was measured, and so does the advice."""

import pytest

from hpcai.reduce.advice import Prediction
from hpcai.train.rehearsal import strategy_speed
from hpcai.train.rehearsal.strategy_speed import StepTimes


def of(computing, sum_s=0.0, compressed_s=1.0, agreed=0.0, mixed=0.0, told=0.0):
    reduced = [Prediction("none", 0.0, sum_s, 0.0), Prediction("int8", 0.0, compressed_s, 0.0)]
    return strategy_speed.predicted(StepTimes(computing, reduced, agreed, mixed, told))


def test_all_wait_for_the_slowest_rank_and_exchanges_are_shared_by_the_steps_of_a_round():
    steps = of([2.0, 2.0, 2.0], sum_s=8.0, compressed_s=3.0, agreed=16.0, mixed=4.0)
    assert steps == {"sync": 10, "sync --compress int8": 5, "local:8": 4, "diloco:32": 2.5, "gossip:exp": 6}


def test_steps_that_all_make_together_have_a_sum_of_losses_too():
    steps = of([2.0, 2.0], sum_s=8.0, compressed_s=3.0, agreed=16.0, mixed=4.0, told=1.0)
    assert steps == {"sync": 11, "sync --compress int8": 6, "local:8": 4, "diloco:32": 2.5, "gossip:exp": 6}


def test_shares_by_speed_take_the_time_of_the_mean_speed():
    assert of([1.0, 3.0], sum_s=0.5)["sync --balance auto"] == pytest.approx(1.5 + 0.5)


@pytest.mark.parametrize(
    "steps, words",
    [
        (of([1.0, 1.0], sum_s=0.1, agreed=0.1), "--strategy sync; local steps would be 1.10x"),
        (of([1.0, 1.0], sum_s=9.0, compressed_s=0.2, agreed=9.0), "--strategy sync --compress int8; local steps"),
        (of([1.0, 1.0], sum_s=9.0, compressed_s=4.0, agreed=8.0), "--strategy diloco:32: 4.0x as fast as sync --compress int8"),
        (of([1.0, 4.0]), "--strategy sync --balance auto; "),
    ],
)
def test_local_steps_are_advised_only_where_they_are_much_faster(steps, words):
    assert words in strategy_speed._advice(steps)
