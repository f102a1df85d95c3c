"""hpcai's f32 matmul against numpy's BLAS on one core, in the three matmuls of a linear layer.

python -m bench.core.products
HPCAI_LANES=v3 python -m bench.core.products    # both on AVX2
"""

from __future__ import annotations

import os
from functools import partial

os.environ["OMP_NUM_THREADS"] = "1"
if os.environ.get("HPCAI_LANES") == "v3":
    os.environ["OPENBLAS_CORETYPE"] = "Haswell"

import numpy as np

import hpcai
from bench.harness.cores import bind_to_core
from bench.harness.machine import processor
from bench.harness.output import print_header, print_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from hpcai.nn import memory
from hpcai.ops import native

LAYERS = (
    (8, 128, 32),
    (32, 64, 64),
    (8, 1024, 1024),
    (128, 1024, 1024),
    (1024, 128, 512),
    (512, 768, 3072),
)
"""Rows, inputs and outputs."""


def main() -> None:
    """Print BLAS's time divided by hpcai's."""
    comm = hpcai.init()
    rng = np.random.default_rng(0)
    bind_to_core(comm)
    print(f"{processor()}; hpcai on {native.lanes()}\n")
    print_header("rows, inputs, outputs", "forward", "input's gradient", "weight's gradient")
    for rows, inputs, outputs in LAYERS:
        x, weight, y = (
            memory.empty(shape, np.float32)
            for shape in ((rows, inputs), (inputs, outputs), (rows, outputs))
        )
        for array in (x, weight, y):
            rng.random(dtype=np.float32, out=array)
        ratios = []
        for a, b in ((x, weight), (y, weight.T), (x.T, y)):
            out = memory.empty((len(a), b.shape[1]), np.float32)
            ours = partial(native.kernels().product, out, a, b, None, False)
            blas = partial(np.matmul, a, b, out=out)
            calls = max(1, min(200, 10**8 // (a.size * b.shape[1])))
            times = interleaved(comm, {"hpcai": ours, "BLAS": blas}, 7, calls)
            ratios.append(median_ratio(times["BLAS"], times["hpcai"]))
        print_row(f"{rows}, {inputs}, {outputs}", *(f"{ratio:.2f}" for ratio in ratios))


if __name__ == "__main__":
    main()
