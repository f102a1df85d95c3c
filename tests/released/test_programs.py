"""Programs of released commits run unchanged: ebc59ed and 5da87d0, which counted steps from 1 and
from 0.
"""

import copy
import importlib
import pickle
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.common import arena
from hpcai.compress import quantize
from hpcai.data import dataset
from hpcai.nn import layers, losses, models, sequence
from hpcai.optim import optimizers, schedules
from tests.released import reference
from tests.support.command import needs_mpirun, run

NAMES = Path(__file__).with_name("names.txt")
"""Modules, and what programs call in them: arguments by position or name, and behind * by name
alone.
"""

LAYOUT = arena.layout({"w": (2, 2), "b": (2,)})
OPTIMIZERS = {
    "adam": (lambda: optimizers.adam(0.8, 0.9), [0.846886, -1.925178, 3.2889, 0.244804]),
    "adamw": (
        lambda: optimizers.adamw(0.8, 0.9, 1e-8, 0.1),
        [0.809451, -1.85366, 3.173208, 0.229203],
    ),
    "lamb": (lambda: optimizers.lamb(LAYOUT, 0.8, 0.9), [0.70714, -2.148915, 3.574415, -0.301367]),
    "momentum": (lambda: optimizers.momentum(0.5, 0.1), [0.925431, -1.966444, 3.064794, 0.279043]),
}
"""Makers, and the parameters after four steps of ebc59ed."""


def called():
    module = ""
    for line in NAMES.read_text().splitlines():
        if line.startswith(" "):
            yield module, line.split()
        else:
            module = f"hpcai.{line}"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_every_name_is_there_and_takes_the_same_arguments():
    wrong = []
    for module, (name, *arguments) in called():
        one = importlib.import_module(module)
        for part in name.split("."):
            one = getattr(one, part)
        by_place = arguments
        by_name = []
        if "*" in arguments:
            at = arguments.index("*")
            by_place = arguments[:at]
            by_name = arguments[at + 1 :]
        if not callable(one) or (isinstance(one, type) and issubclass(one, Exception)):
            continue
        taken = reference.signature(one, arguments)
        try:
            taken.bind(*[None] * (len(by_place) + ("." in name)), **dict.fromkeys(by_name))
        except TypeError as error:
            wrong.append(f"{module}.{name}: {error}")
        lacking = {*by_place, *by_name} - taken.parameters.keys()
        if lacking:
            wrong.append(f"{module}.{name} has no {lacking}")
    assert not wrong


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_loop_may_count_steps_from_0_or_1_and_goes_on_from_a_copy(name, first):
    make, wanted = OPTIMIZERS[name]
    params = np.zeros(LAYOUT.size)
    params[:4] = 1, -2, 3, 0.5
    state = make().init(params)
    for step in range(4):
        make().update(params, np.sin(params + step + 1), state, step + first, 0.1, 1.0)
        state = (copy.deepcopy, lambda one: pickle.loads(pickle.dumps(one)))[step % 2](state)
    np.testing.assert_allclose(params[:4], wanted, atol=1e-6)


def test_arrays_of_a_checkpoint_go_on_where_they_were():
    """Arrays alone do not tell how steps were counted: from 0, unless the program says it."""
    adam = optimizers.adam()
    params = np.ones(3)
    for first in (0, 1):
        runs = []
        for stops in (False, True):
            there = params.copy()
            state = adam.init(params)
            for step in range(6):
                if stops and step in (1, 3):
                    saved = dict(state)
                    state = adam.init(params)
                    for key, array in saved.items():
                        state[key][...] = array
                    state.first_step = first or None
                adam.update(there, np.cos(there * (step + 1)), state, step + first, 0.1, 1.0)
            runs.append(there.tobytes())
        assert runs[0] == runs[1]


def test_hyper_parameters_come_by_position():
    assert [round(schedules.cosine(0.1, 10, 2, 0.01)(step), 4) for step in (0, 2, 6, 20)] == [
        0.0333,
        0.1,
        0.055,
        0.01,
    ]
    assert [round(schedules.step(0.1, 4, 0.5)(step), 4) for step in (0, 4, 8)] == [0.1, 0.05, 0.025]
    x = np.linspace(-1, 1, 600, dtype=np.float32)
    by_place, by_name = (
        codec.encode(x, 0)[0][0]
        for codec in (quantize.int8(True, 2), quantize.int8(stochastic=True, seed=2))
    )
    np.testing.assert_array_equal(by_place, by_name)


INTEGERS = (np.int16, np.int32, np.uint8, np.uint32, list)


def as_integers(values, kind):
    return list(values) if kind is list else np.array(values, kind)


