"""The operations of dynamiq: the kernels and a device give the reference's bytes, and invalid
widths are refused.
"""

import numpy as np
import pytest

from hpcai.compress.dynamiq_codec import dynamiq
from hpcai.ops import groups, native
from tests.support import device
from tests.support.ops.lossless import KINDS, SIZES, values


def results(codec, x):
    """The bytes of all that a codec computes, with one NaN for all."""
    memory = np.float32(0.25) * np.roll(x, 1)
    acc = np.ones_like(x)
    plain = codec.encode(x, None)[0]
    kept = codec.keep(x, memory, None)[0]
    floats = [memory, codec.decode(plain, x.size), codec.add(acc, kept, -0.5)]
    return [
        plain[0].tobytes(),
        kept[0].tobytes(),
        *(np.where(np.isnan(y), np.nan, y).tobytes() for y in floats),
    ]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("bits", [3, 5, 8])
@pytest.mark.parametrize("kind", KINDS)
def test_kernels_give_the_bytes_of_the_reference(kind, bits, monkeypatch):
    computed = [results(dynamiq(bits), values(kind, n)) for n in SIZES]
    monkeypatch.setattr(native, "_native", None)
    assert computed == [results(dynamiq(bits), values(kind, n)) for n in SIZES]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("kind", ["heavy tails", "rows of zeros", "constant", "some special"])
def test_a_device_gives_the_same_bytes(kind):
    x = values(kind, 2821)
    assert results(device.across(dynamiq()), x) == results(dynamiq(), x)


@pytest.mark.parametrize("widths", [[1, 2], [9, 0], [5, 5]])
def test_invalid_widths_are_refused(widths):
    arrays = (
        np.zeros((9, 32), np.uint8),
        np.ones(2, np.float32),
        np.ones((2, 16), np.uint8),
        np.uint8(widths),
    )
    x = np.ones(300, np.float32)
    with pytest.raises(
        ValueError, match="expected widths of 0 or 2 to 8 bits with a sum of at most 9"
    ):
        groups.decode_groups_into(x, *arrays, 1.0, False)
    with pytest.raises(ValueError, match="expected widths"):
        groups.encode_groups_into(*arrays, x, False)
