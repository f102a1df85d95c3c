"""The emulator shows what a GPU leaves to chance, and what it would do for ever."""

from __future__ import annotations

import numpy as np
import pytest

from tests.cuda.emulator import compiled_text
from tests.support.kernels.launched import needs_compiler

pytestmark = needs_compiler

TEXT = """
extern "C" __global__ void turned(int* out, const int* x, bool waits) {
    __shared__ int all[64];
    all[threadIdx.x] = x[threadIdx.x];
    if (waits) __syncthreads();
    out[threadIdx.x] = all[blockDim.x - 1 - threadIdx.x];
}
extern "C" __global__ void sums(int* out, unsigned mask) {
    int sum = threadIdx.x;
    for (int other = 16; other; other /= 2) sum += __shfl_xor_sync(mask, sum, other);
    out[threadIdx.x] = sum;
}
extern "C" __global__ void early(int* out) {
    if (threadIdx.x < 40) return;
    __syncthreads();
    out[0] = 1;
}
extern "C" __global__ void counted(int* count, bool whole) {
    if (whole) atomicAdd(count, 1);
    else {
        const int before = *count;
        __syncwarp();
        *count = before + 1;
    }
}
extern "C" __global__ void bits(unsigned* out, unsigned long n, float factor) {
    out[0] = __ballot_sync(0xffffffffu, threadIdx.x % 3 == 0);
    out[1] = unsigned(float(n) * factor);
}
struct alignas(16) Four { int element[4]; };
extern "C" __global__ void four(int* out, const Four* x) { out[0] = x->element[3]; }
"""


@pytest.fixture(scope="module")
def module():
    return compiled_text(TEXT)


@pytest.mark.smoke
def test_a_missing_barrier_shows(module):
    x = np.arange(64, dtype=np.int32)
    out = np.zeros(64, np.int32)
    module.launch("turned", 1, 64, [out, x, True])
    assert out.tolist() == x[::-1].tolist()
    for seed in range(3):
        module.launch("turned", 1, 64, [out, x, False], seed=seed)
        assert out.tolist() != x[::-1].tolist()


def test_a_wrong_mask_is_named(module):
    out = np.zeros(64, np.int32)
    module.launch("sums", 1, 64, [out, np.uint32(0xFFFFFFFF)])
    assert out.tolist() == [496] * 32 + [1520] * 32
    with pytest.raises(
        RuntimeError, match="mask 0000ffff, in which lane .. is not|which is not in mask 0000ffff"
    ):
        module.launch("sums", 1, 32, [out, np.uint32(0xFFFF)])
    module.launch("sums", 1, 32, [out, np.uint32(0xFFFFFFFF)])  # as if nothing had been


def test_waiting_for_finished_threads_is_reported(module):
    with pytest.raises(
        RuntimeError, match="waits in __syncthreads for ever; 40 of 64 threads have ended"
    ):
        module.launch("early", 1, 64, [np.zeros(1, np.int32)])


def test_blocks_and_atomic_operations(module):
    count = np.zeros(1, np.int32)
    module.launch("counted", (3, 2), (16, 2), [count, True])
    assert count[0] == 192
    module.launch("counted", 1, 32, [count, False])
    assert count[0] == 193  # all lanes had read before one wrote


def test_a_load_of_16_bytes_at_a_wrong_address_is_named(module):
    x = np.arange(12, dtype=np.int32)
    out = np.zeros(1, np.int32)
    begin = -x.ctypes.data % 16 // 4
    module.launch("four", 1, 1, [out, x[begin:]])
    assert out[0] == begin + 3
    with pytest.raises(
        RuntimeError, match="thread 0: uses memory at .*, which is no multiple of 16"
    ):
        module.launch("four", 1, 1, [out, x[begin + 1 :]])


def test_arguments_have_just_the_parameters_types(module):
    out = np.zeros(2, np.uint32)
    module.launch("bits", 1, 32, [out, 10, np.float32(0.5)])
    assert out.tolist() == [0x49249249, 5]
    for arguments, words in (
        ([out, 10, 0.5], "argument 2 of kind f4"),
        ([out, np.int32(10), np.float32(1)], "argument 1 of kind u8"),
        ([out, 10], "takes 3 arguments, got 2"),
    ):
        with pytest.raises(TypeError, match=words):
            module.launch("bits", 1, 32, arguments)
