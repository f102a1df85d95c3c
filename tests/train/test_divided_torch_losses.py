"""PyTorch's losses whose mean is not over samples: the same on any number of ranks and
micro-batches, or refused.
"""

import copy

import numpy as np
import pytest

from hpcai.errors import UsageError
from tests.support.train.divided_losses import (
    CLASS_WEIGHTS,
    DIVISIONS,
    MASKED,
    check_same_on_any_ranks,
    trained,
)

torch = pytest.importorskip("torch")
from torch.nn import functional  # noqa: E402

import hpcai.torch  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

torch.manual_seed(0)
torch.set_num_threads(1)
LINEAR = torch.nn.Linear(5, 3).double()


def module(loss=None, net=LINEAR, **more):
    """A copy for each rank: PyTorch changes a module while it calls it, and here ranks are threads."""
    return lambda data: hpcai.torch.model(copy.deepcopy(net), loss, **more)(data)


def test_modules_of_torch_with_masks_and_class_weights(tmp_path):
    weights = torch.tensor(CLASS_WEIGHTS)
    runs = [
        check_same_on_any_ranks(tmp_path, module(loss, **more), DIVISIONS[1:2]).parameters[
            "module.weight"
        ]
        for loss, more in [
            (torch.nn.CrossEntropyLoss(weights), {}),
            (
                torch.nn.CrossEntropyLoss(weights, reduction="sum"),
                {"weight": lambda target: weights[target].sum(), "reduction": "sum"},
            ),
            (
                lambda y, t: functional.cross_entropy(y, t, weights),
                {"weight": lambda target: weights[target].sum()},
            ),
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
    net = torch.nn.Sequential(
        LINEAR, torch.nn.BatchNorm1d(3, track_running_stats=False).double(), torch.nn.Dropout(0.5)
    )
    trained(tmp_path, module(net=net), 2)


def test_the_loss_of_a_text_is_the_mean_over_tokens(tmp_path):
    (tmp_path / "text").write_text("the quick brown fox jumps over the lazy dog. " * 40)

    class Bytes(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding = torch.nn.Embedding(256, 4)
            self.output = torch.nn.Linear(4, 256)

        def forward(self, x):
            return self.output(self.embedding(x))

    net = module(net=Bytes())
    data = f"text:{tmp_path / 'text'}"
    common = {"context": 8, "batch": 12, "dtype": "f32", "lr": 1e-9}
    runs = [trained(tmp_path, net, ranks, data, **common).history[0] for ranks in (1, 3)]
    assert runs[0]["loss"] == pytest.approx(np.log(256), abs=0.5)
    assert runs[1]["loss"] == pytest.approx(runs[0]["loss"], rel=1e-5)
