"""Orthonormal columns of all layers' thin matrices, as numpy makes them in f64."""

from __future__ import annotations

import numpy as np
import pytest

from hpcai import ops
from tests.support import device as devices
from tests.support.kernels.launched import assert_same, needs_compiler, on_device

pytestmark = [needs_compiler, pytest.mark.filterwarnings("ignore::RuntimeWarning")]


@pytest.mark.parametrize("columns", [1, 2, 4, 7, 8, 9])
def test_columns_of_all_matrices_become_orthonormal(xp, columns):
    lengths = 9, 300, 0, 1001
    p = np.random.default_rng(columns).normal(size=(sum(lengths), columns)).astype(np.float32)
    p[200, -1] = np.nan
    assert_same(xp, ops.orthonormalize_into, [p, lengths], [0], loose=1e-6)
    actual = devices.off(ops.orthonormalize_into(on_device(xp, p, 0), lengths))
    np.testing.assert_allclose(actual[309:].T @ actual[309:], np.eye(columns), atol=1e-5)
    assert np.isnan(actual[9:309]).all()
    assert np.isfinite(actual[:9]).all()


def test_lengths_that_do_not_fit_are_refused(xp):
    for p in (np.zeros((3, 2), np.float32), xp.zeros((3, 2), np.float32)):
        with pytest.raises(
            ValueError, match=r"lengths with the sum 3, the rows of p, got \[2, 2\]"
        ):
            ops.orthonormalize_into(p, [2, 2])
