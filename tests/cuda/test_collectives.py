"""The kernels of kernels/cuda/collectives.cu equal numpy at all alignments, and write no byte
beside their own.
"""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from hpcai.comm.transport.mpi import reductions
from hpcai.common.xp import DTYPES, accumulation_dtype
from hpcai.ops.reference import layers
from tests.cuda.emulator import CUDA, compiled
from tests.support.kernels.launched import intact, needs_compiler, placed, shapes
from tests.support.ops.native import assert_same, hard

pytestmark = [needs_compiler, pytest.mark.filterwarnings("ignore::RuntimeWarning")]


@pytest.fixture(scope="module")
def kernels():
    return compiled([CUDA / "collectives.cu"])


def random_bytes(rows: int, nbytes: int) -> np.ndarray:
    """Return rows that begin at multiples of 16 bytes."""
    memory = np.random.default_rng(nbytes).integers(0, 256, rows * nbytes + 16, np.uint8)
    return memory[-memory.ctypes.data % 16 :][: rows * nbytes].reshape(rows, nbytes)


def addresses(rows: np.ndarray) -> np.ndarray:
    return np.array([row.ctypes.data for row in rows], np.uint64)


@pytest.mark.parametrize("name", DTYPES)
def test_fold_pair(kernels, name):
    for (code, op), (n, offset, grid, block, seed) in itertools.product(
        enumerate(("sum", "max", "min", "prod")), shapes()
    ):
        left = placed(hard(name, n, 1), offset)
        right = placed(hard(name, n, 2), offset * (1 + code % 2))
        divisor = 3 if op == "sum" else 1
        expected = layers.divide_into(
            layers.fold_into(left.astype(accumulation_dtype(left.dtype)), right, op), divisor
        )
        out = right if seed % 2 else left
        kernels.launch(
            f"fold_pair_{name}",
            grid,
            block,
            [out, left, right, n, np.int32(code), divisor],
            seed=seed,
        )
        assert_same(out, expected.astype(out.dtype))


@pytest.mark.parametrize("op", ["max", "min"])
@pytest.mark.parametrize("name", ["f32", "f64"])
def test_floats_go_to_integers_of_the_same_order_and_back(kernels, name, op):
    dtype = DTYPES[name]
    integers = f"i{dtype.itemsize}"
    edges = np.array([np.nan, -np.nan, 0.0, -0.0, np.inf, -np.inf], dtype)
    # Beside an infinity lie the largest number, and the NaN with the smallest payload.
    neighbors = (edges[-2:].view(integers) + np.array([[-1], [1]], integers)).view(dtype)
    for n, offset, grid, block, seed in shapes():
        values = np.concatenate([edges, *neighbors, hard(name, n, 1)])[:n]
        x = placed(values.view(integers), offset)
        arguments = [x, n, np.int32(op == "max")]
        kernels.launch(f"to_order_{name}", grid, block, arguments, seed=seed)
        assert_same(x, reductions.of_floats(values, op))
        kernels.launch(f"from_order_{name}", grid, block, arguments, seed=seed)
        assert_same(x, np.where(np.isnan(values), dtype.type(np.nan), values).view(integers))
    assert intact()


def test_copy_spans(kernels):
    places = list(itertools.product((0, 1, 4, 15), (0, 1, 4, 15), (0, 1, 17, 700)))
    out, x = random_bytes(2, 720 * len(places))
    spans = np.array(
        [(720 * i + to, 720 * i + source, nbytes) for i, (to, source, nbytes) in enumerate(places)],
        np.int64,
    )
    expected = out.copy()
    for to, source, nbytes in spans:
        expected[to : to + nbytes] = x[source : source + nbytes]
    kernels.launch("copy_spans", 3, 64, [out, x, spans, len(spans), 32])
    assert_same(out, expected)


@pytest.mark.parametrize("name", ["f16", "bf16"])
def test_spans_are_widened_and_narrowed(kernels, name):
    x = hard("f32", 100, 3)
    half = np.zeros(100, DTYPES[name])
    wide = np.zeros(100, np.float32)
    kernels.launch(
        f"narrow_spans_{name}",
        1,
        32,
        [half, x, np.array([[2, 0, 280], [150, 280, 12]], np.int64), 2, 32],
    )
    expected = np.zeros_like(half)
    expected[1:71], expected[75:78] = x[:70].astype(half.dtype), x[70:73].astype(half.dtype)
    assert_same(half, expected)
    kernels.launch(
        f"widen_spans_{name}",
        1,
        32,
        [wide, half, np.array([[4, 2, 140], [300, 150, 6]], np.int64), 2, 32],
    )
    assert_same(wide, half.astype(np.float32))


@pytest.mark.parametrize("offset, nbytes", [(0, 1024), (3, 5), (7, 1500)])
def test_spread(kernels, offset, nbytes):
    ranks = random_bytes(3, 1520)
    expected = ranks.copy()
    expected[:, offset : offset + nbytes] = ranks[1, offset : offset + nbytes]
    kernels.launch("spread", 1, 32, [addresses(ranks), np.int32(3), np.int32(1), offset, nbytes])
    assert (ranks == expected).all()


@pytest.mark.parametrize("offset, row_bytes", [(0, 1), (0, 1280), (4, 100), (3, 333)])
def test_swap_rows(kernels, offset, row_bytes):
    ranks = random_bytes(3, 3856)
    expected = ranks.copy()
    rows = slice(offset, offset + 3 * row_bytes)
    expected[:, rows] = ranks[:, rows].reshape(3, 3, -1).transpose(1, 0, 2).reshape(3, -1)
    for rank in range(3):
        kernels.launch(
            "swap_rows",
            1,
            32,
            [addresses(ranks), np.int32(3), np.int32(rank), offset, row_bytes, 32],
        )
    assert (ranks == expected).all()
