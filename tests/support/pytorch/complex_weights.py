"""What torch/test_complex_weights.py shares with other tests."""

import tempfile

import numpy as np
import pytest

import hpcai

torch = pytest.importorskip("torch")
pytest.importorskip("hpcai.torch")

X = np.random.default_rng(0).normal(size=(96, 24, 62)).astype(np.float32)

Y = np.roll(X, 3, axis=2)  # no real weights can shift a signal

LR = 0.05


class Fourier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.full((24, 24, 32), 0.01 + 0.02j))

    def forward(self, x):
        return torch.fft.irfft(torch.einsum("bim,iom->bom", torch.fft.rfft(x), self.weight))


def loss(model, rows=slice(None)):
    return (model(torch.tensor(X[rows])) - torch.tensor(Y[rows])).square().mean()


def by_hand(model, steps, rows, mean=lambda: None):
    optimizer = torch.optim.Adam(model.parameters(), LR)
    for _ in range(steps):
        optimizer.zero_grad()
        loss(model, rows).backward()
        mean()
        optimizer.step()
    return loss(model).item()


def by_fit(codec, steps, batch=96):
    with tempfile.TemporaryDirectory() as folder:
        settings = {"run_dir": hpcai.init().broadcast_object(folder), "batch": batch, "lr": LR}
        trained = hpcai.fit(
            Fourier(), (X, Y, X[:4], Y[:4]), steps=steps, compress=codec, **settings
        )
        model = Fourier()
        hpcai.torch.load(model, trained.parameters)
        hpcai.init().barrier()
    assert (model.weight.imag.detach().numpy() == trained.parameters["module.weight"][..., 1]).all()
    return np.mean((trained.predict(X) - Y) ** 2)


def by_reducer(codec, steps):
    model = Fourier()
    reducer = hpcai.GradientReducer(compress=codec)
    return by_hand(model, steps, reducer.comm.chunk(96), lambda: reducer.mean([model.weight.grad]))


def by_hook(codec, steps):
    model = torch.nn.parallel.DistributedDataParallel(Fourier())
    hook = hpcai.torch.hook(model, codec)
    result = by_hand(model, steps, hpcai.init().chunk(96))
    hook.load_state_dict(hook.state_dict())
    return result


TRAINERS = {"fit": by_fit, "reducer": by_reducer, "hook": by_hook}
