"""`Undo` restores the state that a step changes before it is decided."""

import numpy as np

from hpcai.strategies.strategy import PersistentArray
from hpcai.train.state.snapshot import Undo


def kept(memory, count):
    """A memory that a step changes, parameters that it does not, and a counter."""

    def put(counter):
        count[0] = counter

    return [
        PersistentArray("params", "replicated", np.zeros(2)),
        PersistentArray("memory", "per_rank", memory, early=True),
        PersistentArray("reducer.0", "counter", counter=count[0], put=put, early=True),
    ]


def test_a_repeated_step_starts_from_its_original_state():
    undo = Undo()
    memory = np.arange(3.0)
    count = [7]
    for step in (4, 5):
        undo.save(step, kept(memory, count))
        before = memory.copy()
        memory += 1
        count[0] += 1
        undo.restore(step, kept(memory, count))
        assert memory.tolist() == before.tolist()
        assert count == [7]
        memory += 1


def test_another_step_is_left_as_it_is():
    undo = Undo()
    memory = np.arange(3.0)
    count = [7]
    undo.save(4, kept(memory, count))
    memory += 1
    undo.restore(5, kept(memory, count))
    Undo().restore(4, kept(memory, count))
    assert memory.tolist() == [1.0, 2.0, 3.0]


def test_the_copies_are_used_again():
    undo = Undo()
    memory = np.arange(3.0)
    count = [7]
    undo.save(1, kept(memory, count))
    first = undo._before[0][0]
    undo.save(2, kept(memory + 1, count))
    assert undo._before[0][0] is first
    assert first.tolist() == [1.0, 2.0, 3.0]
    undo.save(3, kept(np.zeros(5), count))
    assert undo._before[0][0].shape == (5,)
