"""Twenty steps of each optimizer equal ten lines of textbook numpy."""

import numpy as np
import pytest

from hpcai.common import arena
from hpcai.optim import optimizers
from tests.support import device

LAYOUT = arena.layout({"a": (5, 3), "b": (4,)})


def run(optimizer, dtype, scale=1.0):
    rng = np.random.default_rng(0)
    params = np.zeros(LAYOUT.size, dtype)
    for view in arena.views(params, LAYOUT).values():
        view[...] = rng.normal(size=view.shape)
    state = optimizer.init(params)
    gradients = []
    start = params.copy()
    for step in range(20):
        grads = np.zeros_like(params)
        for view in arena.views(grads, LAYOUT).values():
            view[...] = rng.normal(size=view.shape)
        gradients.append(grads.astype(np.float64) * scale)
        optimizer.update(params, grads, state, step, 0.01 * (step + 1), scale)
    return start.astype(np.float64), gradients, params


def textbook_sgd(p, gs, wd):
    for t, g in enumerate(gs, 1):
        p = p - 0.01 * t * (g + wd * p)
    return p


def textbook_momentum(p, gs, mu, nesterov):
    m = 0
    for t, g in enumerate(gs, 1):
        m = mu * m + g
        p = p - 0.01 * t * ((g + mu * m) if nesterov else m)
    return p


def textbook_adam(p, gs, wd, decoupled):
    m = v = 0
    for t, g in enumerate(gs, 1):
        g = g if decoupled else g + wd * p
        m = 0.9 * m + 0.1 * g
        v = 0.999 * v + 0.001 * g * g
        step = (m / (1 - 0.9**t)) / (np.sqrt(v / (1 - 0.999**t)) + 1e-8)
        p = p - 0.01 * t * (step + (wd * p if decoupled else 0))
    return p


def textbook_lamb(p, gs, wd):
    p, m, v = p.copy(), np.zeros_like(p), np.zeros_like(p)
    for t, g in enumerate(gs, 1):
        m = 0.9 * m + 0.1 * g
        v = 0.999 * v + 0.001 * g * g
        u = (m / (1 - 0.9**t)) / (np.sqrt(v / (1 - 0.999**t)) + 1e-6) + wd * p
        for s in LAYOUT.slots:
            at = slice(s.start, s.stop)
            p[at] -= 0.01 * t * np.linalg.norm(p[at]) / np.linalg.norm(u[at]) * u[at]
    return p


def textbook_muon(p, gs, wd):
    """Newton-Schulz steps apply a polynomial to each singular value."""
    a = LAYOUT.slots[0]
    other = textbook_adam(p, gs, wd, True)
    p = p.copy()
    w = p[a.start : a.stop].reshape(a.shape)
    m = 0
    for t, g in enumerate(gs, 1):
        g = g[a.start : a.stop].reshape(a.shape)
        m = 0.95 * m + 0.05 * g
        u, s, v = np.linalg.svd(0.05 * g + 0.95 * m, full_matrices=False)
        s /= np.linalg.norm(s)
        for _ in range(5):
            s = 3.4445 * s - 4.7750 * s**3 + 2.0315 * s**5
        w[...] = (1 - 0.01 * t * wd) * w - 0.01 * t * 0.2 * np.sqrt(max(w.shape)) * (u * s) @ v
    other[a.start : a.stop] = w.reshape(-1)
    return other


CASES = {
    "sgd": (optimizers.sgd(), lambda p, g: textbook_sgd(p, g, 0)),
    "sgd with decay": (optimizers.sgd(weight_decay=0.1), lambda p, g: textbook_sgd(p, g, 0.1)),
    "momentum": (optimizers.momentum(mu=0.8), lambda p, g: textbook_momentum(p, g, 0.8, False)),
    "nesterov": (optimizers.nesterov(mu=0.8), lambda p, g: textbook_momentum(p, g, 0.8, True)),
    "adam": (optimizers.adam(weight_decay=0.1), lambda p, g: textbook_adam(p, g, 0.1, False)),
    "adamw": (optimizers.adamw(weight_decay=0.1), lambda p, g: textbook_adam(p, g, 0.1, True)),
    "lamb": (optimizers.lamb(LAYOUT, weight_decay=0.1), lambda p, g: textbook_lamb(p, g, 0.1)),
    "muon": (
        optimizers.muon(LAYOUT, LAYOUT.slots[:1], weight_decay=0.1),
        lambda p, g: textbook_muon(p, g, 0.1),
    ),
}
CASES |= {
    f"{name} on a device": (device.across(optimizer), textbook)
    for name, (optimizer, textbook) in CASES.items()
}


@pytest.mark.slow
@pytest.mark.parametrize("scale", [1.0, 0.25])
@pytest.mark.parametrize("dtype, tolerance", [(np.float64, 1e-12), (np.float32, 3e-5)])
@pytest.mark.parametrize("name", CASES)
def test_twenty_steps_equal_the_textbook(name, dtype, tolerance, scale):
    optimizer, textbook = CASES[name]
    start, gradients, params = run(optimizer, dtype, scale)
    np.testing.assert_allclose(params, textbook(start, gradients), atol=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_gaps_between_arrays_stay_zero(name):
    _, _, params = run(CASES[name][0], np.float64)
    for slot, following in zip(LAYOUT.slots, (*LAYOUT.slots[1:], None), strict=True):
        assert (params[slot.stop : following.start if following else LAYOUT.size] == 0).all()


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(24, 8), (8, 24), (16, 16)])
def test_muon_is_that_of_torch(shape, monkeypatch):
    """torch orthogonalizes in bfloat16, with which 1e-6 has no meaning; here it does so in f64."""
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(torch.Tensor, "bfloat16", lambda x: x.clone())
    layout = arena.layout({"weight": shape})
    rng = np.random.default_rng(0)
    params = rng.normal(size=layout.size)
    weight = torch.nn.Parameter(torch.tensor(params.reshape(shape)))
    theirs = torch.optim.Muon(
        [weight], lr=0.01, weight_decay=0.1, momentum=0.95, adjust_lr_fn="match_rms_adamw"
    )
    ours = optimizers.muon(layout, layout.slots, weight_decay=0.1)
    state = ours.init(params)
    for step in range(100):
        grads = rng.normal(size=layout.size)
        weight.grad = torch.tensor(grads.reshape(shape))
        theirs.step()
        ours.update(params, grads, state, step, 0.01, 1.0)
    np.testing.assert_allclose(params.reshape(shape), weight.detach().numpy(), atol=1e-6)


def test_lamb_leaves_zero_parameters_and_zero_gradients_alone():
    optimizer = optimizers.lamb(LAYOUT, weight_decay=0.0)
    params = np.zeros(LAYOUT.size)
    optimizer.update(params, np.zeros_like(params), optimizer.init(params), 0, 0.1, 1.0)
    assert (params == 0).all()
