"""A codec object gives the bits of the wire format of its name, on CPUs and GPUs."""

import itertools

import numpy as np
import pytest

from hpcai import compress
from hpcai.common.xp import float8
from hpcai.ops import native, random, wire
from hpcai.ops.reference import wire as reference
from tests.support import device
from tests.support.ops.blocks import KINDS, values

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")


@pytest.fixture(params=["kernels", "references", pytest.param("cupy", marks=pytest.mark.slow)])
def xp(request, monkeypatch):
    if request.param == "references":
        monkeypatch.setattr(native, "_native", None)
    return device.library("cupy") if request.param == "cupy" else np


def codec_of(form):
    if form in wire.STOCHASTIC:
        return getattr(compress, wire.STOCHASTIC[form])(stochastic=True)
    return getattr(compress, form)()


def round_trip(codec, x, state=0):
    return codec.decode(codec.encode(x, state)[0], x.size)


def assert_same_bits(got, expected):
    """NaNs may differ in their sign."""
    got = device.to_host(got)
    np.testing.assert_array_equal(got, expected)
    assert got[got == got].tobytes() == expected[got == got].tobytes()


@pytest.mark.parametrize("form", wire.FORMATS)
def test_an_object_has_the_bits_of_its_wire_format(form, xp):
    codec = codec_of(form)
    key = int(random.sequence(0, 0).generate_state(1)[0])
    for kind, n in itertools.product(KINDS, (1, 600)):
        x = values(kind, n)
        pieces = np.array([[0, 0, 0, n]])
        residual = np.nan_to_num(values(kind, n, seed=1), posinf=0, neginf=0) / 4
        kept = xp.array(residual)
        records = np.empty(-(-n // 256) * wire.record_bytes(form), np.uint8)

        reference.encode(form, wire.table(pieces, []), records, x, None, records, key)
        assert_same_bits(codec.encode(xp.array(x), 0)[0][0].view(np.uint8), records)

        reference.encode(form, wire.table(pieces, []), records, x, residual, records, key)
        payload, _ = codec.keep(xp.array(x), kept, 0)
        assert_same_bits(payload[0].view(np.uint8), records)
        np.testing.assert_array_equal(device.to_host(kept), residual)  # up to the signs of zeros

        decoded = np.empty_like(x)
        reference.decode(form, wire.table(pieces, [0]), records, decoded, 1)
        assert_same_bits(codec.decode(payload, n), decoded)
        weighted = np.float32(0.3) * decoded
        assert_same_bits(codec.put(xp.array(x), payload, 0.3), weighted)
        assert_same_bits(codec.add(xp.array(residual), payload, 0.3), residual + weighted)


def test_a_sum_of_bf16_payloads_decodes_to_the_sum_and_keeps_a_nan(xp):
    codec = compress.bf16()
    terms = np.float32([[1] * 300, [2] * 300, [4] * 299 + [np.nan]])
    total = sum(device.to_host(codec.encode(xp.array(x), None)[0][0]) for x in terms)
    decoded = codec.decode((xp.array(total),), 300)
    np.testing.assert_array_equal(device.to_host(decoded), [7] * 256 + [np.nan] * 44)


def test_1e5_survives_fp16(xp):
    decoded = round_trip(compress.fp16(), xp.full(300, 1e5, np.float32))
    np.testing.assert_allclose(device.to_host(decoded), 1e5, rtol=2.0**-11)


@pytest.mark.slow
def test_a_payload_on_another_device_is_refused():
    cupy = device.library("cupy")
    codec = compress.int8()
    for sender, receiver in ((np, cupy), (cupy, np)):
        payload, _ = codec.encode(sender.ones(9, np.float32), 0)
        with pytest.raises(TypeError, match="on one device"):
            codec.add(receiver.ones(9, np.float32), payload, 1.0)


def test_stochastic_fp8_takes_a_neighboring_level_without_bias():
    levels = np.arange(127, dtype=np.uint8).view(float8).astype(np.float32)
    below = np.tile(levels[:-1], 2)
    steps = np.tile(np.diff(levels), 2)
    signs = np.repeat(np.float32([1, -1]), 126)
    block = np.append(signs * (below + steps / 4), np.float32([448, -448, 0, 1]))
    decoded = round_trip(compress.fp8(stochastic=True), np.tile(block, 4000)).reshape(-1, 256)
    assert (decoded[:, 252:] == block[252:]).all()
    steps_up = (signs * decoded[:, :252] - below) / steps
    assert np.unique(steps_up).tolist() == [0, 1]
    np.testing.assert_allclose(steps_up.mean(0), 0.25, atol=0.04)
