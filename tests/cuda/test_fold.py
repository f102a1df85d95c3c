"""Folds and casts of kernels/cuda/fold.cu equal the CPU's, bit for bit, on hard values, odd lengths
and unaligned starts.
"""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from hpcai.common.xp import DTYPES, accumulation_dtype
from hpcai.ops.reference import layers
from tests.cuda.emulator import CUDA, compiled
from tests.support.kernels.launched import needs_compiler, placed, shapes
from tests.support.ops.native import assert_same, hard

pytestmark = [needs_compiler, pytest.mark.filterwarnings("ignore::RuntimeWarning")]
OPS = ("sum", "max", "min", "prod")
HALVES = ("f16", "bf16")


@pytest.fixture(scope="module")
def kernels():
    return compiled([CUDA / "fold.cu"])


@pytest.mark.parametrize("name", DTYPES)
def test_fold(kernels, name):
    wide = accumulation_dtype(DTYPES[name])
    for (code, op), (n, offset, grid, block, seed) in itertools.product(enumerate(OPS), shapes()):
        x = placed(hard(name, n, 1), offset)
        acc = placed(hard(name, n, 2).astype(wide), offset)
        expected = layers.fold_into(acc.copy(), x, op)
        kernels.launch(f"fold_{name}", grid, block, [acc, x, n, np.int32(code)], seed=seed)
        assert_same(acc, expected)


@pytest.mark.parametrize("name", DTYPES)
def test_fold_ranks(kernels, name):
    """In the order of ranks, into all arrays or all but the last, in the given elements alone; also
    where the arrays begin at different places.
    """
    for (code, op), ranks, (n, offset, grid, block, seed) in itertools.product(
        enumerate(OPS), (2, 5), shapes()
    ):
        xs = [placed(hard(name, n, rank), offset * (1 + rank % 2)) for rank in range(ranks)]
        start = n // 5
        stop = n - n // 7
        divisor = 1 + seed % 2 * 2
        acc = xs[0].astype(accumulation_dtype(xs[0].dtype))
        for x in xs[1:]:
            layers.fold_into(acc, x, op)
        layers.divide_into(acc, divisor)
        expectations = [x.copy() for x in xs]
        written = ranks - seed % 2
        for expected in expectations[:written]:
            expected[start:stop] = acc[start:stop].astype(expected.dtype)
        places = np.array([x.__array_interface__["data"][0] for x in xs], np.uint64)
        arguments = [
            places,
            np.int32(written),
            places,
            np.int32(ranks),
            np.int32(code),
            divisor,
            start * xs[0].itemsize,
            (stop - start) * xs[0].itemsize,
        ]
        kernels.launch(f"fold_ranks_{name}", grid, block, arguments, seed=seed)
        for x, expected in zip(xs, expectations, strict=True):
            assert_same(x, expected)


@pytest.mark.parametrize("name", ["f32", "f64", "i32", "i64"])
def test_divide(kernels, name):
    for divisor, (n, offset, grid, block, seed) in itertools.product((3, 1024), shapes()):
        x = placed(hard(name, n, 4), offset)
        expected = layers.divide_into(x.copy(), divisor)
        kernels.launch(f"divide_{name}", grid, block, [x, divisor, n], seed=seed)
        assert_same(x, expected)


@pytest.mark.parametrize("name", HALVES)
def test_casts(kernels, name):
    for n, offset, grid, block, seed in shapes():
        x = placed(hard("f32", n, 5), offset)
        half = placed(np.zeros(n, DTYPES[name]), offset)
        wide = placed(np.zeros(n, np.float32), offset)
        kernels.launch(f"narrow_{name}", grid, block, [half, x, n], seed=seed)
        assert_same(half, x.astype(half.dtype))
        kernels.launch(f"widen_{name}", grid, block, [wide, half, n], seed=seed)
        assert_same(wide, half.astype(np.float32))
