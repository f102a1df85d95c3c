"""hpcai.fit trains modules of PyTorch as PyTorch itself does on one process with the whole batch."""

import copy

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.mpi

import hpcai.torch  # noqa: E402
from hpcai.errors import UsageError  # noqa: E402
from hpcai.torch.fit import modules  # noqa: E402

STEPS = 4
LR = 0.2


@pytest.fixture
def folder(comm, tmp_path):
    torch.set_num_threads(1)
    return comm.on_root(lambda: str(tmp_path / "run"))


def network(outputs):
    torch.manual_seed(0)
    return torch.nn.Sequential(
        torch.nn.Linear(3, 16), torch.nn.Dropout(0.0), torch.nn.Tanh(), torch.nn.Linear(16, outputs)
    )


def by_torch(net, loss, x, y):
    """All samples in each step, so that their order does not matter."""
    optimizer = torch.optim.SGD(net.parameters(), LR)
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss(net(x), y).backward()
        optimizer.step()
    return net


def check_alike(ours, theirs):
    for parameter, other in zip(ours.parameters(), theirs.parameters(), strict=True):
        torch.testing.assert_close(parameter, other, atol=2e-5, rtol=1e-4)


X = np.random.default_rng(1).normal(size=(64, 3)).astype(np.float32)
DATA = {"classes": np.argmax(X, 1), "quantities": (X.sum(1) - X.sum(1).mean()) / X.sum(1).std()}
"""hpcai gives models quantities with mean 0 and variance 1, as these have."""


@pytest.mark.parametrize("case", DATA)
def test_a_module_as_it_is(comm, folder, case):
    """With the loss that fits the data."""
    y = DATA[case]
    cut = case == "classes"
    net = network(3 if cut else 1)
    before = copy.deepcopy(net)
    more = {"zero": 1} if cut else {}
    trained = hpcai.fit(
        net,
        (X, y, X, y),
        comm,
        steps=STEPS,
        batch=64,
        lr=LR,
        optimizer="sgd",
        run_dir=folder,
        **more,
    )
    check_alike(net, before)  # it is hpcai that holds what is trained
    target = torch.tensor(y) if cut else torch.tensor(y).float()[:, None]
    expected = by_torch(
        before,
        torch.nn.functional.cross_entropy if cut else torch.nn.functional.mse_loss,
        torch.tensor(X),
        target,
    )
    hpcai.torch.load(net, trained.parameters)
    check_alike(net, expected)
    with torch.no_grad():
        np.testing.assert_allclose(trained.scores(X), net(torch.tensor(X)).numpy(), atol=1e-5)
    assert trained.history[-1]["test_loss"] < trained.history[0]["loss"]


def test_a_loss_and_frozen_parameters(comm, folder):
    net = network(3)
    net[0].weight.requires_grad_(False)
    y = DATA["classes"]
    weights = torch.tensor([1.0, 2.0, 0.5])

    def loss(scores, target):
        return torch.nn.functional.cross_entropy(scores, target, weights, reduction="sum") / len(
            target
        )

    expected = by_torch(copy.deepcopy(net), loss, torch.tensor(X), torch.tensor(y))
    options = {"steps": STEPS, "batch": 64, "lr": LR, "optimizer": "sgd", "run_dir": folder}
    trained = hpcai.fit(hpcai.torch.model(net, loss), (X, y, X, y), comm, **options)
    hpcai.torch.load(net, trained.parameters)
    check_alike(net, expected)
    assert "module.0.weight" not in trained.parameters


class Bytes(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Embedding(256, 16)
        self.output = torch.nn.Linear(16, 256)

    def forward(self, x):
        return self.output(self.embedding(x))


def test_text(comm, folder):
    text = comm.on_root(lambda: written(folder))
    options = {"steps": 30, "batch": 16, "context": 16, "lr": 0.05, "run_dir": folder}
    trained = hpcai.fit(Bytes(), f"text:{text}", comm, **options)
    assert trained.history[-1]["test_loss"] < 3


def written(folder):
    path = f"{folder}.txt"
    with open(path, "w") as file:
        file.write("the quick brown fox jumps over the lazy dog. " * 200)
    return path


def test_invalid_arguments_are_refused(comm, folder):
    net = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4))
    with pytest.raises(UsageError, match=r"1 \(BatchNorm1d\) also keeps running statistics"):
        hpcai.fit(net, (X, DATA["classes"]), comm, steps=1, run_dir=folder)
    for few in (network(1), torch.nn.Sequential(network(1), torch.nn.Flatten(0))):
        with pytest.raises(UsageError, match="for 3 classes; end it with an output for each class"):
            hpcai.fit(few, (X, DATA["classes"]), comm, steps=1, run_dir=folder)
    with pytest.raises(UsageError, match="of another module"):
        hpcai.torch.load(network(3), {"module.0.weight": np.zeros((2, 2))})


def test_dropout_is_for_training_alone(comm, folder):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(3, 16), torch.nn.Dropout(0.5), torch.nn.Linear(16, 3))
    trained = hpcai.fit(net, (X, DATA["classes"]), comm, steps=3, run_dir=folder)
    hpcai.torch.load(net, trained.parameters)
    with torch.no_grad():
        expected = net.eval()(torch.tensor(X, dtype=torch.float32))
    np.testing.assert_allclose(trained.scores(X), expected, atol=1e-5)


def test_a_mean_over_probabilities_is_weighed_by_its_samples():
    """Class weights do not change the divisor then, unlike that of class indices."""
    logits = torch.linspace(-1, 1, 30).reshape(2, 3, 5)
    target = logits.flip(0).softmax(1)
    weights = torch.tensor([1.0, 2.0, 0.5])
    mean, total = (torch.nn.CrossEntropyLoss(weights, reduction=name) for name in ("mean", "sum"))
    assert modules._weight(mean, target) == pytest.approx(
        float(total(logits, target) / mean(logits, target))
    )


def test_a_network_that_returns_no_tensor_is_refused():
    _, initial, _, bind, *_ = modules.on_flat_arrays(torch.nn.RNN(3, 2))
    forward, _ = bind(initial, None)
    with pytest.raises(TypeError, match="the module returns tuple, not a tensor"):
        forward(X)
