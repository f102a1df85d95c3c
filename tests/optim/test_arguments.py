"""What optimizers, schedules and clipping do not take: arrays, steps, and hyper-parameters in the
wrong place or out of range.
"""

import inspect

import numpy as np
import pytest

from hpcai.common import arena
from hpcai.optim import clip, optimizers, schedules
from tests.support.guarded import FORMS, assert_checked

LAYOUT = arena.layout({"a": (5, 3), "b": (4,)})
MAKERS = {
    "sgd": optimizers.sgd,
    "momentum": optimizers.momentum,
    "nesterov": optimizers.nesterov,
    "adam": optimizers.adam,
    "adamw": optimizers.adamw,
    "lamb": lambda **passed: optimizers.lamb(LAYOUT, **passed),
    "muon": lambda **passed: optimizers.muon(LAYOUT, LAYOUT.slots[:1], **passed),
}
BAD = {
    "weight_decay": (-1e-9, np.nan, np.inf, True, "0.1", None),
    "mu": (-0.1, 1.0, np.nan),
    "beta1": (-0.1, 1.0, 1.5, np.nan),
    "beta2": (-0.1, 1.0, np.nan),
    "eps": (0.0, -1e-8, np.nan, np.inf),
    "lr": (-0.1, np.nan, np.inf, None),
    "final": (-0.1, np.nan),
    "factor": (0.0, -1, np.nan),
    "steps": (0, -1, 2.5, np.nan),
    "every": (0, -1, 1.5),
    "warmup": (-1, 0.5, np.nan),
    "norm": (-1.0, np.nan, np.inf),
    "limit": (-1.0, np.nan),
    "step": (-1, 0.5, np.nan),
}
NO_NUMBERS = (None, True, np.True_, "0.1", [0.1], {}, 1j, np.ones(2), 1e400 * 1j)
"""What no hyper-parameter takes."""
COUNTS = ("steps", "every", "warmup", "step")
BAD = {key: (*values, *NO_NUMBERS, *([np.inf] * (key in COUNTS))) for key, values in BAD.items()}


def test_every_optimizer_and_schedule_is_known_here():
    functions = {
        name
        for name, value in vars(optimizers).items()
        if inspect.isfunction(value) and value.__module__ == optimizers.__name__
    }
    assert {name for name in functions if not name.startswith("_")} == MAKERS.keys()
    functions = {
        name
        for name, value in vars(schedules).items()
        if inspect.isfunction(value) and value.__module__ == schedules.__name__
    }
    assert {name for name in functions if not name.startswith("_")} == SCHEDULES.keys()


@pytest.mark.parametrize("name", MAKERS)
def test_updates_refuse_arrays_that_do_not_fit(name):
    optimizer = MAKERS[name]()
    params = np.linspace(-1, 1, LAYOUT.size).astype(np.float32)
    state = optimizer.init(params)

    def update(params, grads, **state):
        optimizer.update(params, grads, state, 0, 0.1, 1.0)

    right = {("grads", fault) for fault in FORMS} | (
        {("params", "other dtype")} if not state else set()
    )
    assert_checked(
        update,
        {"params": params, "grads": params.copy(), **state},
        writes=("params", *state),
        right=right,
    )


@pytest.mark.parametrize("name", MAKERS)
def test_updates_refuse_steps_rates_and_states_that_make_no_sense(name):
    optimizer = MAKERS[name]()
    params = np.ones(LAYOUT.size)
    state = optimizer.init(params)
    before = params.copy()
    for step, lr, scale in (
        (-1, 0.1, 1.0),
        (0.5, 0.1, 1.0),
        (0, np.nan, 1.0),
        (0, np.inf, 1.0),
        (0, -0.1, 1.0),
        (0, 0.1, np.nan),
    ):
        with pytest.raises(ValueError, match=f"{name}: expected .* got"):
            optimizer.update(params, params.copy(), state, step, lr, scale)
    if state:
        with pytest.raises(ValueError, match="is missing"):
            optimizer.update(params, params.copy(), {}, 0, 0.1, 1.0)
    np.testing.assert_array_equal(params, before)


