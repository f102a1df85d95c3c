"""Losses whose mean is not over samples: training is the same on any number of ranks and micro-batches, or refused."""

import copy

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.comm import threads
from hpcai.errors import UsageError
from hpcai.nn.external import of_object
from tests.train import mine

pytestmark = pytest.mark.usefixtures("clean_environment")

CLASS_WEIGHTS = np.array([0.0, 1.0, 5.0])
MASKED = 0
DIVISIONS = [(2, {}), (3, {"micro_batches": 2}), (4, {"zero": 1, "clip_norm": 0.01})]


def trained(tmp_path, model, ranks=1, data=mine.points, **options):
    chosen = {"run_dir": tmp_path / "run", "steps": 8, "batch": 48, "lr": 0.05, "optimizer": "sgd", "dtype": "f64"} | options
    return threads.run(ranks, lambda comm: hpcai.fit(model, data, comm, **chosen))[0]


def check_same_on_any_ranks(tmp_path, model, divisions=DIVISIONS, **options):
    """Eight steps of 48 samples; the last batch of an epoch has fewer."""
    single = trained(tmp_path, model, **options)
    for ranks, more in divisions:
        alone = single if "clip_norm" not in more else trained(tmp_path, model, clip_norm=more["clip_norm"], **options)
        run = trained(tmp_path, model, ranks, **options, **more)
        for key, value in alone.parameters.items():
            np.testing.assert_allclose(run.parameters[key], value, rtol=1e-9, atol=1e-12)
        for key in ("loss", "test_loss"):
            assert [step[key] for step in run.history] == pytest.approx([step[key] for step in alone.history], rel=1e-9)
    return single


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


def test_programs_report_the_weight_of_their_targets(tmp_path):
    mean = check_same_on_any_ranks(tmp_path, program(weight=weight))
    total = check_same_on_any_ranks(tmp_path, program("sum", weight=weight))
    for key, value in mean.parameters.items():
        np.testing.assert_allclose(total.parameters[key], value, rtol=1e-9)
    assert np.isfinite(mean.parameters["external.w"]).all()


def test_a_batch_without_a_target_that_counts_changes_nothing(tmp_path):
    x, y = mine.points()
    run = trained(tmp_path, program(weight=weight), 2, data=(x, np.where(np.arange(len(x)) < 2, y, MASKED)), batch=2)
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
        (program(weight=lambda target: len(target)), "expected a loss that is a mean by the given weight"),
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


torch = pytest.importorskip("torch")
from torch.nn import functional  # noqa: E402

import hpcai.torch  # noqa: E402

torch.manual_seed(0)
torch.set_num_threads(1)
LINEAR = torch.nn.Linear(5, 3).double()


def module(loss=None, net=LINEAR, **more):
    """A copy for each rank: PyTorch changes a module while it calls it, and here ranks are threads."""
    return lambda data: hpcai.torch.model(copy.deepcopy(net), loss, **more)(data)


def test_modules_of_torch_with_masks_and_class_weights(tmp_path):
    weights = torch.tensor(CLASS_WEIGHTS)
    runs = [
        check_same_on_any_ranks(tmp_path, module(loss, **more), DIVISIONS[1:2]).parameters["module.weight"]
        for loss, more in [
            (torch.nn.CrossEntropyLoss(weights), {}),
            (
                torch.nn.CrossEntropyLoss(weights, reduction="sum"),
                {"weight": lambda target: weights[target].sum(), "reduction": "sum"},
            ),
            (lambda y, t: functional.cross_entropy(y, t, weights), {"weight": lambda target: weights[target].sum()}),
            (torch.nn.CrossEntropyLoss(ignore_index=MASKED), {}),
            (
                lambda y, t: functional.mse_loss(y[t != MASKED, 0], t[t != MASKED] * 1.0),
                {"weight": lambda t: (t != MASKED).sum()},
            ),
        ]
    ]
    np.testing.assert_allclose(runs[1], runs[0], rtol=1e-9)
    np.testing.assert_allclose(runs[2], runs[0], rtol=1e-9)


@pytest.mark.parametrize(
    "loss",
    [
        lambda y, t: functional.cross_entropy(y, t, torch.tensor(CLASS_WEIGHTS)),
        lambda y, t: functional.cross_entropy(y, t, ignore_index=MASKED),
        lambda y, t: functional.cross_entropy(y, t, reduction="sum"),
        lambda y, t: (y - y.mean(0)).square().mean(),
    ],
)
def test_other_means_of_torch_are_refused(tmp_path, loss):
    with pytest.raises(UsageError, match="depend on the number of ranks and micro-batches"):
        trained(tmp_path, module(loss), 2)


def test_modules_whose_outputs_are_random_or_of_the_batch_train(tmp_path):
    net = torch.nn.Sequential(LINEAR, torch.nn.BatchNorm1d(3, track_running_stats=False).double(), torch.nn.Dropout(0.5))
    trained(tmp_path, module(net=net), 2)


def test_the_loss_of_a_text_is_the_mean_over_tokens(tmp_path):
    (tmp_path / "text").write_text("the quick brown fox jumps over the lazy dog. " * 40)

    class Bytes(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding, self.output = torch.nn.Embedding(256, 4), torch.nn.Linear(4, 256)

        def forward(self, x):
            return self.output(self.embedding(x))

    net = module(net=Bytes())
    data, common = f"text:{tmp_path / 'text'}", {"context": 8, "batch": 12, "dtype": "f32", "lr": 1e-9}
    runs = [trained(tmp_path, net, ranks, data, **common).history[0] for ranks in (1, 3)]
    assert runs[0]["loss"] == pytest.approx(np.log(256), abs=0.5)
    assert runs[1]["loss"] == pytest.approx(runs[0]["loss"], rel=1e-5)
