"""The lossless codec: every bit comes back, the kernels write the reference's bytes, and damaged
payloads are refused.
"""

import numpy as np
import pytest

from hpcai.common.xp import DTYPES
from hpcai.ops.lossless import decode_lossless_into, encode_lossless_into, longest_payload
from hpcai.ops.reference import lossless as reference
from tests.support import device
from tests.support.ops.lossless import KINDS, SIZES, values


def encoded(x, encode=encode_lossless_into):
    payload = np.empty(longest_payload(x.size, x.itemsize), np.uint8)
    return payload[: encode(payload, x)].copy()


@pytest.mark.parametrize("dtype", ["f32", "bf16"])
@pytest.mark.parametrize("kind", KINDS)
def test_every_bit_comes_back_and_the_payload_is_the_reference_s(kind, dtype):
    for n in SIZES:
        x = values(kind, n, dtype)
        payload = encoded(x)
        out = np.ones_like(x)
        assert payload.tobytes() == encoded(x, reference.encode_lossless_into).tobytes()
        assert reference.decode_lossless_into(out, payload)
        assert (
            out.tobytes() == decode_lossless_into(np.ones_like(x), payload).tobytes() == x.tobytes()
        )


def test_every_bf16_comes_back_in_order_and_shuffled():
    for bits in (
        np.arange(1 << 16, dtype=np.uint16),
        np.random.default_rng(0).permutation(1 << 16).astype(np.uint16),
    ):
        x = bits.view(DTYPES["bf16"])
        assert decode_lossless_into(np.empty_like(x), encoded(x)).tobytes() == x.tobytes()


@pytest.mark.parametrize(
    "kind, dtype, least",
    [
        ("normal", "f32", 1.195),
        ("normal", "bf16", 1.48),
        ("widened", "f32", 2.9),
        ("many zeros", "f32", 3.4),
        ("random bits", "f32", 0.999),
    ],
)
def test_payloads_are_as_short_as_documented(kind, dtype, least):
    x = values(kind, 1 << 14, dtype)
    assert x.nbytes / encoded(x).size >= least


@pytest.mark.parametrize("dtype", ["f32", "bf16"])
@pytest.mark.parametrize("kind", ["normal", "many zeros", "random bits"])
def test_a_damaged_payload_is_refused_or_decoded_as_the_reference_does(kind, dtype):
    """Under AddressSanitizer this also shows that the kernel stays within its arrays."""
    rng = np.random.default_rng(0)
    x = values(kind, 900, dtype)
    payload = encoded(x)
    out = np.empty_like(x)
    expected = np.empty_like(x)
    for other in (
        payload[:0],
        payload[:1],
        payload[:-1],
        payload[:300],
        np.append(payload, payload[:1]),
        np.tile(payload, 3),
    ):
        with pytest.raises(
            ValueError,
            match=r"expected the lossless payload of b?float\d+\[900\], got \d+ other bytes",
        ):
            decode_lossless_into(out, other.copy())
    for _ in range(25):
        damaged = payload.copy()
        damaged[rng.integers(0, rng.choice([40, payload.size]), 2)] = rng.choice(
            [0, 1, 2, 3, 4, 8, 9, 255], 2
        )
        if reference.decode_lossless_into(expected, damaged):
            assert decode_lossless_into(out, damaged).tobytes() == expected.tobytes()
        else:
            with pytest.raises(ValueError, match="expected the lossless payload"):
                decode_lossless_into(out, damaged)


@pytest.mark.slow
def test_other_arrays_are_refused():
    payload = np.empty(41, np.uint8)
    x = np.ones(10, np.float32)
    with pytest.raises(TypeError, match="expected a payload of at least"):
        encode_lossless_into(payload[:40], x)
    with pytest.raises(TypeError, match="expected x of f32 or bf16"):
        encode_lossless_into(payload, x.astype(np.float16))
    with pytest.raises(TypeError, match="encode_lossless_into: expected numpy arrays"):
        encode_lossless_into(*device.on(device.library("cupy"), [payload, x]))
