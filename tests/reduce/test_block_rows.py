"""Coding all chunks at once gives the bits of coding them in turn."""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.reduce import combine
from hpcai.reduce.block_rows import fields_of
from hpcai.reduce.codec_table import PLAIN
from hpcai.reduce.combine import by_scatter, error_feedback
from hpcai.reduce.counting import Counting, SilentRank
from hpcai.reduce.named import by_name
from tests.nodes import on_nodes

LENGTHS = (256, 257, 3 * 256 + 77, 5 * 256, 6 * 256 + 1, 23 * 256 - 3)
"""Among 5 ranks: fewer blocks than ranks, even and uneven rows, and short last blocks."""


@pytest.fixture
def at_once(monkeypatch):
    """Code at once from 3 ranks on; the list gets the length of each array that was so coded."""
    lengths = []
    scatter_at_once = combine._scatter_at_once

    def recorded(codec, table, x, *rest):
        lengths.append(x.size)
        return scatter_at_once(codec, table, x, *rest)

    monkeypatch.setattr(combine, "MAX_RANKS_CODED_SEPARATELY", 2)
    monkeypatch.setattr(combine, "_scatter_at_once", recorded)
    return lengths


def history(reducer, n, comm):
    """Return the bytes of the means and of both residuals over three steps."""
    generator = np.random.default_rng([n, comm.rank])
    state = reducer.init(np.zeros(n, np.float32))
    seen = []
    for step in range(3):
        x = (generator.standard_normal(n) * 10.0 ** generator.integers(-3, 3, n)).astype(np.float32)
        x[: 100 * step] = -0.0
        mean, _, state = reducer.reduce(x, comm, state)
        seen.append((mean.tobytes(), state.memory.tobytes(), state.inner.owed.tobytes()))
    return seen


def agrees(name, lengths, comm):
    in_turn = error_feedback(by_scatter(PLAIN[name]()))
    return [
        history(by_name(name, comm.size), n, comm) == history(in_turn, n, comm) for n in lengths
    ]


@pytest.mark.parametrize("name", PLAIN)
def test_means_and_residuals_have_the_same_bits(name, at_once):
    assert threads.run(5, lambda comm: agrees(name, LENGTHS, comm)) == [[True] * len(LENGTHS)] * 5
    assert set(at_once) == set(LENGTHS)


def test_only_the_table_marks_its_codecs():
    by_name("int8", 9)
    assert fields_of(PLAIN["int8"]()) == ()


def test_so_they_have_along_two_rails_of_uneven_nodes(at_once):
    assert on_nodes("abcabca", lambda comm: agrees("int8", [50_001], comm)) == [[True]] * 7
    assert set(at_once) == {24_832, 25_169}


def test_a_value_that_is_not_finite_reaches_all_ranks(at_once):
    def mean_of(comm):
        x = np.ones(2000, np.float32)
        x[700] = np.inf if comm.rank == 1 else 1
        reducer = by_name("int8", comm.size)
        return np.flatnonzero(~np.isfinite(reducer.reduce(x, comm, reducer.init(x)).mean)).tolist()

    assert threads.run(3, mean_of) == [[700]] * 3
    assert at_once


@pytest.mark.parametrize("name", PLAIN)
def test_the_same_bytes_are_sent(name):
    def sent(reducer):
        x = np.ones(40 * 256, np.float32)
        counting = Counting(SilentRank(0, 10))
        reducer.reduce(x, counting, reducer.init(x))
        return [(call.kind, call.nbytes) for call in counting.calls]

    assert sent(by_name(name, 10, feedback=False)) == sent(by_scatter(PLAIN[name]()))
