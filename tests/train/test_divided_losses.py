"""Losses whose mean is not over samples: training is the same on any number of ranks and
micro-batches, or refused.
"""

import numpy as np
import pytest

from hpcai import nn
from hpcai.errors import UsageError
from hpcai.nn.external_model import of_object
from tests.support.train.divided_losses import (
    CLASS_WEIGHTS,
    MASKED,
    check_same_on_any_ranks,
    trained,
)
from tests.train import mine

pytestmark = pytest.mark.usefixtures("clean_environment")


def program(reduction="mean", **more):
    """Softmax regression by hand, whose loss is the mean weighted by class; in numpy."""

    def loss_and_gradients(params, x, target):
        scores = x @ params["w"]
        shares = np.exp(scores - scores.max(1, keepdims=True))
        shares /= shares.sum(1, keepdims=True)
        weights = CLASS_WEIGHTS[target]
        losses = -np.log(shares[np.arange(len(x)), target]) * weights
        shares[np.arange(len(x)), target] -= 1
        total = 1 if reduction == "sum" else weights.sum()
        return losses.sum() / total, {"w": x.T @ (shares * weights[:, None]) / total}

    return nn.external({"w": np.zeros((5, 3))}, loss_and_gradients, reduction=reduction, **more)


def weight(target):
    return CLASS_WEIGHTS[target].sum()


@pytest.mark.slow
def test_programs_report_the_weight_of_their_targets(tmp_path):
    mean = check_same_on_any_ranks(tmp_path, program(weight=weight))
    total = check_same_on_any_ranks(tmp_path, program("sum", weight=weight))
    for key, value in mean.parameters.items():
        np.testing.assert_allclose(total.parameters[key], value, rtol=1e-9)
    assert np.isfinite(mean.parameters["external.w"]).all()


def test_a_batch_without_a_target_that_counts_changes_nothing(tmp_path):
    x, y = mine.points()
    run = trained(
        tmp_path,
        program(weight=weight),
        2,
        data=(x, np.where(np.arange(len(x)) < 2, y, MASKED)),
        batch=2,
    )
    assert np.isfinite(run.parameters["external.w"]).all()


def test_only_a_function_called_weight_is_taken_from_objects():
    instance = mine.Program()
    instance.weight = np.zeros(3)
    assert of_object("--model", instance).loss.weigh is None
    instance.weight = weight
    assert of_object("--model", instance).loss.weigh is weight


def averaged():
    """hpcai's own loss, but the mean in place of the sum."""
    inner = nn.softmax_cross_entropy()

    def evaluate(dy, y, target, scale):
        loss, correct = inner.evaluate(dy, y, target, scale / len(y))
        return loss / len(y), correct

    return lambda data: nn.softmax(data.shape, data.outputs, nn.Loss("averaged", evaluate))


@pytest.mark.parametrize(
    "model, words",
    [
        (program(), "give weight=, a function of the targets"),
        (program("sum", weight=lambda target: 1), None),
        (
            program(weight=lambda target: len(target)),
            "expected a loss that is a mean by the given weight",
        ),
        (averaged(), "expected a loss that returns the sum over samples"),
    ],
)
def test_other_means_are_refused_where_a_batch_is_divided(tmp_path, model, words):
    trained(tmp_path, model)  # one rank has the whole batch
    for ranks, more in ((2, {}), (1, {"micro_batches": 2})) if words else ():
        with pytest.raises(UsageError, match=words):
            trained(tmp_path, model, ranks, **more)


def test_a_loss_of_the_batch_as_a_whole_trains_if_it_says_so(tmp_path):
    trained(tmp_path, program(reduction="batch"), 2)
