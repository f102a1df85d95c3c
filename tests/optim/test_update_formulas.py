"""Optimizers and schedules with all their arguments at once, none of which has its default, are
those of plain numpy.
"""

import math

import numpy as np
import pytest

from hpcai import optim
from hpcai.common import arena
from hpcai.optim import schedules

LAYOUT = arena.layout({"first": (3, 5), "second": (4,)})
WHERE = [slice(slot.start, slot.stop) for slot in LAYOUT.slots]
LR = 0.03
SCALE = 0.4


def direction(g, state, beta1, beta2, eps):
    t = state["t"] = state.get("t", 0) + 1
    state["m"], state["v"] = (
        b * state.get(k, 0) + (1 - b) * x for k, b, x in (("m", beta1, g), ("v", beta2, g * g))
    )
    return state["m"] / (1 - beta1**t) / (np.sqrt(state["v"] / (1 - beta2**t)) + eps)


def polyak(p, g, state, mu, decay):
    state["m"] = mu * state.get("m", 0) + g + decay * p
    return state["m"]


def ahead(p, g, state, mu, decay):
    return g + decay * p + mu * polyak(p, g, state, mu, decay)


def lamb(p, g, state, *betas, decay):
    u = direction(g, state, *betas) + decay * p
    return np.linalg.norm(p) / np.linalg.norm(u) * u


ADAM = {"beta1": 0.7, "beta2": 0.9, "eps": 0.02, "weight_decay": 0.3}
BETAS = (0.7, 0.9, 0.02)
CASES = {
    "sgd": (optim.sgd(weight_decay=0.3), lambda p, g, state: g + 0.3 * p),
    "momentum": (
        optim.momentum(mu=0.6, weight_decay=0.3),
        lambda p, g, state: polyak(p, g, state, 0.6, 0.3),
    ),
    "nesterov": (
        optim.nesterov(mu=0.6, weight_decay=0.3),
        lambda p, g, state: ahead(p, g, state, 0.6, 0.3),
    ),
    "adam": (optim.adam(**ADAM), lambda p, g, state: direction(g + 0.3 * p, state, *BETAS)),
    "adam, decoupled": (
        optim.adam(**ADAM, decoupled=True),
        lambda p, g, state: direction(g, state, *BETAS) + 0.3 * p,
    ),
    "adamw": (optim.adamw(**ADAM), lambda p, g, state: direction(g, state, *BETAS) + 0.3 * p),
    "lamb": (optim.lamb(LAYOUT, **ADAM), lambda p, g, state: lamb(p, g, state, *BETAS, decay=0.3)),
}


@pytest.mark.parametrize("case", CASES)
def test_all_arguments_count_together(case):
    optimizer, steps = CASES[case]
    rng = np.random.default_rng(0)
    actual = np.zeros(LAYOUT.size)
    for where in WHERE:
        actual[where] = rng.normal(size=where.stop - where.start)
    textbook = actual.copy()
    states = [{} for _ in WHERE]
    state = optimizer.init(actual)
    for step in range(5):
        grads = np.zeros(LAYOUT.size)
        for where, inner in zip(WHERE, states, strict=True):
            grads[where] = rng.normal(size=where.stop - where.start)
            textbook[where] -= LR * steps(textbook[where], SCALE * grads[where], inner)
        optimizer.update(actual, grads, state, step, LR, SCALE)
    assert np.allclose(actual, textbook, rtol=1e-10)


def test_muon_takes_its_matrices_in_any_order():
    layout = arena.layout({"a": (3, 5), "b": (4,), "c": (6, 2)})
    a, _, c = layout.slots
    actual = []
    for matrices in ([a, c], [c, a], [c], []):
        p = np.linspace(-1, 1, layout.size)
        optimizer = optim.muon(layout, matrices)
        optimizer.update(p, np.cos(np.arange(layout.size)), optimizer.init(p), 0, LR, 1.0)
        actual.append(p)
    assert np.array_equal(actual[0], actual[1])
    assert not np.allclose(actual[0][a.start : a.stop], actual[2][a.start : a.stop])
    assert np.array_equal(actual[0][c.start : c.stop], actual[2][c.start : c.stop])
    assert not np.allclose(actual[2][c.start : c.stop], actual[3][c.start : c.stop])


def cosine(at):
    return 0.2 + 0.8 * (1 + math.cos(math.pi * at)) / 2


@pytest.mark.parametrize(
    ("schedule", "textbook"),
    [
        (schedules.constant(2.0, warmup=3), [0.5, 1, 1.5, 2, 2, 2, 2]),
        (
            schedules.cosine(1.0, steps=6, warmup=2, final=0.2),
            [1 / 3, 2 / 3, *map(cosine, (0, 0.25, 0.5, 0.75, 1, 1))],
        ),
        (schedules.step(8.0, every=3, factor=0.5, warmup=1), [4, 8, 8, 4, 4, 4, 2]),
        # towards the rate that follows
        (schedules.step(8.0, every=2, factor=0.5, warmup=3), [1, 2, 3, 4, 2, 2, 1]),
    ],
    ids=["constant", "cosine", "step", "step, long warm-up"],
)
def test_a_warm_up_goes_with_every_other_argument(schedule, textbook):
    assert [schedule(at) for at in range(len(textbook))] == pytest.approx(textbook)


def test_lamb_moves_arrays_that_begin_as_zeros():
    p = np.zeros(LAYOUT.size)
    optimizer = optim.lamb(LAYOUT, weight_decay=0.0)
    optimizer.update(p, np.ones_like(p), optimizer.init(p), 0, 0.5, 1.0)
    for where in WHERE:
        # without a norm of its own an array goes as far as by Adam
        assert np.allclose(p[where], -0.5, atol=1e-5)
