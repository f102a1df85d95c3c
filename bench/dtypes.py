"""All-reduce of complex, unsigned and Fortran-ordered arrays, against f32 and against MPI.

    mpirun -bind-to core -n 2 python -m bench.dtypes

All arrays of a column have the same number of bytes.
"""

from __future__ import annotations

import statistics
from functools import partial
from typing import Any

import numpy as np

import hpcai
from bench.harness import size_of
from bench.harness.output import print_header, print_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved

SIZES = ("64", "16K", "256K", "4M", "64M")
ARRAYS: dict[str, tuple[Any, Any]] = {
    "f32": (np.float32, "C"),
    "complex64": (np.complex64, "C"),
    "complex128": (np.complex128, "C"),
    "complex128, Fortran order": (np.complex128, "F"),
    "u8": (np.uint8, "C"),
    "u64": (np.uint64, "C"),
}
RIVAL = "complex128 by MPI_Allreduce"


def main() -> None:
    comm = hpcai.init()
    from mpi4py import MPI

    ratios: dict[str, list[str]] = {name: [] for name in (*ARRAYS, RIVAL)}
    for nbytes in map(size_of, SIZES):
        memory = np.zeros(nbytes, np.uint8)  # the same for all sides, since its alignment matters
        memory[:] = 0
        arrays = {
            name: memory.view(dtype).reshape((2, -1), order=order)
            for name, (dtype, order) in ARRAYS.items()
        }
        sides: dict[str, Any] = {name: partial(comm.allreduce, x) for name, x in arrays.items()}
        sides[RIVAL] = partial(MPI.COMM_WORLD.Allreduce, MPI.IN_PLACE, arrays["complex128"])
        times = interleaved(comm, sides, 25, max(1, min(2000, (32 << 20) // nbytes)))
        for name, seconds in times.items():
            ratio = median_ratio(seconds, times["f32"])
            ratios[name].append(
                f"{1e6 * statistics.median(seconds):,.1f} us" if name == "f32" else f"{ratio:.2f}"
            )
    if comm.rank == 0:
        print_header("bytes", *SIZES)
        for name, cells in ratios.items():
            print_row(name, *cells)


if __name__ == "__main__":
    main()
