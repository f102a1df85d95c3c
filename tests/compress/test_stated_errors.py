"""The docstrings of the floating-point codecs state their largest errors."""

import re

import numpy as np
import pytest

from hpcai import compress


@pytest.mark.parametrize(
    "make, largest, unit",
    [(compress.bf16, 1e38, 1), (compress.fp16, 2**17, 2**17), (compress.fp8, 448, 448)],
)
def test_the_stated_error_holds_and_is_tight(make, largest, unit):
    stated = re.search(r"at most (?:2\^-(\d+)|1/(\d+)) of each value, or 2\^-(\d+)", make.__doc__)
    relative = 2.0 ** -int(stated[1]) if stated[1] else 1 / int(stated[2])
    absolute = 2.0 ** -int(stated[3]) * unit
    x = np.geomspace(absolute / 8, largest, 1 << 16).astype(np.float32)
    x[::256] = largest  # gives all blocks the same scale
    codec = make()
    payload, _ = codec.encode(x, codec.init(x))
    exact = x.astype(np.float64)
    errors = abs(codec.decode(payload, x.size) - exact)
    assert 0.9 < (errors / np.maximum(relative * exact, absolute)).max() <= 1
