"""Values are taken apart, and put together in whatever the program has."""

import collections
import random

import numpy as np
import pytest

from hpcai.common.pytrees import MAX_DEPTH
from hpcai.errors import UsageError
from hpcai.run.tracked import arrays, kinds
from hpcai.run.tracked.structure import structure_of
from hpcai.run.tracked.tree import describe_array
from tests.support.run.helpers import assert_same, restored
from tests.support.run.resume import Best, Moments, ReplayBuffer


@pytest.mark.parametrize(
    "current, saved",
    [
        (None, {1, (2, np.int8(3))}),
        ({3}, {1}),
        ([1], collections.Counter(a=1)),
        ({0: 1}, [np.ones(1)]),
        (np.zeros(2, "f4"), np.ones(2)),
        (np.broadcast_to(0.0, 2), np.arange(2.0)),
    ],
)
def test_nothing_of_the_programs_value_stays(current, saved):
    assert_same(restored(current, saved), saved)


def test_containers_keep_their_fields_limits_and_factories():
    for current in (None, collections.namedtuple("Other", "count")(0)):
        assert restored(current, Moments(1, 2))._asdict() == {"count": 1, "mean": 2}
    assert restored(None, collections.deque([1], 3)).maxlen == 3
    assert restored(collections.Counter(), {"a": 1})["b"] == 0


def test_an_object_loads_a_copy_of_its_state_dict():
    current = ReplayBuffer()
    rows = np.zeros(2)
    current.items = collections.defaultdict(list, rows=rows)
    loaded = []
    current.load_state_dict = loaded.append
    saved = ReplayBuffer()
    saved.items = {"rows": np.ones(2)}
    restored(current, saved)
    assert_same(loaded, [collections.defaultdict(list, rows=np.ones(2))])
    assert not rows.any()


def test_the_deepest_nest_is_taken_and_no_deeper_one():
    nest = 1
    for _ in range(MAX_DEPTH):
        nest = {0: nest}
    assert restored(None, nest) == nest
    with pytest.raises(UsageError, match="levels of state"):
        kinds.describe([nest], "x")


def test_a_structure_has_leaves_and_objects_but_not_their_settings():
    buffer = ReplayBuffer()
    buffer.items["rate"] = 0.5
    tree = kinds.describe([buffer, Best(1.0, (1, 2)), random.Random(0)], "x")
    assert structure_of(tree, "x") == {
        "x[0]": "an object",
        "x[0]['state_dict']['rows']": "an array of float64 (0, 2)",
        "x[1]": "a dataclass",
        "x[1]['loss']": "a number or text",
        "x[1]['weights']": "2 plain values",
        "x[2]": "a random.Random (MT19937)",
    }


def test_a_sharded_axis_counts_from_either_end():
    texts = [describe_array(np.ones((2, 3), bool), axis) for axis in (-3, -2, 1, 2)]
    assert texts == ["bool (2, 3)", "bool (*, 3)", "bool (2, *)", "bool (2, 3)"]


@pytest.mark.parametrize("spare", [np.zeros(2), np.zeros((2, 2)), np.zeros(2, "f4")])
def test_a_copy_is_right_whether_or_not_the_spare_array_fits(spare):
    assert_same(arrays.copy_array(np.ones(2), spare), np.ones(2))
