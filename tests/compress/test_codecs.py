"""The laws of codecs: shape and dtype come back, zeros are finite, payloads are as long as
promised, the residual keeps the error.
"""

import itertools

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.compress import quantize, random_k
from hpcai.compress.codec import Codec, add_decoded, encode_with_feedback, payload_bytes
from hpcai.compress.top_k_codec import largest, top_k
from hpcai.ops import native
from tests.support import device
from tests.support.compress.codecs import CODECS
from tests.support.laws import SIZES

EVERYWHERE = CODECS | {
    f"{name} on a device": device.across(codec) for name, codec in CODECS.items()
}
MORE_SIZES = (*SIZES, 255, 256, 257, 60_000)


def cases(names):
    """Mark the names of cases on a device as slow."""
    return [pytest.param(name, marks=[pytest.mark.slow] * ("device" in name)) for name in names]


def sizes_for(name):
    return (0, 1, 257, 4099) if "device" in name else MORE_SIZES


@pytest.fixture(params=["native", pytest.param("reference", marks=pytest.mark.slow)], autouse=True)
def kernels(request, monkeypatch):
    if request.param == "reference":
        if "device" in str(request.node.callspec.params.get("name")):
            pytest.skip("the same as with kernels")
        monkeypatch.setattr(native, "_native", None)
    elif not native.is_native():
        pytest.skip("native kernels are not built")


def data(n, seed=0):
    return np.random.default_rng([seed, n]).standard_t(3, size=n).astype(np.float32)


@pytest.mark.parametrize("name", cases(EVERYWHERE))
def test_shape_and_dtype_come_back_and_x_is_left_alone(name):
    codec = EVERYWHERE[name]
    for n in sizes_for(name):
        x = data(n)
        before = x.copy()
        payload, _ = codec.encode(x, codec.init(x))
        assert all(part.flags.c_contiguous for part in payload)
        y = codec.decode(payload, n)
        assert (y.shape, y.dtype) == ((n,), np.float32)
        assert x.tobytes() == before.tobytes()
        acc = np.ones(n, np.float32)
        add_decoded(codec, acc, payload, 0.5)
        np.testing.assert_allclose(acc, 1 + 0.5 * y, rtol=1e-6, atol=1e-6)
        if codec.put:
            np.testing.assert_allclose(codec.put(acc, payload, 2.0), 2 * y, rtol=1e-6)


@pytest.mark.parametrize("name", cases(EVERYWHERE))
def test_constant_tensors_stay_finite_and_zeros_stay_zero(name):
    codec = EVERYWHERE[name]
    for n, fill in itertools.product((1, 4099), (0.0, -0.0, 1.5, 1e-42, 1e37)):
        x = np.full(n, fill, np.float32)
        payload, _ = codec.encode(x, codec.init(x))
        y = codec.decode(payload, n)
        assert np.isfinite(y).all()
        assert (np.abs(y) <= np.abs(x) * (1 + 2**-7)).all()


@pytest.mark.parametrize("name", cases(EVERYWHERE))
def test_the_residual_keeps_the_encoding_error(name):
    codec = EVERYWHERE[name]
    for n in sizes_for(name):
        x = data(n)
        memory = data(n, 1) / 4
        total = x + memory
        payload, _ = encode_with_feedback(codec, x, memory, codec.init(x))
        np.testing.assert_allclose(
            codec.decode(payload, n).astype(np.float64) + memory, total, rtol=1e-5, atol=1e-6
        )


