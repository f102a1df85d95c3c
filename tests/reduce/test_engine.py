"""Which arrays the engine compresses, and how its state follows their names."""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.reduce.engine.engine import EngineState, GradientEngine
from hpcai.reduce.engine.gradient_arrays import GradientArrays


def new_engine(compress, *shortest, **counts):
    return GradientEngine(compress, *shortest, **{"bucket_bytes": 1, "min_elements": 0} | counts)


def mean(engine, **values):
    """Return the means on one rank, where topk:0.01 sends the largest element of each array."""
    arrays = GradientArrays(list(values), [np.float32(x) for x in values.values()])
    engine.add(tuple(values), arrays.describe(), threads.alone(), np)
    engine.groups[tuple(values)].reduce(arrays)
    return [x.tolist() for x in arrays.arrays]


def test_only_arrays_from_the_shortest_length_on_take_the_codec():
    assert mean(new_engine("topk:0.01", 3), a=[1, 2], b=[1, 2, 3]) == [[1, 2], [0, 0, 3]]


def test_reproducible_rounds_also_short_arrays_and_first_steps():
    engine = new_engine("reproducible", 100, min_elements=100, warmup_steps=5)
    assert mean(engine, a=[1, 2**-45, 2**-48]) == [[1, 2**-45, 0]]


def test_residuals_follow_their_arrays_into_other_groups():
    engine = new_engine("topk:0.01")
    mean(engine, a=[1, 9], b=[9, 2])
    mean(engine, c=[3, 9])
    assert list(engine.groups) == [("a", "b"), ("c",)]
    assert mean(engine, b=[0, 0], d=[0]) == [[0, 2], [0]]
    assert list(engine.groups) == [("b", "d")]
    assert [steps for steps, _ in engine.state().counters] == [2, 2, 1]
    assert mean(engine, c=[0, 0], a=[0, 0]) == [[3, 0], [1, 0]]


def test_without_a_codec_old_residuals_join_the_next_finite_mean():
    before = new_engine("topk:0.01")
    mean(before, a=[1, 9])
    engine = new_engine("none")
    engine.restore(before.state())
    assert mean(engine, a=[5, np.inf]) == [[5, np.inf]]
    assert mean(engine, a=[5, 5]) == [[6, 5]]
    assert engine.state() == EngineState()


@pytest.mark.parametrize("kept", [{"choice": "fp8"}, {"counters": [7]}, {"residuals": {"a": []}}])
def test_a_state_that_no_group_has_taken_is_saved_again(kept):
    engine = new_engine("auto")
    engine.restore(EngineState(**kept))
    assert engine.state() == EngineState(engine.settings, **kept)


@pytest.mark.parametrize("name, n, is_taken", [("0.0", 4, True), ("w", 4, True), ("w", 5, False)])
def test_a_factor_of_the_right_size_is_found_by_number_or_by_name(name, n, is_taken):
    engine = new_engine("powersgd:1", warmup_steps=1)
    engine.restore(EngineState(shared={name: np.ones(n, np.float32)}))
    mean(engine, w=np.eye(4))
    assert (engine.state().shared["0.0"] == 1).all() == is_taken
