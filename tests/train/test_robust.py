"""--robust in whole runs: ranks with wrong samples, the rule's state in checkpoints, and other
options.
"""

import numpy as np
import pytest

from bench.training import guard as bench
from hpcai.errors import NonFiniteError, UsageError
from hpcai.train import loop
from tests.support.train.guard import distance

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

RULES = ["clip", "centered", "median", "trimmed:1"]
STATEFUL = {"robust": "centered", "robust_momentum": 0.9}


def train(ranks=4, **options):
    return bench.train(ranks, **{"guard": False, "optimizer": "sgd", "lr": 0.3} | options)


def spoil(monkeypatch, ranks, factor):
    """Multiply the samples of these ranks."""
    load_batch = loop.load_batch

    def spoiled(dataset, replica, *more):
        x, target, samples = load_batch(dataset, replica, *more)
        return x * np.float32(factor if replica.mesh.dp.rank in ranks else 1), target, samples

    monkeypatch.setattr(loop, "load_batch", spoiled)


@pytest.mark.parametrize(
    "options", [{}, {"class_weights": "balanced"}, {"loss_reduction": "sum", "lr": 0.01}], ids=str
)
@pytest.mark.parametrize("rule", ["clip:1e9", "centered:1e9"])
def test_a_rule_that_clips_nothing_gives_the_mean(rule, options):
    assert (
        distance(train(3, robust=rule, **options).parameters, train(3, **options).parameters) < 1e-6
    )


@pytest.mark.parametrize("factor", [1e6, np.nan])
@pytest.mark.parametrize("rule", RULES)
def test_a_run_learns_despite_a_rank_with_wrong_samples(monkeypatch, rule, factor):
    spoil(monkeypatch, [1], factor)
    summary = train(robust=rule, robust_momentum=0.5, steps=40, batch=128).summary
    assert summary["test_loss"] < 2.5  # of log(16) = 2.77
    assert np.isfinite(summary["epoch_losses"]).all()


@pytest.mark.parametrize("options", [{"prune": 0.5}, {"quantize": "int4"}], ids=str)
def test_pruning_and_quantization_learn_despite_a_wrong_rank(monkeypatch, options):
    spoil(monkeypatch, [1], 1e6)
    summary = train(robust="median", steps=40, batch=128, **options).summary
    assert summary["test_loss"] < 2.5  # of log(16) = 2.77


@pytest.mark.parametrize("rule, ranks", [(None, [1]), ("median", [1, 2]), ("clip", [0, 1, 2, 3])])
def test_too_many_wrong_ranks_end_the_run(monkeypatch, rule, ranks):
    spoil(monkeypatch, ranks, np.nan)
    with pytest.raises(NonFiniteError):
        train(robust=rule)


@pytest.mark.parametrize(
    "options",
    [
        {"zero": 1},
        {"zero": 1, "redundancy": 1},
        {"micro_batches": 2},
        {"overlap": "always", "bucket_bytes": 64},
    ],
    ids=str,
)
@pytest.mark.parametrize("rule", ["centered", "median"])
def test_other_ways_to_compute_give_the_same_parameters(rule, options):
    usual = STATEFUL | {"robust": rule, "optimizer": "momentum", "dtype": "f64"}
    assert distance(train(**usual, **options).parameters, train(**usual).parameters) < 1e-12


@pytest.mark.parametrize("zero", [0, 1])
def test_a_resumed_run_has_the_same_bits(tmp_path, zero):
    train(**STATEFUL, zero=zero, steps=5, run_dir=str(tmp_path))
    resumed = train(**STATEFUL, zero=zero, resume="auto", run_dir=str(tmp_path))
    assert distance(resumed.parameters, train(**STATEFUL, zero=zero).parameters) == 0


@pytest.mark.parametrize(
    "before, ranks, after", [({}, 4, STATEFUL), (STATEFUL, 4, {}), (STATEFUL, 3, STATEFUL)]
)
def test_a_run_resumes_with_another_rule_or_other_ranks(tmp_path, before, ranks, after):
    first = train(**before, steps=20, run_dir=str(tmp_path)).summary
    second = train(ranks, **after, steps=60, resume="auto", run_dir=str(tmp_path)).summary
    assert second["test_loss"] < first["test_loss"]


@pytest.mark.parametrize(
    "ranks, options, message",
    [
        (2, {}, "median needs 3 or more"),
        (4, {"robust": "trimmed:2"}, "trimmed:2 needs 5 or more"),
        (3, {"robust": "medain"}, "is median meant"),
        (3, {"zero": 2}, "needs --zero 0 or 1"),
        (3, {"compress": "int8"}, "needs --compress none"),
        (3, {"strategy": "local:4"}, "needs --strategy sync"),
        (3, {"mesh": "pp=3"}, "needs --mesh pp=1"),
        (3, {"dtype": "bf16"}, "needs --dtype f32 or f64"),
        (3, {"balance": "auto"}, "needs --balance equal"),
        (
            3,
            {"private": "epsilon=8,delta=1e-5", "guard_every": None},
            "--private .* does not work with --robust",
        ),
        (3, {"robust_momentum": 1}, "robust_momentum"),
    ],
)
def test_other_combinations_are_refused_by_name(ranks, options, message):
    with pytest.raises(UsageError, match=message):
        train(ranks, **{"robust": "median"} | options)
