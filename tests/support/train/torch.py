"""What train/private/test_torch.py shares with other tests."""

from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.common import arena
from hpcai.nn import models, per_sample

torch = pytest.importorskip("torch")

nn = torch.nn

SAMPLES = 6

CONTEXT = 5


class Calls(nn.Module):
    """Layers by name, and a function of the module and its input."""

    def __init__(self, function, **layers):
        super().__init__()
        self.function = function
        for name, layer in layers.items():
            setattr(self, name, layer)

    def forward(self, x):
        return self.function(self, x)


def problem(make, shape):
    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    if shape is None:
        return make(), *rng.integers(0, 3, (2, SAMPLES, CONTEXT))
    return (
        make(),
        rng.normal(size=(SAMPLES, *shape)).astype(np.float32),
        rng.integers(0, 3, SAMPLES),
    )


def loss_of(net, x, target):
    return nn.functional.cross_entropy(
        net(torch.from_numpy(x)).flatten(0, -2), torch.from_numpy(target).flatten()
    )


def trainable(net):
    return [p for p in net.parameters() if p.requires_grad]


def one_by_one(net, x, target):
    losses = (loss_of(net, x[i : i + 1], target[i : i + 1]) for i in range(len(x)))
    rows = (
        torch.autograd.grad(loss, trainable(net), allow_unused=True, materialize_grads=True)
        for loss in losses
    )
    return np.array(
        [torch.cat([gradient.flatten() for gradient in row]).double().numpy() for row in rows]
    )


def wrapped(net, x, **keywords):
    from hpcai.torch.fit import modules

    return modules.model(net, **keywords)(
        SimpleNamespace(classes=3, context=CONTEXT * (x.dtype == np.int64))
    )


def clipped_sum(model, x, target, limit):
    flat = models.initialize(model, 0)
    total = np.full_like(flat, np.nan)
    per_sample.external(model).sum_into(
        *(models.per_layer(model, array)[0] for array in (total, flat)), x, target, limit, 1.0, 0
    )
    return np.concatenate([view.reshape(-1) for view in arena.views(total, model.layout).values()])
