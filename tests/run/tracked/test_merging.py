"""The rules of per-rank state, on values of each type."""

import random

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.common.xp import bfloat16
from hpcai.errors import CheckpointError, RanksLost
from hpcai.run.tracked import kinds, merging
from hpcai.run.tracked.group import StateRanks
from tests.support.run.helpers import after_failure, assert_same


def merge(rule, values):
    trees = [kinds.describe(value, "x") for value in values]
    merged = merging.allreduce_trees(StateRanks(threads.alone()), rule, trees, trees[0], "x", ())
    return kinds.restore(None, merged)


@pytest.mark.parametrize(
    "rule, values, expected",
    [
        ("mean", [1, 2, 2], 2),
        ("mean", [2**60 + 1] * 3, 2**60 + 1),
        ("mean", [1.0, np.float32(4)], 2.5),
        ("mean", np.array([[1, 0], [2, 0], [2, 9]], "u1"), np.array([2, 3], "u1")),
        ("mean", np.array([1j, 2], "c8"), np.complex64(1 + 0.5j)),
        ("sum", [0, 0.25, 1], 1.25),
        ("sum", [2**60, 1], 2**60 + 1),
        ("sum", np.array([2048, 1, 1], "f2"), np.float16(2050)),
        ("sum", np.array([[256], [1], [1]], bfloat16), np.array([258], bfloat16)),
        ("sum", np.array([["a", "b"]] * 2), np.array(["a", "b"])),
        ("max", [(1, 5.5, False, None), (2, 0.5, True, None)], (2, 5.5, True, None)),
        ("min", [{"a": 1, "b": 3}, {"b": 2, "c": 4}], {"a": 1, "b": 2, "c": 4}),
    ],
)
def test_a_merge_keeps_the_type_and_rounds_once(rule, values, expected):
    assert_same(merge(rule, values), expected)


@pytest.mark.parametrize(
    "rule, values, words",
    [
        ("mean", [{"a": 1}, {"b": 1}], "got dict of 1 and dict with other members"),
        ("sum", [[1], [1, 2]], "got list of 1 and list with other members"),
        ("sum", [[1], (1,)], "got list of 1 and tuple"),
        ("sum", [np.ones(1), np.ones(2)], "got numbers of shape (1,) and numbers of shape (2,)"),
        ("sum", [1, "a"], "got numbers of shape () and 'a'"),
        ("max", np.array([["a"], ["b"]]), "got <U1 (1) and <U1 (1)"),
        ("max", [{}, {"rng": random.Random(0)}], "expected the same generators"),
    ],
)
def test_values_that_do_not_fit_together_are_refused(rule, values, words):
    with pytest.raises(CheckpointError) as caught:
        merge(rule, values)
    assert words in str(caught.value)


def test_survivors_that_cannot_merge_ask_for_a_restart():
    def make(comm):
        return {"x": hpcai.per_rank(np.ones(comm.rank), "max")}

    with pytest.raises(RanksLost, match="cannot go on: x: merge='max'"):
        after_failure(3, [0], make, lambda *_: None, None)


def test_only_nests_of_generators_need_no_rule():
    rng = random.Random(0)
    assert merging.is_only_random(kinds.describe({"a": [rng]}, "x"))
    for other in (1, [1], np.ones(1)):
        assert not merging.is_only_random(kinds.describe([rng, other], "x"))


@pytest.mark.parametrize("make", [random.Random, np.random.RandomState, np.random.default_rng])
def test_new_streams_differ_by_rank_occasion_and_member(make):
    def draws(occasion, rank):
        tree = kinds.describe([make(0), make(0)], "x")
        return [
            rng.random() for rng in kinds.restore(tree, merging.reseed(tree, "x", occasion, rank))
        ]

    assert draws("a", 0) == draws("a", 0)
    assert len({*draws("a", 0), *draws("a", 1), *draws("a", 64), *draws("b", 0)}) == 8
