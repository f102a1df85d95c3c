"""What codecs do not take: arrays, and payloads of another form, which come from elsewhere."""

from functools import partial

import numpy as np
import pytest

from hpcai import compress
from hpcai.compress import codec, quantize, top_k
from hpcai.compress.random_k_codec import BLOCK, random_k
from tests.support.compress.codecs import CODECS
from tests.support.guarded import assert_checked

N = 700


def x(seed=0):
    return np.random.default_rng(seed).normal(size=N).astype(np.float32)


def payload_of(under_test):
    payload, _ = under_test.encode(x(), under_test.init(x()))
    return {f"part{i}": part for i, part in enumerate(payload)}


def as_long(under_test):
    """Arrays one shorter or longer of which payloads have the same form."""

    def form(n):
        return [
            (part.shape, part.dtype)
            for part in under_test.encode(np.ones(n, np.float32), under_test.init(x()))[0]
        ]

    return {
        ("out", f"first dim {fault}")
        for fault, n in (("short", N - 1), ("long", N + 1))
        if form(n) == form(N)
    }


def with_payload(way, out, **passed):
    way(out, gathered(passed), 0.5)


def gathered(arrays):
    return tuple(value for name, value in sorted(arrays.items()) if name.startswith("part"))


@pytest.mark.parametrize("name", CODECS)
def test_arrays_that_are_not_flat_f32_are_refused(name):
    under_test = CODECS[name]
    alone = {("x", fault) for fault in ("first dim short", "first dim long", "empty")}
    assert_checked(
        lambda x: under_test.encode(x, under_test.init(np.zeros(N, np.float32))),
        {"x": x()},
        right=alone,
    )
    if under_test.keep is not None:
        state = under_test.init(x())
        assert_checked(
            lambda x, memory: under_test.keep(x, memory, state),
            {"x": x(), "memory": x(1)},
            writes=["memory"],
        )


@pytest.mark.parametrize("name", CODECS)
def test_payloads_of_another_form_are_refused(name):
    under_test = CODECS[name]
    payload = payload_of(under_test)
    limits = {
        part: -(-N // BLOCK) if name.startswith("random") else N
        for part, value in payload.items()
        if value.dtype == np.uint32
    }
    assert_checked(lambda **passed: under_test.decode(gathered(passed), N), payload, limits=limits)
    for way in (under_test.put, under_test.add):
        if way is not None:
            call = partial(with_payload, way)
            assert_checked(
                call,
                {"out": x(), **payload},
                writes=["out"],
                limits=limits,
                right=as_long(under_test),
            )


@pytest.mark.parametrize("name", CODECS)
def test_invalid_payloads_are_refused(name):
    under_test = CODECS[name]
    parts = gathered(payload_of(under_test))
    for bad, got in [(None, "NoneType"), (list(parts), "list"), ((), 0), (parts[:1] * 3, 3)]:
        with pytest.raises(TypeError, match=f"a payload of {under_test.name} .* got {got}$"):
            under_test.decode(bad, N)
    for n in (N * 10, 0):
        with pytest.raises((TypeError, ValueError)):
            under_test.decode(parts, n)
    with pytest.raises((TypeError, ValueError)):
        under_test.decode(parts, -1)


def test_every_codec_is_tried_here():
    factories = {name for name in compress.__all__ if name not in ("Codec", "payload_bytes")}
    assert factories - {"dynamiq"} == {
        "bf16",
        "fp16",
        "int8",
        "int4",
        "fp8",
        "sign",
        "top_k",
        "random_k",
    }
    assert compress.__doc__
    assert codec.Codec._fields[1:3] == ("encode", "decode")


def test_hyper_parameters_have_names_and_ranges():
    for make in (quantize.int8, quantize.int4, quantize.fp8):
        for seed in (-1, 0.5, None):
            with pytest.raises((TypeError, ValueError), match="a seed is .* got"):
                make(stochastic=True, seed=seed)
    with pytest.raises(ValueError, match="a seed is .* got"):
        random_k(0.5, seed=-1)
    for make in (top_k, random_k):
        for ratio in (0, -1, 1.5, np.nan, np.inf, "0.1", None, True):
            with pytest.raises(ValueError, match="expected ratio to be above 0 and up to 1, got"):
                make(ratio)
