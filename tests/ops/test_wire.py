"""The kernels of the wire formats against their references, which use ml_dtypes' floats."""

import numpy as np
import pytest

from hpcai.common.xp import namespace
from hpcai.ops import wire
from hpcai.ops.gpu.collective_launches import code_wire
from hpcai.ops.reference import wire as reference
from tests.support import device

PIECES = np.array([[0, 3, 900, 1], [1, 5, 0, 257], [3, 300, 1000, 5120], [23, 5500, 300, 100]])
BLOCKS = 24
LENGTH = 6200


def awkward_values(seed):
    """Return blocks of all magnitudes and wide ranges, with ties, zeros and non-finite values."""
    rng = np.random.default_rng(seed)
    x = rng.standard_normal(LENGTH, np.float32)
    blocks = x[300:5420].reshape(-1, 256)
    blocks[:6] *= np.float32([1e-42, 1e-37, 1e-34, 1e-10, 1e10, 1e36])[:, None]
    blocks[6:9] *= 2.0 ** rng.integers(-45, 0, (3, 256))
    blocks[9] = np.arange(256) % 255 / 2
    blocks[10] = np.arange(193, 449)
    blocks[11] = 0
    blocks[12:16, 7] = np.nan, -np.inf, 3e38, -0.0
    return x


def three_hops(coder, form, keeps, xp=np):
    """Encode with 0, 1 and 2 terms, decode one and two, and return all that was written."""
    nbytes = BLOCKS * wire.record_bytes(form)
    starts = [0, nbytes, 2 * nbytes]
    scratch = xp.zeros(3 * nbytes, np.uint8)
    residual = xp.zeros(LENGTH, np.float32)
    means = xp.full((2, LENGTH), 7, np.float32)
    for hop, start in enumerate(starts):
        table = xp.asarray(wire.table(PIECES, starts[:hop]))
        x = xp.asarray(awkward_values(hop))
        coder.encode(form, table, scratch, x, residual if keeps else None, scratch[start:], hop)
    for first in (1, 2):
        table = xp.asarray(wire.table(PIECES, starts[first:]))
        coder.decode(form, table, scratch, means[first - 1], 3)
    return scratch, residual, means


@pytest.mark.parametrize("keeps", [True, False])
@pytest.mark.parametrize("form", wire.BITS)
def test_kernels_have_the_bits_of_the_references(form, keeps):
    got = three_hops(wire, form, keeps)
    for array, expected in zip(got, three_hops(reference, form, keeps), strict=True):
        np.testing.assert_array_equal(array, expected)
    _, residual, means = got
    assert np.isfinite(residual).all()
    assert np.isnan(means).sum() == 2 * 3 * 256


def test_fp8_has_the_bits_of_the_reference_at_and_beside_every_level_and_tie():
    upper_halves = np.arange(np.float32(448).view(np.uint32), step=1 << 16, dtype=np.uint32)
    magnitudes = (upper_halves[:, None] + np.uint32([0, 1, 0xFFFF])).view(np.float32).ravel()
    rows = np.resize([magnitudes, -magnitudes], (2 * magnitudes.size // 255 + 1, 255))
    x = np.insert(rows, 0, 448, axis=1).ravel()  # every scale is 1
    table = wire.table(np.array([[0, 0, 0, x.size]]), [])

    def encoded(coder):
        records = np.zeros(len(rows) * wire.record_bytes("fp8"), np.uint8)
        residual = np.zeros_like(x)
        coder.encode("fp8", table, records, x, residual, records, 0)
        return np.concatenate([records, residual.view(np.uint8)])

    np.testing.assert_array_equal(encoded(wire), encoded(reference))


@pytest.mark.parametrize("form", ["fp8", "fp16", "int8"])
def test_up_to_seven_terms_are_added_in_their_order(form):
    def encoded(coder):
        records = np.zeros((8, BLOCKS * wire.record_bytes(form)), np.uint8)
        residual = np.zeros(LENGTH, np.float32)
        for hop, out in enumerate(records):
            table = wire.table(PIECES, range(0, hop * out.size, out.size))
            coder.encode(form, table, records.ravel(), awkward_values(hop), residual, out, 0)
        return np.concatenate([records.ravel(), residual.view(np.uint8)])

    np.testing.assert_array_equal(encoded(wire), encoded(reference))


class OnGpu:
    @staticmethod
    def encode(form, table, scratch, x, residual, out, key):
        code_wire("encode", form, table, BLOCKS, scratch, x, residual, out, np.uint32(key)).run(
            namespace(x)
        )

    @staticmethod
    def decode(form, table, scratch, x, divisor):
        code_wire("decode", form, table, BLOCKS, scratch, x, divisor).run(namespace(x))


@pytest.mark.slow
@pytest.mark.parametrize("form", wire.BITS)
def test_gpu_kernels_have_the_bits_of_the_references(form):
    got = three_hops(OnGpu, form, True, device.library("cupy"))
    for array, expected in zip(got, three_hops(reference, form, True), strict=True):
        np.testing.assert_array_equal(array.get(), expected)


def round_trip(form, x, key=0):
    pieces = np.array([[0, 0, 0, x.size]])
    records = np.zeros(x.size // 256 * wire.record_bytes(form), np.uint8)
    wire.encode(form, wire.table(pieces, []), records, x, None, records, key)
    out = np.empty_like(x)
    wire.decode(form, wire.table(pieces, [0]), records, out, 1)
    return out


@pytest.mark.parametrize("form, largest", [("int8sr", 127), ("int4sr", 7)])
def test_stochastic_rounding_has_no_bias_and_stays_within_a_level(form, largest):
    block = np.random.default_rng(0).uniform(-largest, largest, 256).astype(np.float32)
    block[:4] = largest, -largest, 0, 0.002
    x = np.tile(block, 10_000)
    first, second = (round_trip(form, x, key).reshape(-1, 256) - block for key in (1, 2))
    assert abs(first).max() < 1
    assert not first[:, :3].any()
    assert abs(first.mean(0)).max() < 0.02
    assert abs(first[:, 3].mean()) < 0.0015
    assert abs(np.corrcoef(first.ravel(), second.ravel())[0, 1]) < 0.02


@pytest.mark.parametrize("magnitude", [1e-20, 1e20])
def test_fp16_keeps_its_precision_outside_of_its_range(magnitude):
    x = np.random.default_rng(0).standard_normal(512, np.float32) * np.float32(magnitude)
    np.testing.assert_allclose(round_trip("fp16", x), x, rtol=2.0**-11)