@pytest.mark.parametrize("kind", INTEGERS)
def test_labels_and_indices_are_any_integers(kind):
    y = np.linspace(-1, 1, 12, dtype=np.float32).reshape(3, 4)
    labels = as_integers([0, 1, 2], kind)
    for loss, total in (
        (losses.softmax_cross_entropy(), 4.4933),
        (losses.softmax_cross_entropy([1, 1, 2, 1]), 5.8092),
    ):
        assert loss.evaluate(np.empty_like(y), y, labels, 1.0)[0] == pytest.approx(total, abs=1e-4)
    table = dataset.Dataset("t", y, np.arange(3), y, np.arange(3), shape=(4,), classes=3)
    x, target = dataset.take(table, as_integers([2, 0], kind), np.empty((2, 4), np.float32))
    assert (x == y[[2, 0]]).all()
    assert target.tolist() == [2, 0]
    if kind is not list:
        tokens = np.array([[0, 3, 1]], kind)
        assert (
            losses.token_cross_entropy(tokens=4).evaluate(np.empty_like(y), y, tokens, 1.0)[1] == 1
        )
        embedding = sequence.embedding("e", 4, 2, 3)
        params = {"token": np.arange(8.0).reshape(4, 2), "position": np.zeros((3, 2))}
        assert embedding.forward(params, {}, tokens)[:, 0].tolist() == [0, 6, 2]


def test_a_label_that_is_no_class_is_refused_in_any_form():
    y = np.zeros((2, 3), np.float32)
    for labels in ([0, 3], [0, -1], np.array([0, 3], np.int32), [0.0, 1.0], [[0], [1, 2]]):
        with pytest.raises((TypeError, ValueError), match="softmax_cross_entropy_into: expected"):
            losses.softmax_cross_entropy().evaluate(np.empty_like(y), y, labels, 1.0)


@pytest.mark.parametrize("parameters", [np.float32, np.float64])
@pytest.mark.parametrize("samples", [np.float32, np.float64])
def test_samples_and_gradients_have_any_precision(samples, parameters):
    model = models.mlp((4,), 3, losses.softmax_cross_entropy(), (8,))
    flat = models.initialize(model, 0, parameters)
    params = models.per_layer(model, flat)
    caches = models.caches(model)
    grads = np.zeros_like(flat)
    y = models.forward(model, params, caches, np.ones((5, 4), samples))
    dx = models.backward(
        model, params, models.per_layer(model, grads), caches, np.ones_like(y), onward=True
    )
    np.testing.assert_allclose(dx[0], [0.322, 0.2001, 0.2043, -0.2352], atol=1e-4)
    for gradient in (grads.astype(samples), np.repeat(grads, 2)[::2]):
        expected = flat.copy()
        found = flat.copy()
        for there, given in ((expected, grads), (found, gradient)):
            adam = optimizers.adam()
            adam.update(there, given, adam.init(flat), 0, 0.1, 1.0)
        np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


def test_layers_take_earlier_names_of_their_fields():
    first = layers.Layer("a", {}, abs, abs)
    last = layers.Layer("b", {}, abs, abs, twin="a", shares="c")
    assert (last.twin, last.shares, last.shares_cache_with, first.twin) == ("a", "c", "a", None)


# Programs on several ranks.


def on_a_thread(call, *arguments):
    found = []
    thread = threading.Thread(target=lambda: found.append(call(*arguments)))
    thread.start()
    thread.join()
    return found[0]


def ring(comm):
    """All ranks send first, short messages and long ones, and change the array at once."""
    for n in (1, 300_000):
        out = np.full(n, float(comm.rank))
        came = np.empty(n)
        message = comm.send(out, (comm.rank + 1) % comm.size)
        out[:] = -1
        comm.receive(came, (comm.rank - 1) % comm.size).wait()
        message.wait()
        assert (came == (comm.rank - 1) % comm.size).all()


def to_itself(comm):
    comm.send(np.arange(3), comm.rank)
    came = np.empty((3, 1), np.int64)
    comm.receive(came, comm.rank).wait()
    assert came.tolist() == [[0], [1], [2]]


def earlier_calls(comm):
    assert repr(comm) in [
        f"Communicator(rank={comm.rank}, size={comm.size}, wire={name}Wire)"
        for name in ("Mpi", "Thread")
    ]
    assert comm.wire is comm.transport
    assert comm.exchange(comm.rank**2) == [rank**2 for rank in range(comm.size)]
    assert comm.node.size == comm.split_by_node().size
    assert comm.choice is comm.selection()


def own_thread(comm):
    """One thread at a time calls, and the others wait or compute."""
    for _ in range(3):
        assert on_a_thread(comm.allreduce, np.ones(3)).tolist() == [comm.size] * 3
        assert comm.allreduce(np.ones(1))[0] == comm.size
    group = on_a_thread(comm.split, 0)
    assert group.allreduce(np.ones(1))[0] == comm.size
    assert on_a_thread(comm.exchange, 1) == [1] * comm.size
    assert on_a_thread(lambda: ring(comm) or 1)


PROGRAMS = (ring, to_itself, earlier_calls, own_thread)


@pytest.mark.parametrize("shared", ["0", "1"])
def test_on_threads(shared, monkeypatch):
    monkeypatch.setenv("HPCAI_NODE", shared)
    for program in PROGRAMS:
        hpcai.run_threads(3, program)
    to_itself(hpcai.run_threads(1, lambda comm: comm)[0])


@pytest.mark.promise
@pytest.mark.slow
@needs_mpirun
def test_under_mpi():
    code, out, err = run(2, program=("-m", "tests.released.test_programs"), limit=100)
    assert code == 0, err[-4000:]
    assert out.split() == [program.__name__ for program in PROGRAMS]


if __name__ == "__main__":
    world = hpcai.init()
    for each in PROGRAMS:
        each(world)
        if world.rank == 0:
            print(each.__name__)
    sys.stdout.flush()
