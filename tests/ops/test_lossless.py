"""The lossless codec: every bit comes back, the kernels write the reference's bytes, and damaged
payloads are refused.
"""

import numpy as np
import pytest

from hpcai.core.xp import DTYPES
from hpcai.ops.lossless import decode_lossless_into, encode_lossless_into, longest_payload
from hpcai.ops.reference import lossless as reference
from tests.support import device

SIZES = (0, 1, 2, 7, 9, 17, 63, 64, 65, 255, 256, 257, 300, 1023, 2821)
SPECIAL = np.uint32(
    [
        0,
        1 << 31,
        1,
        0x80010000,
        0x007FFFFF,
        0x7F800000,
        0xFF800000,
        0x7FC00000,
        0xFFC12345,
        0x7F810001,
        0x7F7FFFFF,
    ]
)
KINDS = {
    "normal": lambda rng, x: x,
    "heavy tails": lambda rng, x: x * np.exp(4 * rng.normal(size=x.size)),
    "few zeros": lambda rng, x: x * (rng.random(x.size) > 0.02),
    "many zeros": lambda rng, x: np.where(rng.random(x.size) < 0.7, 0, x),
    "rows of zeros": lambda rng, x: np.where(np.arange(x.size) // 400 % 2, 0, x),
    "constant": lambda rng, x: np.ones_like(x),
    "widened": lambda rng, x: x.astype(DTYPES["bf16"]),
    "subnormal": lambda rng, x: x * 1e-38,
    "huge": lambda rng, x: x * 5e37,
    "special": lambda rng, x: rng.choice(SPECIAL, x.size).view(np.float32),
    "some special": lambda rng, x: np.where(
        rng.random(x.size) < 0.03, rng.choice(SPECIAL, x.size).view(np.float32), x
    ),
    "random bits": lambda rng, x: rng.integers(0, 2**32, x.size, np.uint32).view(np.float32),
}


def values(kind, n, dtype="f32", seed=0):
    """bf16 is the upper half of the f32, so that NaNs keep their bits."""
    rng = np.random.default_rng([seed, n])
    x = KINDS[kind](rng, rng.standard_normal(n, np.float32)).astype(np.float32)
    return x if dtype == "f32" else (x.view(np.uint32) >> 16).astype(np.uint16).view(DTYPES["bf16"])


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
