"""Loads each library of CUDA that hpcai reaches, as far as that goes without a driver.

    VENV/bin/python -m tests.support.cuda_libraries [NAME...]

`make cuda-install-test` runs it in environments that have only the documented extras. Each library
gets a process of its own, since one that is loaded already is found by any search. That process has
a private mount namespace, in which the system's CUDA is hidden.
"""

import os
import re
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import numpy as np

from hpcai.comm.gpu import nccl
from hpcai.comm.launch.host import mapped_files
from hpcai.common.xp import DTYPES
from hpcai.ops.gpu import compiled, cublas, cudnn, device
from tests.support import described_gpus

OF_NVIDIA = r"/lib(cudart|nvrtc|nvJitLink|cublas|cusolver|cusparse|nccl|cudnn)"
HIDE = 'for f in /usr/local/cuda* /opt/cuda*; do [ ! -d "$f" ] || mount -t tmpfs none "$f" || exit; done; exec "$@"'


@contextmanager
def refused(pattern):
    """Require that the body gets as far as the error of a missing driver."""
    try:
        yield
    except Exception as error:
        if not re.search(pattern, str(error)):
            raise
    else:
        raise AssertionError(f"expected {pattern!r}; on a GPU, run make gpu-check instead")


def runtime(xp):
    with refused("there is no NVIDIA driver"):
        device.gpu(0)


def for_a100(xp):
    return mock.patch.multiple(
        xp.cuda.compiler,
        _get_arch=lambda: "80",
        _get_arch_for_options_for_nvrtc=lambda arch=None: ("-arch=sm_80", "cubin"),
    )


def own_kernels(xp):
    with for_a100(xp):
        assert compiled._binary(xp, "sequence.cu", "80").startswith(b"\x7fELF")


def headers(xp):
    """cupy's own kernels in 16 bits include CUDA's headers. Only loading them needs the driver."""
    source = "#include <cupy/carray.cuh>\n#include <cuda_fp16.h>\n#include <cuda_bf16.h>\n"
    with for_a100(xp), mock.patch.object(xp.cuda.compiler, "function") as loader:
        loader.Module().load.side_effect = RuntimeError("compiled")
        with refused("^compiled$"):
            xp._core.core.compile_with_cache(source)


def matmuls(xp):
    with mock.patch.object(xp.cuda, "Device"), refused("CUBLAS_STATUS_NOT_INITIALIZED"):
        cublas._Handle(xp, 0)
    assert xp.cuda.cublas.gemmEx


def solvers(xp):
    with refused("CUSOLVER_STATUS_"):
        xp.cuda.cusolver.create()


def collectives(xp):
    assert nccl._library(xp).get_version() >= 21800


def cudnn_handle(xp):
    with refused("cudaGetDeviceCount"):
        cudnn.library().create_handle()


def plan(operation, arrays, input_count, settings, **options):
    """Return the plan for an A100, or why there is none."""
    described_gpus.describe(cudnn.library(), "A100", [], **options)
    cudnn.use.handles[0] = None
    layouts = tuple((x.shape, x.strides, x.dtype) for x in arrays)
    return cudnn._plan(operation, layouts, input_count, settings, 0, 0)


def cudnn_convolution(xp):
    shapes = (2, 8, 8, 16), (32, 3, 3, 16), (1, 1, 1, 32), (2, 8, 8, 32)
    arrays = cudnn._nchw(*(np.empty(shape, DTYPES["bf16"]) for shape in shapes))
    planned = plan(cudnn._convolution, arrays, 3, (1, 1))
    assert not isinstance(planned, str), planned


def cudnn_attention(xp):
    """As in a run, the frontend is not told the GPU's kind, and asks CUDA's runtime."""
    arrays = cudnn._by_head([np.empty((2, 24, 4, 32), DTYPES["bf16"])] * 4)
    arrays.append(np.empty((2, 4, 24, 1), np.float32))
    refusal = plan(cudnn._attention, arrays, 3, (32, 0), sm_version=None)
    assert "cuda_get_device" in refusal, refusal


TRIALS = {
    trial.__name__: trial
    for trial in (
        runtime,
        own_kernels,
        headers,
        matmuls,
        solvers,
        collectives,
        cudnn_handle,
        cudnn_convolution,
        cudnn_attention,
    )
}


def try_here(name):
    """Run a trial, and require that all of NVIDIA's libraries came from this environment."""
    TRIALS[name](device.import_cupy())
    loaded = [Path(path) for path in sorted(mapped_files()) if re.search(OF_NVIDIA, path)]
    assert all(path.is_relative_to(Path(sys.prefix).resolve()) for path in loaded), loaded
    print(f"{name}: passed;", *(path.name for path in loaded))


def passes(name):
    with tempfile.TemporaryDirectory() as folder:
        if name != "runtime":  # the libraries open the driver before anything else
            packages = Path(sysconfig.get_path("purelib"))
            cuda = 12 if any(packages.glob("cupy_cuda12x-*")) else 13
            described_gpus.write_driver(Path(folder), packages, cuda)
        variables = {"PATH": os.defpath, "HOME": folder, "LD_LIBRARY_PATH": folder}
        program = f"from tests.support.cuda_libraries import try_here; try_here({name!r})"
        command = ["unshare", "-rm", "sh", "-c", HIDE, "sh", sys.executable, "-c", program]
        return subprocess.run(command, env=variables, timeout=900).returncode == 0


if __name__ == "__main__":
    failed = [name for name in sys.argv[1:] or TRIALS if not passes(name)]
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
