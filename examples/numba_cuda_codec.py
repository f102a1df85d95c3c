"""A codec of 2 bits an element, as Numba CUDA kernels on cupy arrays.

    pip install 'numba-cuda[cu13]'
    mpirun -n 2 python -m hpcai.train --device cuda --compress examples/numba_cuda_codec.py:make

A block of 256 elements has a scale, its mean magnitude. Each element is rounded to the nearest of
-2, -0.5, 0.5 and 2 scales.
"""

import warnings

import cupy
from numba import cuda, float32

from hpcai.compress.codec import Codec

warnings.filterwarnings("ignore", ".*Grid size")  # Numba warns of each short array

THREADS = 64
# Thread t takes the elements t, t + 64, t + 128 and t + 192, so that loads are coalesced, and
# writes one byte.
BLOCK = 4 * THREADS


@cuda.jit
def encode_kernel(scales, codes, x):
    """Write a block's scale and codes."""
    sums = cuda.shared.array(THREADS, float32)
    block = cuda.blockIdx.x
    thread = cuda.threadIdx.x
    start = block * BLOCK
    stop = min(start + BLOCK, x.size)
    own = float32(0)
    for i in range(start + thread, stop, THREADS):
        own += abs(x[i]) / float32(stop - start)  # dividing first, the sum does not overflow
    sums[thread] = own
    cuda.syncthreads()
    scale = float32(0)
    for other in range(THREADS):  # in a fixed order: atomic additions would differ from run to run
        scale += sums[other]
    byte = 0
    for k, i in enumerate(range(start + thread, stop, THREADS)):
        byte |= (int(x[i] < 0) + 2 * int(abs(x[i]) > float32(1.25) * scale)) << 2 * k
    codes[block * THREADS + thread] = byte
    if thread == 0:
        scales[block] = scale


@cuda.jit
def add_kernel(acc, scales, codes, weight):
    """Add weight * a block's decoded values to acc."""
    block = cuda.blockIdx.x
    thread = cuda.threadIdx.x
    start = block * BLOCK
    byte = codes[block * THREADS + thread]
    for k, i in enumerate(range(start + thread, min(start + BLOCK, acc.size), THREADS)):
        code = byte >> 2 * k
        magnitude = weight * scales[block] * float32(2 if code & 2 else 0.5)
        acc[i] += -magnitude if code & 1 else magnitude


def launch(kernel, blocks, *arguments):
    """Queue a kernel on cupy's current stream, which orders it with hpcai's work.

    With sync=False the host does not wait.
    """
    if blocks:  # a rank's chunk may be empty
        stream = cuda.external_stream(cupy.cuda.get_current_stream().ptr)
        views = [
            cuda.as_cuda_array(x, sync=False) if isinstance(x, cupy.ndarray) else x
            for x in arguments
        ]
        kernel[blocks, THREADS, stream](*views)


def encode(x, state):
    """Return the payload of x. Its arrays come from cupy's pool, the widest dtype first."""
    blocks = (x.size + BLOCK - 1) // BLOCK
    scales = cupy.empty(blocks, cupy.float32)
    codes = cupy.empty(blocks * THREADS, cupy.uint8)
    launch(encode_kernel, blocks, scales, codes, x)
    return (scales, codes), state


def add(acc, payload, weight):
    """Add weight * the decoded payload to acc, in one pass."""
    scales, codes = payload
    launch(add_kernel, scales.size, acc, scales, codes, cupy.float32(weight))
    return acc


def decode(payload, n):
    """Return the n decoded values."""
    return add(cupy.zeros(n, cupy.float32), payload, 1.0)


def make():
    """Return the codec. hpcai adds error feedback and the collective."""
    return Codec("two bits", encode, decode, add=add, cut=BLOCK)