@pytest.mark.parametrize("name", MAKERS)
@pytest.mark.slow
def test_steps_are_counted_from_0(name):
    params = np.ones(LAYOUT.size)
    MAKERS[name]().update(params, params.copy(), MAKERS[name]().init(params), 0, 0.1, 1.0)
    assert np.isfinite(params).all()


SCHEDULES = {
    "constant": (schedules.constant, {}),
    "cosine": (schedules.cosine, {"steps": 10}),
    "wsd": (schedules.wsd, {"steps": 10, "decay": 3}),
    "step": (schedules.step, {"every": 3}),
}


def parameters(function):
    return [name for name in inspect.signature(function).parameters if name in BAD]


@pytest.mark.parametrize("name", MAKERS)
def test_hyper_parameters_of_optimizers_have_names_and_ranges(name):
    make = getattr(optimizers, name)
    checked = parameters(make)
    assert checked
    for key in checked:
        for value in BAD[key]:
            with pytest.raises(ValueError, match=f"expected {key} .* got"):
                MAKERS[name](**{key: value})


@pytest.mark.parametrize("name", SCHEDULES)
def test_hyper_parameters_of_schedules_have_names_and_ranges(name):
    make, needed = SCHEDULES[name]
    for key in parameters(make):
        for value in BAD[key]:
            with pytest.raises(ValueError, match=f"{name}: expected {key} .* got"):
                make(**{"lr": 0.1, **needed, key: value})


@pytest.mark.parametrize("name", SCHEDULES)
def test_schedules_count_steps_from_0(name):
    make, needed = SCHEDULES[name]
    for warmup in (0, 4):
        schedule = make(0.1, **needed, warmup=warmup)
        assert schedule(np.int64(3)) == schedule(3)
        for step in BAD["step"]:
            with pytest.raises(
                ValueError, match="a schedule: expected step to be an integer of at least 0, got"
            ):
                schedule(step)


def test_clipping_refuses_invalid_norms_and_limits():
    for key, passed in (("norm", {"limit": 1.0}), ("limit", {"norm": 1.0})):
        for value in BAD[key]:
            with pytest.raises(ValueError, match=f"factor: expected {key} .* got"):
                clip.factor(**passed, **{key: value})
    assert clip.factor(2.0, np.inf) == 1.0
    with pytest.raises(TypeError, match="sum_of_squares: expected x"):
        clip.norm([1.0])


def test_a_schedule_takes_an_integer_of_numpy_as_its_step():
    rate = schedules.step(1.0, every=2, factor=0.5)
    assert rate(np.int64(4)) == 0.25
    with pytest.raises(ValueError, match="step"):
        rate(-1)


def test_the_default_hyperparameters_are_those_of_the_papers():
    def defaults(function):
        return {
            name: p.default
            for name, p in inspect.signature(function).parameters.items()
            if p.default is not p.empty
        }

    betas = {"beta1": 0.9, "beta2": 0.999}
    assert defaults(optimizers.adam).items() >= (betas | {"eps": 1e-8, "weight_decay": 0}).items()
    assert defaults(optimizers.adamw) == betas | {"eps": 1e-8, "weight_decay": 0.01}
    assert defaults(optimizers.lamb) == betas | {"eps": 1e-6, "weight_decay": 0.01, "no_decay": ()}
    assert (
        defaults(optimizers.momentum)
        == defaults(optimizers.nesterov)
        == {"mu": 0.9, "weight_decay": 0}
    )
    assert defaults(optimizers.muon)["mu"] == 0.95


def test_an_update_refuses_a_wrong_step_rate_or_state_and_changes_nothing():
    optimizer = optimizers.momentum()
    params = np.ones(3, np.float32)
    state = optimizer.init(params)
    refusals = [
        ((state, -1, 0.1, 1.0), "expected a step counted from 0, got step -1"),
        ((state, 0, -0.1, 1.0), "expected a learning rate of at least 0"),
        ((state, 0, 0.1, np.inf), "a scale, both finite"),
        (({}, 0, 0.1, 1.0), "expected the state that its init returned"),
    ]
    for arguments, words in refusals:
        with pytest.raises(ValueError, match=words):
            optimizer.update(params, np.ones_like(params), *arguments)
    assert params.tolist() == [1, 1, 1]
