"""Products with matrices that are mostly zero, against numpy's in f64."""

import numpy as np
import pytest

from hpcai.ops import native
from hpcai.ops import packed as operations
from hpcai.ops.reference import packed

IMPLEMENTATIONS = [
    pytest.param(
        operations,
        id="kernels",
        marks=pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
    ),
    pytest.param(packed, id="reference"),
]


def sparse(k, n, density):
    rng = np.random.default_rng(n)
    return (rng.normal(size=(k, n)) * (rng.random((k, n)) < density)).astype(np.float32)


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
@pytest.mark.parametrize("density", [0, 0.02, 0.1, 0.5, 1])
@pytest.mark.parametrize("size", [(1, 8, 1), (2, 9, 8), (3, 17, 9), (5, 100, 33), (1, 400, 70)])
def test_a_product_is_that_of_the_whole_matrix(implementation, size, density):
    m, k, n = size
    weight = sparse(k, n, density)
    x = np.random.default_rng(0).normal(size=(m, k)).astype(np.float32)
    bias = np.arange(n, dtype=np.float32)
    out = np.full((m + 1, n), 7, np.float32)
    packed = operations.pack_pruned(weight)
    for added in (bias, None):
        implementation.pruned_matmul_into(out[:m], x, *packed, added)
        expected = x.astype(np.float64) @ weight + (0 if added is None else bias)
        np.testing.assert_allclose(out[:m], expected, rtol=0, atol=2e-6 * (k + n))
        assert (out[m] == 7).all()


def test_a_row_has_the_same_bits_among_any_others():
    weight = sparse(300, 50, 0.1)
    x = np.random.default_rng(0).normal(size=(7, 300)).astype(np.float32)
    packed = operations.pack_pruned(weight)
    whole = operations.pruned_matmul_into(np.empty((7, 50), np.float32), x, *packed)
    for i in range(7):
        np.testing.assert_array_equal(
            operations.pruned_matmul_into(np.empty((1, 50), np.float32), x[i : i + 1], *packed),
            whole[i : i + 1],
        )


def test_each_weight_is_in_one_step():
    weight = sparse(100, 33, 0.2)
    ends, starts, places, values = operations.pack_pruned(weight)
    actual = np.zeros((100, 40), np.float32)
    first = 0
    for strip, last in enumerate(ends):
        for i in range(first, last):
            np.add.at(
                actual,
                (starts[i] + (places[i] >> packed.BITS & 7), np.arange(8) + 8 * strip),
                values[i],
            )
        first = last
    np.testing.assert_array_equal(actual[:, :33], weight)
    assert last == len(values) < 100 * 5


@pytest.mark.parametrize(
    ("name", "at", "value", "limit"),
    [("starts", 1, 93, 93), ("starts", 1, -1, 93), ("ends", 0, 10**6, "")],
)
def test_steps_that_would_read_elsewhere_are_refused(name, at, value, limit):
    packed = operations.pack_pruned(sparse(100, 9, 0.5))
    packed[at][-1] = value
    with pytest.raises(ValueError, match=f"every {name} from 0 to below {limit}"):
        operations.pruned_matmul_into(
            np.empty((1, 9), np.float32), np.zeros((1, 100), np.float32), *packed
        )
