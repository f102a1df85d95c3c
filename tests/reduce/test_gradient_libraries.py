"""GradientReducer on the gradients of PyTorch and JAX, against each library's gradient of the whole
batch.
"""

import copy
import dataclasses

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.errors import UsageError
from hpcai.reduce.gradients import GradientReducer

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).standard_normal((7, 4), np.float32)
SHARES = [slice(0, 4), slice(4, 6), slice(6, 7)]


@pytest.mark.parametrize(
    ("dtype", "tolerance"), [("float32", 1e-6), ("float64", 1e-14), ("bfloat16", 3e-2)]
)
def test_pytorch(dtype, tolerance):
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    whole = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 2)).to(
        getattr(torch, dtype)
    )
    whole[0].bias.requires_grad_(False)
    x = torch.from_numpy(X).to(getattr(torch, dtype))
    models = [copy.deepcopy(whole) for _ in SHARES]
    whole(x).square().mean().backward()

    def program(comm):
        model = models[comm.rank]
        rows = x[SHARES[comm.rank]]
        reducer = GradientReducer(comm)
        for _ in range(2):
            model.zero_grad()
            model(rows).square().mean().backward()
            reducer.mean((p.grad for p in model.parameters()), weight=len(rows))

    threads.run(3, program)
    for model in models:
        for got, expected in zip(model.parameters(), whole.parameters(), strict=True):
            torch.testing.assert_close(got.grad, expected.grad, atol=tolerance, rtol=tolerance)


@pytest.mark.parametrize("compress", [None, "fp8"])
def test_under_a_grad_scaler_all_ranks_skip_the_step_that_overflows_on_one(compress):
    torch = pytest.importorskip("torch")

    def program(comm):
        weight = torch.nn.Parameter(torch.zeros(8192))
        optimizer = torch.optim.SGD([weight], lr=1)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024)
        reducer = GradientReducer(comm, compress=compress)
        weights = []
        for step in range(3):
            optimizer.zero_grad()
            slope = np.inf if (step, comm.rank) == (1, 2) else comm.rank
            scaler.scale((weight * slope).sum()).backward()
            reducer.mean([weight.grad])
            scaler.step(optimizer)
            scaler.update()
            weights.append(weight.mean().item())
        return weights, scaler.get_scale()

    for weights, scale in threads.run(3, program):
        assert weights == pytest.approx([-1, -1, -2], rel=1e-3)
        assert scale == 512


def test_hooks_start_a_shared_layer_once_under_checkpointing_that_is_not_reentrant():
    torch = pytest.importorskip("torch")
    from torch.utils.checkpoint import checkpoint

    whole = torch.nn.Linear(4, 4)
    layers = [copy.deepcopy(whole) for _ in range(2)]
    x = torch.from_numpy(X[:6])
    whole(whole(x)).square().mean().backward()

    def program(comm):
        layer = layers[comm.rank]
        reducer = GradientReducer(comm)
        for parameter in layer.parameters():
            parameter.register_post_accumulate_grad_hook(lambda p: reducer.start(p.grad))
        y = x[comm.rank :: 2]
        for _ in range(2):
            y = checkpoint(layer, y, use_reentrant=False)
        y.square().mean().backward()
        reducer.wait()

    threads.run(2, program)
    for layer in layers:
        torch.testing.assert_close(layer.weight.grad, whole.weight.grad)


def test_tensors_that_cannot_take_a_mean():
    torch = pytest.importorskip("torch")

    def program(comm):
        wrong = {
            r"\.grad": torch.nn.Parameter(torch.ones(3)),
            "to_dense": torch.ones(3).to_sparse(),
            "broadcast": torch.ones(1).expand(3),
        }
        for advice, tensor in wrong.items():
            with torch.no_grad(), pytest.raises(UsageError, match=advice):
                GradientReducer(comm).mean([torch.ones(3), tensor])

    threads.run(2, program)


def test_jax():
    jax = pytest.importorskip("jax")
    jnp = jax.numpy

    @jax.tree_util.register_dataclass
    @dataclasses.dataclass
    class Layer:
        w: object
        b: object

    def loss(params, x):
        return jnp.mean(jnp.tanh(x @ params["layer"].w + params["layer"].b) * params["scale"][0])

    params = {
        "layer": Layer(jnp.ones((4, 3)) / 4, jnp.zeros(3)),
        "scale": (jnp.array(2, jnp.bfloat16), None),
    }
    expected = jax.grad(loss)(params, X)
    parts = [jax.grad(loss)(params, X[share]) for share in SHARES]
    before = jax.tree.map(np.array, parts)

    def program(comm):
        reducer = GradientReducer(comm)
        mean = reducer.mean(parts[comm.rank], weight=len(X[SHARES[comm.rank]]))
        reducer.mean(jax.tree.map(jnp.zeros_like, mean))  # must not change the earlier result
        assert jax.tree.structure(reducer.owed()) == jax.tree.structure(params)
        with pytest.raises(UsageError, match="outside of jax.jit"):
            jax.jit(reducer.mean)(mean)
        committed = jax.device_put(jnp.full(2, comm.rank + 1.0), jax.devices()[0])
        for twice in GradientReducer(comm).mean([committed, committed]):
            assert (twice.tolist(), twice.committed) == ([2, 2], True)
        return mean

    for mean in threads.run(3, program):
        assert jax.tree.structure(mean) == jax.tree.structure(expected)
        for got, wanted in zip(jax.tree.leaves(mean), jax.tree.leaves(expected), strict=True):
            assert isinstance(got, jax.Array)
            assert (got.dtype, got.committed) == (wanted.dtype, False)
            np.testing.assert_allclose(
                np.float32(got), np.float32(wanted), atol=1e-2 if got.itemsize == 2 else 1e-6
            )
    assert jax.tree.all(jax.tree.map(np.array_equal, parts, before))


@pytest.mark.promise
def test_error_feedback_delivers_the_rounding_errors_of_jax_arrays():
    jnp = pytest.importorskip("jax").numpy
    gradients = np.random.default_rng(0).standard_normal((2, 8192), np.float32)
    exact = gradients.mean(0)

    def program(comm):
        reducer = GradientReducer(comm, compress="fp8")
        return [reducer.mean({"w": jnp.array(gradients[comm.rank])})["w"] for _ in range(20)]

    def error(mean):
        return np.linalg.norm(mean - exact) / np.linalg.norm(exact)

    for means in threads.run(2, program):
        assert 0.01 < error(np.array(means[0])) < 0.05
        # Without residuals every step would repeat the first one's error.
        assert error(np.mean(means, axis=0)) < error(np.array(means[0])) / 10
