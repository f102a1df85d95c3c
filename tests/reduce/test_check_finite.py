"""What `check_finite=False` saves, and what still holds without the search for NaN."""

import numpy as np
import pytest

from hpcai import GradientReducer
from hpcai.errors import UsageError
from hpcai.ops import wire
from hpcai.reduce.engine import gradient_means
from tests.support import device
from tests.support.nodes import on_nodes


def gradient(comm, step, planted=None):
    x = np.random.default_rng([comm.rank, step]).standard_normal(9000, np.float32)
    if planted is not None and comm.rank == 1:
        x[300] = planted
    return x


@pytest.mark.parametrize("library", ["numpy", pytest.param("cupy", marks=pytest.mark.slow)])
def test_finite_steps_keep_their_bits_without_a_search(monkeypatch, library):
    xp = device.library(library)

    def means(comm, **options):
        reducer = GradientReducer(comm, "fp8", **options)
        return [device.off(reducer.mean(xp.asarray(gradient(comm, step)))) for step in range(3)]

    expected = on_nodes("aba", means)
    monkeypatch.delattr(gradient_means, "can_compress")
    got = on_nodes("aba", lambda comm: means(comm, check_finite=False))
    np.testing.assert_array_equal(got, expected)


@pytest.mark.each_value
@pytest.mark.parametrize("hosts", ["aa", "ab", "abab", "abcde"])
@pytest.mark.parametrize("value", [np.nan, -np.inf])
@pytest.mark.parametrize("form", wire.BITS)
def test_a_nan_reaches_its_block_on_all_ranks_and_no_later_step(form, value, hosts):
    def program(comm):
        reducer = GradientReducer(comm, form, check_finite=False)
        mean = reducer.mean(gradient(comm, 0, value))
        assert np.flatnonzero(np.isnan(mean)).tolist() == list(range(256, 512))
        assert np.isfinite(reducer.owed()).all()
        assert np.isfinite(reducer.mean(gradient(comm, 1))).all()
        return mean.tobytes()

    assert len(set(on_nodes(hosts, program))) == 1


@pytest.mark.parametrize("compress", ["topk:0.1", "powersgd:1", "none", "int8sr"])
def test_residuals_that_a_nan_would_destroy_are_still_guarded(compress):
    def program(comm):
        earlier = GradientReducer(comm, "int4")
        earlier.mean(gradient(comm, 0))
        reducer = GradientReducer(comm, compress, check_finite=False)
        reducer.load_state_dict(earlier.state_dict())
        assert np.isnan(reducer.mean(gradient(comm, 1, np.nan))).any()
        np.testing.assert_array_equal(reducer.owed(), earlier.owed())

    on_nodes("ab", program)


@pytest.mark.parametrize("compress", ["fp8", "int8sr"])
def test_a_resume_may_change_the_option_on_any_rank(compress):
    def program(comm):
        reducer = GradientReducer(comm, compress)
        reducer.mean(gradient(comm, 0))
        resumed = GradientReducer(comm, compress, check_finite=comm.rank == 0)
        resumed.load_state_dict(reducer.state_dict())
        expected = reducer.mean(gradient(comm, 1))
        np.testing.assert_array_equal(resumed.mean(gradient(comm, 1)), expected)

    on_nodes("ab", program)


def test_a_string_is_refused():
    with pytest.raises(UsageError, match="check_finite: expected True or False, got 'no'"):
        on_nodes("a", lambda comm: GradientReducer(comm, "fp8", check_finite="no"))
