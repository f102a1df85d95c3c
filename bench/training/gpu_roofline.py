"""Counts the arithmetic and the bytes of a step in bf16, and estimates its time on real GPUs.

    python -m bench.training.gpu_roofline

The simulated GPU and the stand-in for cuDNN count the calls, and run none. A call takes as long as
its bytes or its arithmetic need, at the rates of GPUS. Those are assumptions, not measurements.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import math
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from bench.harness.output import print_header, print_row
from bench.training import gpu_counts
from hpcai.ops.gpu import compiled

GPT2 = (
    "--data text:text.txt --tokenizer tokenizer.json --model gpt --layers 12 --width 768 "
    "--heads 12 --context 1024 --tied --gelu tanh --optimizer adamw --clip-norm 1 --batch 32"
)
RUNS = {
    "GPT-2 124M, 32 x 1,024": GPT2,
    "ResNet-18's stages, 256 x 112 x 112": (
        "--data npz:images.npz --model resnet --channels 64,128,256,512 --blocks 2 --batch 256"
    ),
    "fcn, 16 x 360 x 720 x 4": "--data npz:fields.npz --model fcn --batch 16",
}

LAUNCH_S = 3e-6

IN_PLACE = ("cross_entropy_backward", "bias_gelu", "multiply_and_sum", "adam")
"""Kernels that read and write their first array; Adam does so with three."""

GATHERS = ("gather", "windows", "embed_bf")
"""Kernels that read only as much of their source as they write."""


class Gpu(NamedTuple):
    """Bytes a second, and operations a second by the units that a call uses."""

    bandwidth: float
    rates: dict[str, float]


GPUS = {
    "A100": Gpu(1.35e12, {"aligned": 230e12, "attention": 160e12, "odd": 100e12, "f32": 17e12}),
    "H100": Gpu(2.8e12, {"aligned": 600e12, "attention": 400e12, "odd": 130e12, "f32": 50e12}),
}


class Work(NamedTuple):
    """A call. units: a key of `Gpu.rates`; "attention" is cuDNN's."""

    nbytes: int
    operations: int = 0
    units: str = "f32"

    def seconds(self, gpu: Gpu) -> float:
        """Return the estimate for a GPU."""
        return max(self.nbytes / gpu.bandwidth, self.operations / gpu.rates[self.units], LAUNCH_S)


def main() -> None:
    os.environ["STANDIN_DRY"] = "1"
    print_header(
        "step", "cuDNN", "calls", "GB moved", "on tensor cores, aligned", "A100, ms", "H100, ms"
    )
    for name, flags in RUNS.items():
        for has_cudnn in (False, True):
            step = work_of_a_step(flags, has_cudnn)
            gigabytes = sum(work.nbytes for work in step) / 1e9
            times = [1e3 * sum(work.seconds(gpu) for work in step) for gpu in GPUS.values()]
            cells = len(step), f"{gigabytes:.1f}", f"{aligned_share(step):.1%}"
            print_row(name, "yes" if has_cudnn else "no", *cells, *(f"{ms:.1f}" for ms in times))


def aligned_share(step: list[Work]) -> float:
    """Return the share of the arithmetic that is in aligned calls of cuBLAS and cuDNN."""
    aligned = sum(work.operations for work in step if work.units in ("aligned", "attention"))
    return aligned / sum(work.operations for work in step)


def work_of_a_step(flags: str, has_cudnn: bool) -> list[Work]:
    """Return a step's calls of hpcai's kernels and of the libraries; not those of cupy's own."""
    from tests.support import device

    cupy = device.library("cupy")
    step: list[Work] = []
    with (
        mock.patch.object(sys, "path", [*sys.path, f"{device.STANDIN}/with_cudnn"]),
        mock.patch.dict(os.environ, HPCAI_CUDNN="auto" if has_cudnn else "0"),
    ):
        flags += " --dtype bf16"
        gpu_counts.calls_of_a_step(flags, lambda: write_data(flags), lambda: counting(cupy, step))
    return step


@contextlib.contextmanager
def counting(cupy: Any, step: list[Work]) -> Iterator[None]:
    """Add the work of the body to `step`."""
    cublas = importlib.import_module("tests.standin.simulated.cublas")
    cudnn = importlib.import_module("cudnn")
    find_kernel = compiled.kernel
    gemm = cublas.gemmEx

    def counted_kernel(xp: Any, gpu: int, file: str, name: str) -> Any:
        def launch(grid: Any, block: Any, arguments: Any) -> None:
            arrays = [x for x in arguments if isinstance(x, cupy.ndarray)]
            step.append(_kernel_work(name, arrays))
            find_kernel(xp, gpu, file, name)(grid, block, arguments)

        return launch

    def counted_gemm(*arguments: Any) -> None:
        step.append(_gemm_work(cublas, *arguments))
        gemm(*arguments)

    cudnn.executed.clear()
    with (
        mock.patch.object(compiled, "kernel", counted_kernel),
        mock.patch.object(cublas, "gemmEx", counted_gemm),
    ):
        yield
    for name, nbytes, operations in cudnn.executed:
        step.append(Work(nbytes, operations, "attention" if "sdpa" in name else "aligned"))


def _kernel_work(name: str, arrays: list[Any]) -> Work:
    nbytes = sum(x.nbytes for x in arrays)
    if name.startswith(GATHERS):
        nbytes = 2 * arrays[0].nbytes
    if name.startswith(IN_PLACE):
        nbytes += arrays[0].nbytes * (3 if name.startswith("adam") else 1)
    if not name.startswith("attention"):
        return Work(nbytes)
    # Causal matmuls: two in forward, three for the queries' gradients, four for the keys'.
    matmuls = {"queries": 3, "keys": 4}.get(name.split("_")[1], 2)
    norms, qkv = arrays[-2:]
    return Work(nbytes, matmuls * qkv.size // 3 * norms.shape[2])


def _gemm_work(
    cublas: Any, handle: int, a_op: int, b_op: int, m: int, n: int, k: int, *rest: int
) -> Work:
    _, a, a_type, lda, b, _, ldb, beta, c, c_type, ldc, _, _ = rest
    size, c_size = (np.dtype(cublas.DTYPES[number]).itemsize for number in (a_type, c_type))
    c_passes = 2 if ctypes.c_float.from_address(beta).value else 1
    nbytes = (m * k + k * n) * size + m * n * c_size * c_passes
    # cuBLAS's documentation asks this of addresses, leading dimensions and contiguous sides.
    lengths = lda, ldb, k if a_op else m, n if b_op else k
    alignment = math.gcd(16, a, b, c, ldc * c_size, m * c_size, *(size * x for x in lengths))
    return Work(nbytes, 2 * m * n * k, "aligned" if alignment == 16 else "odd")


def write_data(flags: str) -> None:
    rng = np.random.default_rng(0)
    if "images" in flags:
        images = rng.integers(255, size=(700, 112, 112, 3), dtype=np.uint8)
        np.savez("images.npz", x=images, y=np.arange(700) % 8)
    elif "fields" in flags:
        x, y = rng.random((2, 40, 360, 720, 4), np.float32)
        np.savez("fields.npz", x=x, y=y)
    else:
        from tokenizers import Tokenizer, models, pre_tokenizers

        tokenizer = Tokenizer(models.WordLevel({f"w{i}": i for i in range(50257)}, "w0"))
        tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
        tokenizer.save("tokenizer.json")
        Path("text.txt").write_text(" ".join(f"w{i}" for i in rng.integers(50257, size=200_000)))


if __name__ == "__main__":
    main()
