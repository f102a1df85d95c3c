"""A resume names the values that no checkpoint holds, if they differ."""

from functools import partial

import numpy as np
import pytest

import hpcai
from hpcai.errors import CheckpointError

X = np.random.default_rng(0).normal(size=(40, 4)).astype(np.float32)


def matrix_of(seed):
    return np.random.default_rng(seed).normal(size=(4, 4)).astype(np.float32)


def closure(seed):
    matrix = matrix_of(seed)

    def features(x):
        return x @ matrix

    def loss_and_gradients(p, x, target):
        error = features(x) @ p["w"] - target.reshape(-1, 1)
        return np.mean(error**2), {"w": 2 * features(x).T @ error / len(x)}

    return hpcai.nn.external({"w": np.random.default_rng().random((4, 1))}, loss_and_gradients)


def jitted(seed):
    jax = pytest.importorskip("jax")
    matrix = jax.numpy.asarray(matrix_of(seed))

    def loss(p, x, target):
        return ((x @ matrix @ p["w"] - target.reshape(-1, 1)) ** 2).mean()

    return hpcai.nn.external({"w": np.zeros((4, 1))}, jax.jit(jax.value_and_grad(loss)))


def module(seed):
    torch = pytest.importorskip("torch")
    net = torch.nn.Linear(4, 1)
    net.matrix = torch.from_numpy(matrix_of(seed))
    net.register_buffer("table", net.matrix + 1, persistent=False)
    net.sparse = torch.eye(2).to_sparse()
    net.meta = torch.empty(2, device="meta")
    net.objects = np.array([None, "a"])
    net.empty = torch.empty(0, 3)
    return net


def pytree(seed):
    equinox = pytest.importorskip("equinox")

    class Scaled(equinox.Module):
        w: np.ndarray
        scale: int = equinox.field(static=True)

    return Scaled(np.ones(2), seed)


def fit(model, folder, steps, comm):
    hpcai.fit(model, (X, X[:, :1]), comm, steps=steps, batch=8, run_dir=folder, resume="auto")


def loop(model, folder, steps, comm):
    with hpcai.Run(folder, comm=comm) as run:
        model = run.track(model=model)
        for _ in run.steps(steps):
            pass


@pytest.mark.parametrize(
    ("train", "build", "names"),
    [
        (fit, closure, "features.matrix"),
        pytest.param(fit, jitted, "loss.matrix", marks=pytest.mark.slow),
        pytest.param(fit, module, "module.matrix", marks=pytest.mark.slow),
        pytest.param(loop, module, "model.matrix, model.table", marks=pytest.mark.slow),
        pytest.param(loop, pytree, "model.scale", marks=pytest.mark.slow),
    ],
)
def test_only_changed_values_are_named(train, build, names, tmp_path, capfd):
    def start(seed, steps):
        models = [build(seed), build(seed)]
        hpcai.run_threads(2, lambda comm: train(models[comm.rank], str(tmp_path), steps, comm))
        return capfd.readouterr().err

    first = build(0)
    hpcai.run_threads(1, lambda comm: train(first, str(tmp_path), 1, comm))
    assert "values now differ" not in start(seed=0, steps=2)
    if train is fit:
        with pytest.raises(CheckpointError, match=f"trained with other values of {names}, which"):
            start(seed=1, steps=3)
        return
    assert start(seed=1, steps=3).count(f"holds {names}, and the values now differ") == 1


def test_fit_resumes_with_another_cache_and_a_rounded_constant(tmp_path):
    def model(rounding):
        matrix = matrix_of(0) * (1 + rounding)
        scratch = np.random.default_rng().random((4, 1))

        def loss_and_gradients(p, x, target):
            scratch[...] = matrix @ p["w"]
            error = x @ scratch - target.reshape(-1, 1)
            return np.mean(error**2), {"w": 2 * (x @ matrix).T @ error / len(x)}

        return hpcai.nn.external({"w": np.ones((4, 1))}, loss_and_gradients)

    for steps, rounding in ((1, 0), (2, 1e-6)):
        hpcai.run_threads(1, partial(fit, model(rounding), str(tmp_path), steps))
    assert hpcai.load(tmp_path).step == 2
