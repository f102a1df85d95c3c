"""A tracked variable that was rebound, or a forgotten optimizer, never reaches a checkpoint."""

import copy
import dataclasses
import types

import numpy as np
import pytest

import hpcai
from tests.support.checkpoint.listing import list_checkpoints
from tests.support.run.helpers import opened, refusal
from tests.support.run.ranks import on_ranks

STEPS = 9


def an_array(run):
    w = np.zeros(2)
    run.track(w=w)
    for _ in run.steps(STEPS):
        w = w + 1


def under_another_name(run):
    w = first = np.zeros(2)  # noqa: F841
    run.track(weights=w)
    for _ in run.steps(STEPS):
        w = np.append(w, 1)


def in_a_callee(run):
    def train(w):
        for _ in run.steps(STEPS):
            w = w + 1

    weights = run.track(weights=np.zeros(2))
    train(weights)


def an_item(run):
    state = {"w": np.zeros(2), "count": 0}
    run.track(**state)
    for _ in run.steps(STEPS):
        state["count"] += 1


def an_item_of_a_list(run):
    layers = [np.zeros(2)]
    run.track(w=layers[0])
    for _ in run.steps(STEPS):
        layers[0] = layers[0] + 1


@dataclasses.dataclass(slots=True)
class Slotted:
    w: np.ndarray


def an_attribute(run):
    self = Slotted(np.zeros(2))
    self.w = run.track(w=self.w)
    for _ in run.steps(STEPS):
        self.w = self.w + 1


def a_member(run):
    w, b = np.zeros(2), np.zeros(1)
    run.track(params=[w, b])
    for _ in run.steps(STEPS):
        w -= 1
        b = b + 1


def a_number(run):
    n = run.track(count=0)
    for _ in run.steps(STEPS):
        n += 1


def before_the_loop(run):
    w = run.track(w=np.zeros(2))
    w = w.astype(np.float32)
    for _ in run.steps(STEPS):
        w += 1


def after_its_track(run):
    w = run.track(w=np.zeros(2))
    for _ in run.steps(STEPS):
        run.track(w=w)
        w = w + 1


def swapped(run):
    u, v = run.track(u=np.zeros(2), v=np.zeros(2))
    for _ in run.steps(STEPS):
        v[:] = u + 1
        u, v = v, u


def on_one_rank(run):
    w = run.track(w=hpcai.per_rank(np.zeros(2)))
    for _ in run.steps(STEPS):
        if run.comm.rank == 1:
            w = w + 1


def by_a_step_function(run):
    def step(number, comm):
        nonlocal w
        w = w + 1

    w = run.track(w=np.zeros(2))
    run.repeat(step, STEPS)


def after_an_epochs_loop(run):
    best = run.track(best=np.inf)
    for _ in run.epochs(2):
        for _ in run.batches([1, 2], data="own"):
            pass
        best = min(best, 1.0)


def at_module_level(run):
    program = "w = np.zeros(2)\nrun.track(w=w)\nfor _ in run.steps(9):\n    w = w + 1"
    exec(program, {"np": np, "run": run})


def of_jax(run):
    jax = pytest.importorskip("jax")
    params = run.track(params={"w": jax.numpy.zeros(2)})
    for _ in run.steps(STEPS):
        params = jax.tree.map(lambda x: x + 1, params)


def linear():
    torch = pytest.importorskip("torch")
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    return model, torch.optim


def update(model, optimizer):
    optimizer.zero_grad()
    model(model.weight.new_ones(1)).sum().backward()
    optimizer.step()


def a_model(run):
    model = run.track(model=linear()[0])
    for _ in run.steps(STEPS):
        model = copy.deepcopy(model)


def an_optimizer(run):
    model, optim = linear()
    optimizer = optim.SGD(model.parameters(), 0.1)
    run.track(model=model, optimizer=optimizer)
    for _ in run.steps(STEPS):
        optimizer = optim.SGD(model.parameters(), 0.01)


def forgets_adam(run):
    model, optim = linear()
    self = types.SimpleNamespace(optimizers={"g": optim.Adam(model.parameters())})
    run.track(model=model)
    for step in run.steps(100):
        if step % 4 == 3:
            update(model, self.optimizers["g"])


def forgets_momentum_of_a_tensor(run):
    model, optim = linear()
    run.track(w=model.weight)
    for step in run.steps(STEPS):
        if step == 0:
            sgd = optim.SGD(model.parameters(), 0.1, momentum=0.9)
        update(model, sgd)


