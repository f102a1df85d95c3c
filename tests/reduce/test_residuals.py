"""Moves of residuals, in small numbers by hand."""

import numpy as np

from hpcai.comm import threads
from hpcai.common import arena
from hpcai.reduce.buckets import residuals
from tests.support.reduce.residuals import listed


def span(start, values, divisor):
    return residuals.ResidualSpan(start, np.float32(values), divisor)


def test_holders_share_the_total_and_what_nobody_holds_is_returned(monkeypatch):
    """The total is 0, 1, 2, 13, 24, 5, 6, 7, 8, 9. Both ranks hold the 24, and none the 9."""
    monkeypatch.setattr(residuals, "WINDOW", 4)
    sources = [[span(1, range(2, 20, 2), 2)], [span(3, [10, 20], 1)]]
    targets = [span(0, [1] * 5, 4), span(4, [0] * 5, 1)]

    def program(comm):
        return listed(residuals.spread(comm, 10, sources[comm.rank], [targets[comm.rank]]))

    assert threads.run(2, program) == [[(8, [0, 18], 2)], []]
    assert listed(targets) == [(0, [1, 5, 9, 53, 49], 4), (4, [12, 5, 6, 7, 8], 1)]


def test_values_stay_with_a_rank_that_has_a_place_for_them():
    def program(comm):
        targets = [span(0, [0], 2), span(1, [0], 1)]
        calls = comm.calls
        assert residuals.move(comm, 2, [], targets) == []
        assert comm.calls == calls + 1
        assert residuals.move(comm, 2, [span(0, [comm.rank + 1] * 2, 2)], targets) == []
        return [target.values[0] for target in targets]

    assert threads.run(2, program) == [[1, 0.75], [2, 0.75]]


def test_spans_follow_their_arrays_into_another_layout():
    layout = arena.layout({"a": (15,), "empty": (0,), "b": (2,)})
    by_name = residuals.by_array([span(14, [1, 2, 3], 5)], layout)
    moved = residuals.joined(by_name, arena.layout({"new": (1,), "b": (2,), "a": (15,)}))
    assert listed(moved) == [(16, [3], 5), (46, [1, 2], 5)]
