"""Reading a reducer's stored state: on other ranks, and damaged."""

import pytest

from hpcai.errors import CheckpointError
from hpcai.reduce.buckets.counting import SilentRank
from hpcai.reduce.engine import saved
from tests.support.reduce.residuals import listed

META = {"format": 1, "ranks": 1, "shapes": {"w": [16]}, "settings": {}, "counters": []}


def read(meta, spans=(0, 1, 1), rank=0):
    """Return the spans of w on one of two ranks. Old rank r has stored the value r + 1."""
    stored = saved.read(
        META | meta, {}, lambda old: {"spans": spans, "values": [old + 1]}, SilentRank(rank, 2)
    )
    assert stored.meta["ranks"] == 2
    return listed(saved.opened(stored).residuals["w"])


def test_old_ranks_are_dealt_round_robin_and_summed():
    assert read({"ranks": 3}) == [(0, [3 * (1 + 3)] + [0] * 15, 3)]
    assert read({"ranks": 3}, rank=1) == [(0, [2], 1)]
    assert read({}, rank=1) == []


def test_arrays_and_spans_may_be_empty_and_reach_the_limits():
    assert read({}, [3, 3, 1, 15, 16, 1]) == [(15, [1], 1)]
    assert read({"shapes": {"v": [0], "w": [saved.MAX_ELEMENTS]}}) == [(0, [1], 1)]


@pytest.mark.parametrize(
    "meta, problem",
    [
        ({"format": 2}, "format 1, got 2"),
        ({"ranks": 0}, "no number of ranks"),
        ({"ranks": 1.0}, "no number of ranks"),
        ({"settings": None}, "no settings or counters"),
        ({"counters": {}}, "no settings or counters"),
        ({"choice": "int4"}, "unknown codec"),
        ({"shapes": {"w": [16], "x": [-1]}}, "impossible shape"),
        ({"shapes": {"w": [saved.MAX_ELEMENTS + 1]}}, "impossible shape"),
    ],
)
def test_a_damaged_description_is_refused(meta, problem):
    with pytest.raises(CheckpointError, match=problem):
        read(meta)


@pytest.mark.parametrize(
    "spans", [[0, 1], [-1, 0, 1], [16, 17, 1], [0, 1, 0], [0, 2, 1], [0, 2, 1, 5, 4, 1]], ids=str
)
def test_damaged_spans_are_refused(spans):
    with pytest.raises(CheckpointError, match="within 16 elements"):
        read({}, spans)
