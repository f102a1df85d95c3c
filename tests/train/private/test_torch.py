"""A PyTorch module's clipped sums equal those of Opacus and of one backward pass for each sample,
or the module is refused.
"""

import copy
import warnings

import numpy as np
import pytest

import hpcai
from hpcai.errors import UsageError
from hpcai.nn import per_sample
from tests.support.nn.per_sample import clipped
from tests.support.train.torch import (
    CONTEXT,
    Calls,
    clipped_sum,
    loss_of,
    nn,
    one_by_one,
    problem,
    trainable,
    wrapped,
)

torch = pytest.importorskip("torch")


pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


def lora():
    layers = {
        "base": nn.Linear(8, 3).requires_grad_(False),
        "down": nn.Linear(8, 2, bias=False),
        "up": nn.Linear(2, 3, bias=False),
    }
    return Calls(lambda m, x: m.base(x) + m.up(m.down(x)), **layers)


def convolutions():
    layers = (
        nn.Conv2d(2, 4, 3, stride=2),
        nn.GroupNorm(2, 4),
        nn.ReLU(),
        nn.Conv2d(4, 4, 2, groups=2),
        nn.Flatten(),
    )
    return nn.Sequential(*layers, nn.Linear(16, 3))


def tokens(tied=False, padding=None):
    net = nn.Sequential(
        nn.Embedding(3, 8, padding),
        nn.LayerNorm(8),
        nn.Linear(8, 8),
        nn.GELU(),
        nn.Linear(8, 3, bias=False),
    )
    if tied:
        net[-1].weight = net[0].weight
    return net


def transformer():
    block = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
    layers = {
        "embed": nn.Embedding(3, 8),
        "block": block,
        "head": nn.Linear(8, 3),
        "position": nn.Parameter(torch.randn(CONTEXT, 8)),
    }
    return Calls(lambda m, x: m.head(m.block(m.embed(x) + m.position)), **layers)


KNOWN_TO_OPACUS = {
    "mlp": (lambda: nn.Sequential(nn.Linear(8, 9), nn.Tanh(), nn.Linear(9, 3)), (8,)),
    "lora": (lora, (8,)),
    "convolutions": (convolutions, (2, 7, 7)),
    "tokens": (tokens, None),
    "tied": (lambda: tokens(tied=True), None),
}
OTHERS = {
    "padding": (lambda: tokens(padding=1), None),
    "transformer": (transformer, None),
    "used twice": (lambda: Calls(lambda m, x: m.a(m.a(x).relu_())[:, :3], a=nn.Linear(8, 8)), (8,)),
    "also used directly": (
        lambda: Calls(lambda m, x: m.a(x) + x.square() @ m.a.weight.T, a=nn.Linear(8, 3)),
        (8,),
    ),
    "unused": (lambda: Calls(lambda m, x: m.a(x), a=nn.Linear(8, 3), b=nn.Linear(2, 2)), (8,)),
    "mean of the batch": (lambda: Calls(lambda m, x: m.a(x + x.mean(0)), a=nn.Linear(8, 3)), (8,)),
    "weight norm": (lambda: nn.utils.parametrizations.weight_norm(nn.Linear(8, 3)), (8,)),
}


def by_opacus(net, x, target):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        wrapped = pytest.importorskip("opacus").GradSampleModule(copy.deepcopy(net))
        loss_of(wrapped, x, target).backward()
    return torch.cat([p.grad_sample.flatten(1) for p in trainable(wrapped)], 1).double().numpy()


@pytest.mark.parametrize("name", KNOWN_TO_OPACUS | OTHERS)
def test_the_clipped_sum_is_that_of_the_oracle(monkeypatch, name):
    monkeypatch.setattr("hpcai.torch.fit.per_sample.MAX_BYTES", 500)
    net, x, target = problem(*(KNOWN_TO_OPACUS | OTHERS)[name])
    rows = (by_opacus if name in KNOWN_TO_OPACUS else one_by_one)(net, x, target)
    model = wrapped(net, x)
    per_sample.require(model, x[:1], target[:1])
    limit = np.median(np.linalg.norm(rows, axis=1))
    assert np.linalg.norm(
        clipped_sum(model, x, target, limit) - clipped(rows, limit)
    ) < 1e-6 * np.linalg.norm(clipped(rows, limit))
    assert not clipped_sum(model, x[:0], target[:0], limit).any()


def test_linear_layers_and_embeddings_get_no_gradient_for_each_sample():
    net, x, target = problem(lambda: tokens(tied=True), None)
    clipped_sum(model := wrapped(net, x), x, target, 1.0)
    assert [use.name for use in per_sample.external(model).sum_into.__self__.uses] == [
        "0.weight",
        "2.weight",
        "0.weight",
    ]


def counting():
    net = Calls(lambda m, x: m.a(x) + m.calls.add_(1), a=nn.Linear(8, 3))
    net.register_buffer("calls", torch.zeros(()))
    return net


@pytest.mark.parametrize(
    "make, shape, keywords, message",
    [
        (
            lambda: nn.Sequential(nn.BatchNorm1d(8, track_running_stats=False), nn.Linear(8, 3)),
            (8,),
            {},
            r"0 \(BatchNorm1d\) mixes",
        ),
        (
            lambda: nn.Sequential(nn.Embedding(3, 3, max_norm=1.0)),
            None,
            {},
            r"0 \(Embedding\) .* max_norm",
        ),
        (
            lambda: Calls(lambda m, x: m.a(x) if x.sum() > 0 else -m.a(x), a=nn.Linear(8, 3)),
            (8,),
            {},
            r"the module \(Calls\) cannot",
        ),
        (counting, (8,), {}, "the buffer calls changes|cannot compute each sample"),
        (
            lambda: nn.Linear(8, 3),
            (8,),
            {"loss": nn.CrossEntropyLoss(torch.ones(3))},
            "weights of classes",
        ),
        (lambda: nn.Linear(8, 3), (8,), {"reduction": "batch"}, "reduction='batch'"),
    ],
)
def test_modules_that_cannot_be_private_are_refused_by_name(make, shape, keywords, message):
    net, x, target = problem(make, shape)
    with pytest.raises(UsageError, match=message):
        per_sample.require(wrapped(net, x, **keywords), x[:1], target[:1])


def test_fit_trains_a_module_privately(tmp_path, seeded):
    pytest.importorskip("dp_accounting")

    def net():
        frozen = nn.LayerNorm(64).requires_grad_(False)
        return nn.Sequential(nn.Flatten(), frozen, nn.Dropout(0.1), nn.Linear(64, 10)).double()

    options = {
        "private": "noise_multiplier=2,delta=1e-5",
        "steps": 30,
        "batch": 360,
        "lr": 0.05,
        "micro_batches": 2,
        "dtype": "f64",
    }
    run = hpcai.run_threads(
        1, lambda comm: hpcai.fit(net, "digits", comm, run_dir=tmp_path, **options)
    )[0]
    assert run.summary["test_accuracy"] > 0.8
    assert run.summary["privacy"]["steps"] == 30
