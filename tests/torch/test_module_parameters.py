"""`hpcai.fit` gives a module the steps of PyTorch's own loop, wherever the program keeps its parameters."""

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads

torch = pytest.importorskip("torch")
import hpcai.torch  # noqa: E402

pytestmark = pytest.mark.usefixtures("clean_environment")

RANDOM = np.random.default_rng(0)
X = RANDOM.integers(-8, 8, size=(24, 4)) / 4  # exact in f32
Y = RANDOM.integers(3, size=24)
STEPS = 3
LR = 0.5


def linear():
    layer = torch.nn.Linear(4, 3)
    with torch.no_grad():
        layer.weight.copy_(torch.linspace(-1, 1, 12).reshape(3, 4))
        layer.bias.fill_(0.25)
    return layer


def with_penalty():
    net = linear()
    return net, lambda y, target: torch.nn.functional.cross_entropy(y, target) + 0.1 * net.weight.square().sum()


def with_masked_gradient():
    net = linear()
    net.weight.register_hook(lambda gradient: gradient.tril())
    return net, torch.nn.functional.cross_entropy


class Listed(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = linear()
        self.weights = [self.layer.weight]

    def forward(self, x):
        return self.layer(x) + (x @ self.weights[0].T).tanh()


def with_list():
    return Listed(), torch.nn.functional.cross_entropy


@pytest.mark.parametrize("build", [with_penalty, with_masked_gradient, with_list])
@pytest.mark.parametrize("ranks", [1, 3])
def test_steps_equal_those_of_pytorch(build, ranks, tmp_path):
    net, loss = build()
    optimizer = torch.optim.SGD(net.double().parameters(), lr=LR)
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss(net(torch.from_numpy(X)), torch.from_numpy(Y)).backward()
        optimizer.step()

    options = {
        "optimizer": "sgd",
        "momentum": 0.0,
        "lr": LR,
        "lr_schedule": "constant",
        "steps": STEPS,
        "batch": 24,
        "dtype": "f64",
    }

    def fit(comm):
        return hpcai.fit(hpcai.torch.model(*build()), (X, Y, X, Y), comm, run_dir=tmp_path, **options)

    trained = threads.run(ranks, fit)[0].parameters
    for name, parameter in net.named_parameters():
        np.testing.assert_allclose(trained[f"module.{name}"], parameter.detach().numpy(), rtol=1e-9)
