"""examples/numba_cuda_codec.py for test_numba_cuda.py, which runs this file in processes of its
own.

`--compress THIS_FILE:make` is the example's codec, and `python THIS_FILE laws` or `compile` checks
it. With NUMBA_ENABLE_CUDASIM=1 Numba's simulator runs the kernels. It knows neither streams nor
device memory, so a launch copies cupy's arrays to the host and back; it fails if a GPU would run it
on another stream than cupy's, or let the host wait.
"""

import importlib
import os
import re
import runpy
import sys
import threading
from pathlib import Path
from typing import Any, NamedTuple

import cupy
import numpy as np

from hpcai.compress.codec import add_decoded, encode_with_feedback, payload_bytes
from tests.compress import two_bits

# its .pth file is not read from a folder in PYTHONPATH
importlib.import_module("_numba_cuda_redirector")
cuda: Any = importlib.import_module("numba.cuda")
assert cuda.implementation == "NVIDIA"

MAX_THREADS = 4096
"""The simulator runs some thousand threads a second."""


class View(NamedTuple):
    """What cuda.as_cuda_array returns here."""

    array: Any


def bridge_simulator():
    simulated = importlib.import_module("numba.cuda.simulator.kernel").FakeCUDAKernel
    configure = simulated.__getitem__
    one_launch = threading.Lock()

    def as_cuda_array(array, sync=True):
        assert not sync, "the host would wait for the stream"
        return View(array)

    def configured(kernel, configuration):
        blocks, threads, stream = configuration
        assert 0 < blocks * threads < MAX_THREADS

        def launch(*arguments):
            assert stream == ("external", cupy.cuda.get_current_stream().ptr)
            assert all(isinstance(x, (View, np.generic)) for x in arguments), (
                "Numba would copy an array, or wait for it"
            )
            on_host = [x.array.get() if isinstance(x, View) else x for x in arguments]
            with one_launch:
                configure(kernel, (blocks, threads))(*on_host)
            for x, written in zip(arguments, on_host, strict=True):
                if isinstance(x, View):
                    x.array.set(written)

        return launch

    cuda.as_cuda_array = as_cuda_array
    simulated.__getitem__ = configured
    cuda.external_stream = lambda address: ("external", address)


if os.environ.get("NUMBA_ENABLE_CUDASIM") == "1":
    bridge_simulator()
example = runpy.run_path(str(Path(__file__).parents[2] / "examples/numba_cuda_codec.py"))
make = example["make"]


def check_against_oracle(x):
    """Return the decoded x, after comparing the payload and the decoded values with the oracle's."""
    codec = make()
    on_device = cupy.asarray(x)
    payload, _ = codec.encode(on_device, codec.init(on_device))
    decoded = codec.decode(payload, x.size).get()
    expected, _ = two_bits.encode(x, None)
    for actual, wanted in zip(payload, expected, strict=True):
        np.testing.assert_array_equal(actual.get(), wanted, strict=True)
    np.testing.assert_array_equal(decoded, two_bits.decode(expected, x.size), strict=True)
    assert on_device.get().tobytes() == x.tobytes()
    assert payload_bytes(payload) == 68 * -(-x.size // 256)
    return decoded


def check_laws():
    codec = make()
    rng = np.random.default_rng(0)
    for n in (0, 1, 63, 256, 257, 600):
        x = rng.standard_t(3, n).astype(np.float32)
        decoded = check_against_oracle(x)
        # error feedback needs less than 1
        assert n == 0 or np.linalg.norm(x - decoded) < 0.7 * np.linalg.norm(x)
    parts = [check_against_oracle(part) for part in (x[: codec.cut], x[codec.cut :])]
    np.testing.assert_array_equal(np.concatenate(parts), decoded)

    memory = rng.normal(size=x.size).astype(np.float32)
    residual = cupy.asarray(memory)
    payload, _ = encode_with_feedback(codec, cupy.asarray(x), residual, None)
    delivered = add_decoded(codec, cupy.asarray(np.ones_like(x)), payload, 0.25).get()
    np.testing.assert_allclose(4 * (delivered - 1) + residual.get(), x + memory, atol=1e-5)

    for fill in np.float32([0.0, -0.0, 1.5, 1e-42, 1e37]):
        assert (np.abs(check_against_oracle(np.full(256, fill))) <= abs(fill)).all()
    x[300] = np.nan
    assert np.isnan(check_against_oracle(x)).nonzero()[0].tolist() == list(range(256, 512))


def check_compiles():
    types = importlib.import_module("numba.cuda.types")
    floats = types.float32[::1]
    octets = types.uint8[::1]
    signatures = {
        "encode_kernel": (floats, octets, floats),
        "add_kernel": (floats, floats, octets, types.float32),
    }
    for name, signature in signatures.items():
        for capability in ((7, 5), (9, 0)):
            ptx, _ = cuda.compile_ptx(example[name].py_func, types.void(*signature), cc=capability)
            assert ".entry" in ptx
            assert not re.findall(r"\.f64|\.local", ptx), (
                f"{name} computes in f64, or keeps arrays outside registers"
            )


if __name__ == "__main__":
    if sys.argv[1] == "compile":
        check_compiles()
    else:
        with cupy.cuda.Stream(non_blocking=True):  # as reductions do
            check_laws()
