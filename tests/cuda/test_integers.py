"""Sums of integers have the CPU's bits on a device."""

from __future__ import annotations

import numpy as np
import pytest

from hpcai.ops import integers
from hpcai.ops.blocks import block_count
from tests.support.kernels.launched import assert_same, needs_compiler
from tests.support.ops.blocks import KINDS, values

pytestmark = [needs_compiler, pytest.mark.filterwarnings("ignore::RuntimeWarning")]


@pytest.mark.parametrize("kind", KINDS)
def test_lanes(xp, kind):
    for n in (1, 255, 1000, 2305):
        x = values(kind, n)
        memory = values("normal", n, 1)
        tops = np.empty(block_count(n), np.float32)
        assert_same(xp, integers.block_absmax_into, [tops, x, memory], [0, 2], exact=True)
        scales = integers.block_absmax_into(tops, x, memory) / np.float32(60)
        for lane in (np.uint8, np.uint16):
            lanes = np.random.default_rng(n).integers(0, 200, n).astype(lane)
            assert_same(
                xp, integers.encode_lanes_into, [lanes, scales, memory, 63], [0, 2], exact=True
            )
            assert_same(xp, integers.decode_lanes_into, [x, lanes, scales, 63, 2], [0], exact=True)