@pytest.mark.parametrize(
    ("body", "variable"),
    [
        (an_array, "w"),
        (under_another_name, "w"),
        (in_a_callee, "w"),
        (an_item, "state.count"),
        (an_item_of_a_list, "layers.0"),
        (an_attribute, "self.w"),
        (a_member, "b"),
        (a_number, "n"),
        (before_the_loop, "w"),
        (after_its_track, "w"),
        (swapped, "u"),
        (on_one_rank, "w"),
        (by_a_step_function, "w"),
        (after_an_epochs_loop, "best"),
        (at_module_level, "w"),
        (of_jax, "params"),
        (a_model, "model"),
        (an_optimizer, "optimizer"),
        (forgets_adam, "self.optimizers.g"),
        (forgets_momentum_of_a_tensor, "sgd"),
    ],
)
def test_lost_state_is_refused_on_all_ranks_before_a_checkpoint(tmp_path, body, variable):
    def program(comm):
        with opened(tmp_path, comm) as run:
            try:
                body(run)
            finally:
                assert run.step <= (
                    16 if body in (forgets_adam, forgets_momentum_of_a_tensor) else 2
                )

    assert refusal(2, program).startswith(f"{variable}: expected")
    assert not list_checkpoints(tmp_path / "checkpoints")


def test_a_late_rebinding_leaves_the_last_right_checkpoint(tmp_path):
    def program(comm):
        with opened(tmp_path, comm, checkpoint_steps=5) as run:
            w = run.track(w=np.zeros(2))
            for step in run.steps(20):
                w += 1
                if step == 9:
                    w = w / 2

    assert "run.track(w=...)" in refusal(2, program)
    with opened(None, hpcai.comm.alone(), resume=tmp_path) as run:
        assert run.track(w=np.zeros(2)).tolist() == [5, 5]


def frozen_and_aliased(run):
    frozen, w, seed = run.track(frozen=np.ones(2), w=np.zeros(2), seed=0)
    previous, count = w, 0
    for _ in run.steps(STEPS):
        previous = w.copy()
        w += frozen
        count += 2
    return previous, seed


def tracked_again(run):
    first = np.zeros(2)
    run.track(w=first, count=0)
    w = previous = run["w"]
    step = run.track(step=0)
    for step in run.steps(STEPS):
        previous = w
        w = w + 1
        run.track(w=w, step=step + 1)
    return previous


def read_by_name(run):
    w = run.track(w=np.zeros(2))
    for _ in run.steps(STEPS):
        w = run["w"] * 0.5
        run.track(w=w + 1)


def kept_in_a_dict(run):
    w = np.zeros(2)
    state = {"w": w}
    run.track(state=state)
    for _ in run.steps(STEPS):
        w = state["w"]
        state["w"] = w + 1


def a_view_and_replicas(run):
    field, w = run.track(field=np.zeros(4), w=np.zeros(2))
    field = field[1:-1]
    w = np.stack([w, w])
    for _ in run.steps(STEPS):
        field += 1
        w = w + 1
        run.track(w=w[0])


def names_in_a_loop(run):
    for name, value in {"a": np.zeros(2), "b": np.zeros(2)}.items():
        run.track(**{name: value})
    for value in run.steps(STEPS):  # noqa: B007
        pass


def folds(run):
    for _ in run.epochs(2):
        w = run.track(w=np.zeros(2))
        for _ in run.batches([1, 2], data="own"):
            w += 1
        w = w / 2


def phases(run):
    model, optim = linear()
    optimizer = adam = optim.Adam(model.parameters())
    run.track(first=model, optimizer=optimizer)
    for _ in run.steps(2):
        update(model, adam)
    model = run.track(second=linear()[0])
    model = pytest.importorskip("torch").nn.Sequential(model)
    optimizer = optim.SGD(model.parameters(), 0.1)
    for _ in run.steps(STEPS):
        update(model[0], optimizer)
        inner = optim.Adam(model.parameters())
        update(model[0], inner)


def one_function_for_two_phases(run):
    def train(w, rate, total):
        for _ in run.steps(total):
            w += rate

    a, b, first_rate = np.zeros(2), np.zeros(2), 0.1
    run.track(w=a, other=b, rate=first_rate)
    for w, factor, total in ((a, first_rate, 2), (b, 0.2, 4)):
        train(w, factor, total)


def an_optimizer_within_an_object(run):
    model, optim = linear()
    adam = optim.Adam(model.parameters())

    class Learner:
        def state_dict(self):
            return copy.deepcopy(adam.state_dict())

        def load_state_dict(self, state):
            adam.load_state_dict(state)

    run.track(model=model, learner=Learner())
    for _ in run.steps(STEPS):
        update(model, adam)


@pytest.mark.parametrize(
    "body",
    [
        frozen_and_aliased,
        tracked_again,
        read_by_name,
        kept_in_a_dict,
        a_view_and_replicas,
        names_in_a_loop,
        folds,
        phases,
        one_function_for_two_phases,
        an_optimizer_within_an_object,
    ],
)
def test_a_right_program_is_not_refused(tmp_path, body):
    def program(comm):
        with opened(tmp_path, comm, checkpoint_steps=3) as run:
            body(run)

    on_ranks(2, program)
    assert list_checkpoints(tmp_path / "checkpoints")


def test_a_break_saves_no_variable_that_was_rebound_since_the_last_check(tmp_path):
    def program(comm):
        with opened(tmp_path, comm) as run:
            w = run.track(w=np.zeros(2))
            for step in run.steps(STEPS):
                if step > 3:
                    w = w + 1
                if step == 5:
                    break

    assert refusal(2, program).startswith("w: expected the value that is tracked as w")
    assert not list(tmp_path.glob("checkpoints/step-*"))
