"""The predicted step time of each strategy, and the advice, follow from the measurements."""

import pytest

from hpcai.comm import threads
from hpcai.data import sources
from hpcai.errors import UsageError
from hpcai.reduce.advice import Prediction
from hpcai.train.options import parser
from hpcai.train.rehearsal import strategy_speed
from hpcai.train.rehearsal.strategy_speed import StepTimes
from tests.support.train import planned


def of(computing, sum_s=0.0, compressed_s=1.0, averaging_s=0.0, gossip_s=0.0, votes=0.0):
    reduced = [Prediction("none", 0.0, sum_s, 0.0), Prediction("int8", 0.0, compressed_s, 0.0)]
    return strategy_speed.predicted(StepTimes(computing, reduced, averaging_s, gossip_s, votes))


def test_the_slowest_rank_sets_the_time_and_a_round_amortises_its_exchange():
    steps = of([2.0, 2.0, 2.0], sum_s=8.0, compressed_s=3.0, averaging_s=16.0, gossip_s=4.0)
    assert steps == {
        "sync": 10,
        "sync --compress int8": 5,
        "local:8": 4,
        "diloco:32": 2.5,
        "gossip:exp": 6,
    }


def test_synchronous_steps_include_the_all_reduce_of_losses():
    steps = of([2.0, 2.0], sum_s=8.0, compressed_s=3.0, averaging_s=16.0, gossip_s=4.0, votes=1.0)
    assert steps == {
        "sync": 11,
        "sync --compress int8": 6,
        "local:8": 4,
        "diloco:32": 2.5,
        "gossip:exp": 6,
    }


def test_balanced_batches_take_the_time_of_the_mean_speed():
    assert of([1.0, 3.0], sum_s=0.5)["sync --balance auto"] == pytest.approx(1.5 + 0.5)


@pytest.mark.parametrize(
    "steps, words",
    [
        (of([1.0, 1.0], sum_s=0.1, averaging_s=0.1), "--strategy sync; local steps would be 1.10x"),
        (
            of([1.0, 1.0], sum_s=9.0, compressed_s=0.2, averaging_s=9.0),
            "--strategy sync --compress int8; local steps",
        ),
        (
            of([1.0, 1.0], sum_s=9.0, compressed_s=4.0, averaging_s=8.0),
            "--strategy diloco:32: 4.0x as fast as sync --compress int8",
        ),
        (of([1.0, 4.0]), "--strategy sync --balance auto; "),
    ],
)
def test_local_steps_are_advised_only_where_they_are_much_faster(steps, words):
    assert words in strategy_speed._advice(steps)


def test_predictions_are_only_for_f32_and_data_parallelism():
    for flags, words in (
        ("--dtype f64", "leave --dtype f64 out"),
        ("--zero 1", "leave --mesh and --zero out"),
    ):
        chosen = parser.parse(flags.split())
        with pytest.raises(UsageError, match=words):
            threads.run(
                1,
                lambda comm, chosen=chosen: strategy_speed.table(
                    planned.plan_of(chosen, sources.digits()), None, comm
                ),
            )