@pytest.mark.parametrize("name", cases(EVERYWHERE))
def test_payloads_are_as_long_as_promised_whatever_the_values(name):
    codec = EVERYWHERE[name]
    n = 60_000
    promised = {
        "bf16": 516 * 235,
        "fp16": 516 * 235,
        "int8": 260 * 235,
        "int4": 132 * 235,
        "fp8": 260 * 235,
        "sign": 36 * 235,
        "dynamiq": 21 * 235 + 32 * 1020,  # 5 bits for each element of 235 blocks, in whole planes
        "dynamiq:3": 21 * 235 + 32 * 550,
        "top_k": 8 * 600,
        "top_k all": 8 * n,
        "random_k": (64 * 4 + 4) * 94,
    }[name.removesuffix(" on a device").removesuffix(" stochastic")]
    for x in (
        data(n),
        np.zeros(n, np.float32),
        np.full(n, np.nan, np.float32),
        np.arange(n, dtype=np.float32),
    ):
        assert payload_bytes(codec.encode(x, codec.init(x))[0]) == promised


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("name", cases(name for name in EVERYWHERE if "random_k" not in name))
def test_a_nan_is_not_lost(name):
    codec = EVERYWHERE[name]
    x = data(5000)
    x[1234] = np.nan
    payload, _ = codec.encode(x, codec.init(x))
    assert np.isnan(codec.decode(payload, x.size)[1234])


def test_top_k_equals_the_sorted_choice_and_ties_go_to_the_lowest_index():
    for n, ratio in (
        (1, 0.01),
        (3, 0.5),
        (1000, 0.01),
        (40_000, 0.001),
        (40_000, 0.01),
        (40_000, 0.3),
    ):
        k = max(1, round(ratio * n))
        for x in (
            data(n),
            np.zeros(n, np.float32),
            np.round(data(n)),
            np.full(n, -2, np.float32),
            np.sort(data(n)),
        ):
            expected = np.sort(np.lexsort((np.arange(n), -np.abs(x)))[:k])
            index, value = largest(x, k)
            np.testing.assert_array_equal(index, expected)
            np.testing.assert_array_equal(value, x[expected])


def test_random_k_takes_other_blocks_each_time_and_the_same_on_all_ranks():
    codec = random_k(0.1, seed=7)
    x = data(60_000)
    state = codec.init(x)
    seen = set()
    for _ in range(60):
        payload, state = codec.encode(x, state)
        again, _ = random_k(0.1, seed=7).encode(x, state - 1)
        assert payload[1].tobytes() == again[1].tobytes()
        seen |= set(payload[1].tolist())
    assert len(seen) > 900


@pytest.mark.parametrize("name", cases(name for name in EVERYWHERE if EVERYWHERE[name].summable))
def test_the_sum_of_payloads_decodes_to_the_sum_of_decodes(name):
    codec = EVERYWHERE[name]

    def program(comm):
        x = data(5000, comm.rank)
        payload, _ = codec.encode(x, codec.init(x))
        decoded = codec.decode(payload, x.size)
        comm.allreduce(payload[0])
        return decoded, codec.decode(payload, x.size)

    results = threads.run(3, program)
    total = sum(decoded.astype(np.float64) for decoded, _ in results)
    np.testing.assert_allclose(results[0][1], total, rtol=2**-8, atol=1e-6)


WHOLE = Codec(
    "integers",
    lambda x, state: ((np.trunc(x),), state + 1),
    lambda payload, n: payload[0],
    init=lambda x: 0,
)


def test_a_custom_codec_adds_the_residual_once_and_keeps_the_exact_error():
    """Three arrays, by hand, in numbers that f32 has: truncated are 1.75, -0.75 and 2.25, then what
    these leave and more.
    """
    memory = np.float32([0.5, -0.25, -0.75])
    state = 0
    for x, sent, left in (
        ([1.25, -0.5, 3.0], [1, 0, 2], [0.75, -0.75, 0.25]),
        ([0.5, -0.5, 0.5], [1, -1, 0], [0.25, -0.25, 0.75]),
        ([0.0, 0.0, 8.5], [0, 0, 9], [0.25, -0.25, 0.25]),
    ):
        passed = np.float32(x)
        payload, state = encode_with_feedback(WHOLE, passed, memory, state)
        assert payload[0].tolist() == sent
        assert memory.tolist() == left
        assert passed.tolist() == x
    assert state == 3


@pytest.mark.parametrize("weight", [1.0, 0.5, -2.0])
def test_a_custom_codec_is_added_with_its_weight(weight):
    acc = np.float32([1, 2, 3])
    assert add_decoded(WHOLE, acc, (np.float32([4, -8, 0]),), weight) is acc
    assert acc.tolist() == [1 + 4 * weight, 2 - 8 * weight, 3]


