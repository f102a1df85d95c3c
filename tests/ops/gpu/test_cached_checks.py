"""A GPU call like an accepted one skips the full check, and is still refused for what differs from
it.
"""

from __future__ import annotations

import numpy as np
import pytest

from hpcai.ops import signature
from hpcai.ops.gpu import cached_checks
from hpcai.ops.signature import U32, takes
from tests.support import device

pytestmark = pytest.mark.slow


@pytest.fixture
def xp():
    return device.library("cupy")


@pytest.fixture
def operation():
    @takes(
        out="T n",
        x="T n",
        other="T n",
        writes="out",
        same="out x",
        strided="other",
        where={"n % parts == 0": "whole parts"},
    )
    def combine_into(out, x, other, parts: int, key: U32):
        return "ran"

    return combine_into


def test_equal_shapes_are_checked_once(xp, operation, monkeypatch):
    checked = []
    check_array = signature._check_array
    monkeypatch.setattr(
        signature, "_check_array", lambda *args: checked.append(args) or check_array(*args)
    )
    for key in range(5):
        assert operation(*(xp.empty(4, np.float32) for _ in range(3)), 2, key) == "ran"
    assert len(checked) == 3


def test_a_repeated_pass_skips_the_check_of_a_known_dtype_only_within_its_context(xp, operation):
    x = xp.empty(4, np.float32)
    short = xp.empty(2, np.float32)
    wide = xp.empty(4, np.float64)
    operation(x, x, xp.empty(4, np.float32), 2, 0)
    with cached_checks.repeating(True):
        assert operation(x, x, short, 2, 0) == "ran"
        with pytest.raises(TypeError):
            operation(wide, x, short, 2, 0)
    with pytest.raises(ValueError, match="other"):
        operation(x, x, short, 2, 0)


def misaligned(xp):
    return xp.ndarray(4, np.float32, xp.empty(32, np.uint8).data + 1)


WRONG = {
    "dtype": (lambda xp, m: (m[:4], xp.empty(4, np.float64), m[8:12], 2, 0), TypeError, "x"),
    "shape": (lambda xp, m: (m[:4], m[4:7], m[8:12], 2, 0), ValueError, "x"),
    "strides": (lambda xp, m: (m[:4], m[12:20:2], m[8:12], 2, 0), ValueError, "contiguous"),
    "alignment": (lambda xp, m: (m[:4], misaligned(xp), m[8:12], 2, 0), ValueError, "not aligned"),
    "host array": (
        lambda xp, m: (m[:4], np.empty(4, np.float32), m[8:12], 2, 0),
        TypeError,
        "one device",
    ),
    "no array": (lambda xp, m: (m[:4], None, m[8:12], 2, 0), TypeError, "x"),
    "overlap with the end": (lambda xp, m: (m[:4], m[3:7], m[8:12], 2, 0), ValueError, "overlap"),
    "overlap with the start": (lambda xp, m: (m[3:7], m[:4], m[8:12], 2, 0), ValueError, "overlap"),
    "the same array": (lambda xp, m: (m[:4], m[4:8], m[:4], 2, 0), ValueError, "overlap"),
    "overlap of a strided array": (
        lambda xp, m: (m[14:18], m[4:8], m[8:16:2], 2, 0),
        ValueError,
        "overlap",
    ),
    "overlap of a reversed array": (
        lambda xp, m: (m[5:9], m[:4], m[11:7:-1], 2, 0),
        ValueError,
        "overlap",
    ),
    "a scalar that shapes depend on": (
        lambda xp, m: (m[:4], m[4:8], m[8:12], 3, 0),
        ValueError,
        "whole parts",
    ),
    "a scalar's type": (lambda xp, m: (m[:4], m[4:8], m[8:12], 2.0, 0), ValueError, "parts"),
    "a list as a scalar": (lambda xp, m: (m[:4], m[4:8], m[8:12], [2], 0), TypeError, "parts"),
    "a scalar's range": (lambda xp, m: (m[:4], m[4:8], m[8:12], 2, 2**32), ValueError, "key"),
}


@pytest.mark.parametrize("name", WRONG)
def test_an_accepted_call_does_not_let_a_wrong_one_pass(xp, operation, name):
    memory = xp.empty(24, np.float32)
    for other in (memory[8:12], memory[8:16:2], memory[11:7:-1]):
        for x in (memory[4:8], memory[:4]):
            assert operation(memory[:4], x, other, 2, 0) == "ran"
    arguments, error, words = WRONG[name]
    with pytest.raises(error, match=words):
        operation(*arguments(xp, memory))
