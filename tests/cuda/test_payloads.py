"""The kernels of dynamiq and of rails give the CPU's bits, and stay within their arrays."""

from __future__ import annotations

import numpy as np
import pytest

from hpcai.compress.dynamiq_codec import SPAN, dynamiq
from hpcai.reduce.reducers import by_node
from tests.support import device
from tests.support.ops.blocks import values

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::RuntimeWarning")]


@pytest.fixture(autouse=True)
def arrays_end_at_guard_pages():
    """So an array of f32 begins at a multiple of 16 bytes only if its length is a multiple of 4."""
    with device.guarded(alignment=4):
        yield


def assert_coded_as_on_the_cpu(xp, codec, x):
    # constant blocks stay equal, and so tie
    residual = x[::-1] * np.float32(0.01)
    residual[x == 0] = 0

    def coded(x, residual):
        payload, _ = codec.keep(x, residual, None)
        return payload[0], residual, codec.decode(payload, x.size), codec.add(x, payload, 1 / 3)

    actual = coded(xp.asarray(x), xp.asarray(residual))
    for of_gpu, of_cpu in zip(actual, coded(x, residual), strict=True):
        np.testing.assert_array_equal(of_gpu.get(), of_cpu)


@pytest.mark.parametrize("bits", [3, 8])
@pytest.mark.parametrize(
    ("kind", "n"),
    [("normal", 4_608), ("magnitudes", 1_301), ("constant", 2_048), ("not finite", 513)],
)
def test_groups_have_the_payload_of_the_cpu(xp, bits, kind, n):
    assert_coded_as_on_the_cpu(xp, dynamiq(bits), values(kind, n))


@pytest.mark.parametrize(
    ("kind", "zeros"), [("normal", 512), ("constant", 512), ("normal", 200_000)]
)
def test_groups_share_their_bits_within_a_span(kind, zeros):
    n = SPAN + 700
    x = values(kind, n) * np.repeat(np.exp2(np.arange(n // 256 + 1) % 7), 256)[:n].astype(
        np.float32
    )
    x[512 : 512 + zeros] = 0  # with many zeros, the first span leaves planes to the next
    assert_coded_as_on_the_cpu(device.library("cupy"), dynamiq(5), x)


@pytest.mark.parametrize("kept", [slice(0, 0), slice(3, 18), slice(8, 31)])
def test_a_residual_moves_only_from_outside_of_its_chunk(xp, kept):
    on_host = [values("normal", 31, seed) for seed in range(2)]
    on_gpu = device.on(xp, on_host)
    for source, target in (on_gpu, on_host):
        by_node.move_outside(source, kept, target, 3)
    np.testing.assert_array_equal(device.off(on_gpu), on_host)