COUNTS = [
    # one at least, all at most
    *[
        (1, 0.01, 1),
        (10, 0.01, 1),
        (49, 0.01, 1),
        (2, 0.25, 1),
        (10, 1.0, 10),
        (1, 1.0, 1),
        (7, 0.999, 7),
        (5000, 1.0, 5000),
    ],
    # the nearest, near one and far from it, below a thousand elements and above
    *[
        (1000, 0.0126, 13),
        (1000, 0.0123, 12),
        (1000, 0.00346, 3),
        (1000, 0.00354, 4),
        (10, 0.14, 1),
        (10, 0.16, 2),
    ],
    *[
        (2000, 0.00135, 3),
        (2000, 0.00115, 2),
        (60_000, 0.001264, 76),
        (60_000, 0.001256, 75),
        (100_000, 0.0002, 20),
    ],
    # of two that are as near the even one: ratios that f64 has exactly
    *[
        (2, 0.75, 2),
        (3, 0.5, 2),
        (5, 0.5, 2),
        (7, 0.5, 4),
        (10, 0.25, 2),
        (14, 0.25, 4),
        (20, 0.125, 2),
        (28, 0.125, 4),
    ],
    *[
        (5001, 0.5, 2500),
        (5003, 0.5, 2502),
        (65_540, 0.125, 8192),
        (65_548, 0.125, 8194),
        (2**16 + 2, 0.25, 16_384),
    ],
]


@pytest.mark.parametrize("n, ratio, kept", COUNTS)
def test_top_k_keeps_the_nearest_whole_number_and_one_at_least(n, ratio, kept):
    x = np.arange(1.0, n + 1, dtype=np.float32)
    memory = np.zeros(n, np.float32)
    codec = top_k(ratio)
    for payload in (codec.encode(x, None)[0], encode_with_feedback(codec, x, memory, None)[0]):
        assert {part.size for part in payload} == {kept}
        assert payload[0].tolist() == list(range(n - kept, n))
        assert np.count_nonzero(codec.decode(payload, n)) == kept
    assert np.count_nonzero(memory) == n - kept


@pytest.mark.parametrize(
    "n, ratio, kept", [(blocks, ratio, kept) for blocks, ratio, kept in COUNTS if blocks < 1001]
)
def test_random_k_keeps_the_nearest_whole_number_of_blocks_and_one_at_least(n, ratio, kept):
    """The last of n blocks has one element."""
    x = np.ones(64 * (n - 1) + 1, np.float32)
    codec = random_k(ratio)
    (values, drawn), _ = codec.encode(x, codec.init(x))
    assert (values.shape, drawn.shape) == ((kept, 64), (kept,))
    assert len(set(drawn.tolist())) == kept
    assert np.count_nonzero(codec.decode((values, drawn), x.size)) == 64 * kept - 63 * (
        n - 1 in drawn
    )


def test_of_nothing_nothing_is_kept():
    for codec in (top_k(1.0), random_k(1.0)):
        payload, _ = codec.encode(np.empty(0, np.float32), codec.init(np.empty(0, np.float32)))
        assert {part.size for part in payload} == {0}


@pytest.mark.parametrize("make", [quantize.int8, quantize.int4, quantize.fp8])
def test_only_a_stochastic_codec_rounds_at_random_by_seed_and_step(make):
    def bytes_of(codec, state):
        return codec.encode(x, state)[0][0].tobytes()

    x = data(1000)
    assert make(stochastic=True).encode(x, 5)[1] == 6
    assert make().encode(x, 5)[1] == 5
    assert bytes_of(make(), 0) == bytes_of(make(), 1) == bytes_of(make(seed=1), 0)
    seeded = make(stochastic=True, seed=1)
    assert bytes_of(seeded, 0) == bytes_of(make(stochastic=True, seed=1), 0) != bytes_of(make(), 0)
    assert (
        len({bytes_of(seeded, 0), bytes_of(seeded, 1), bytes_of(make(stochastic=True, seed=2), 0)})
        == 3
    )
