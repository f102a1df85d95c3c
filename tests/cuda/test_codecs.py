"""The codecs of kernels/cuda/codecs.cu equal the CPU's, bit for bit, on hard values, odd lengths
and unaligned starts.
"""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from hpcai.ops import blocks
from hpcai.ops.reference import codecs
from tests.cuda.emulator import CUDA, compiled, compiled_text
from tests.support.kernels.launched import needs_compiler, placed, shapes
from tests.support.ops.blocks import KINDS, values

pytestmark = [needs_compiler, pytest.mark.filterwarnings("ignore::RuntimeWarning")]


@pytest.fixture(scope="module")
def kernels():
    return compiled([CUDA / "codecs.cu"])


@pytest.mark.parametrize("key", [None, 12345])
@pytest.mark.parametrize("with_memory", [False, True])
@pytest.mark.parametrize("form", blocks.FORMATS)
def test_encode_and_decode(kernels, form, with_memory, key):
    for kind, (n, offset, grid, block, seed) in zip(itertools.cycle(KINDS), shapes(warps=True)):
        x = placed(values(kind, n), offset)
        memory = placed(values("normal", n, 1) * np.float32(0.1), offset) if with_memory else None
        kept = None if memory is None else memory.copy()
        scales = np.empty(blocks.block_count(n), np.float32)
        packed = np.empty(blocks.packed_bytes(n, form), np.uint8)
        count = codecs.encode_blocks_into(scales, packed, x, form, kept, key)

        got = placed(scales * 0, offset)
        bytes_ = placed(packed * 0, offset)
        bad = np.zeros(1, np.uint32)
        arguments = [
            x,
            0 if memory is None else memory,
            n,
            got,
            bytes_,
            key is not None,
            np.uint32(key or 0),
            bad,
        ]
        kernels.launch(f"encode_{form}", grid, block, arguments, seed=seed)
        np.testing.assert_array_equal(got, scales)
        np.testing.assert_array_equal(bytes_, packed)
        assert bad[0] == count
        if memory is not None:
            np.testing.assert_array_equal(memory, kept)

        for operation, weight in (("decode", 1.0), ("add", 1 / 3)):
            out = placed(values("normal", n, 2), offset)
            reference_value = codecs.decode_blocks_into(
                out.copy(), scales, packed, form, weight, operation == "add"
            )
            kernels.launch(
                f"{operation}_{form}",
                grid,
                block,
                [out, n, got, bytes_, np.float32(weight)],
                seed=seed,
            )
            np.testing.assert_array_equal(out, reference_value)


WARP_MAX = """
#define __reduce_max_sync is_not_available
#include "warp.hpp"
extern "C" __global__ void warp_max(unsigned* x) { x[threadIdx.x] = hpcai::Warp::max(x[threadIdx.x]); }
"""


def test_before_sm_80_every_lane_gets_the_maximum_from_any_lane():
    x = np.random.default_rng(0).integers(0, 2**31, (32, 32), np.uint32)
    # warp i has its maximum in lane i; a signed comparison would miss it
    x[np.diag_indices(32)] += np.uint32(2**31)
    expected = np.repeat(x.max(1), 32)
    compiled_text(WARP_MAX, (("__CUDA_ARCH__", "750"),)).launch("warp_max", 1, 1024, [x])
    np.testing.assert_array_equal(x.ravel(), expected)
