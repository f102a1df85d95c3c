"""Parts of gpu_check.py: short programs as users write them, each against a known result.

    mpirun -n 2 python -m bench.core.gpu_programs cupy
    mpirun -n 2 python -m bench.core.gpu_programs nccl  # the same programs over NCCL
    mpirun -n 2 python -m bench.core.gpu_programs torch

Inputs are written behind slow kernels, and no program synchronizes before a call, so a missing wait
in hpcai gives a wrong result. Each program runs several steps, since a first call is prepared, and
later ones are replayed. --small is for rehearsals without a GPU.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

import hpcai
from bench.core.gpu_kernels import NOT_TRIED, Row
from bench.harness.cli import new_parser
from bench.harness.output import print_on_root
from hpcai.comm import Communicator
from hpcai.comm.launch.launcher import launch
from hpcai.common import strict_json
from hpcai.common.text import one_line
from hpcai.errors import UsageError
from hpcai.ops.gpu import device

STEPS = 4

ELEMENTS = 20_003
"""Odd, so that the ranks' chunks are unequal and unaligned."""

Results = Iterator[tuple[Any, np.ndarray]]
"""Arrays on the GPU, each with the values that it must have."""

BUSY_ELEMENTS = 64 << 20
"""A few passes over so many elements keep a stream busy for longer than a call takes its host."""


class Rank(NamedTuple):
    """What a program works with. library: cupy, or torch with the GPU as its default device."""

    comm: Communicator
    library: Any
    busy_elements: int

    def late_values(self, step: int) -> Any:
        """Return this rank's values, which the current stream writes only after other work."""
        x = self.library.asarray(values(self.comm.rank, step))
        zeros = self.library.zeros(self.busy_elements, dtype=x.dtype)
        for _ in range(20):
            zeros *= 2
        return x + zeros[:1]

    def total(self, step: int) -> np.ndarray:
        """Return the sum of all ranks' values, computed on the host."""
        return np.sum([values(rank, step) for rank in range(self.comm.size)], axis=0)


class Program(NamedTuple):
    """tolerance: the largest error that it may have, as a share of the largest value."""

    run: Callable[[Rank], Results]
    tolerance: float = 0


def values(rank: int, step: int) -> np.ndarray:
    """Return small whole numbers, whose sums are exact in any order."""
    return np.random.default_rng([rank, step]).integers(-8, 9, ELEMENTS).astype(np.float32)


def on_streams(rank: Rank) -> Results:
    streams = [rank.library.cuda.Stream(non_blocking=True) for _ in range(2)]
    for step in range(STEPS):
        with streams[step % 2]:
            x = rank.late_values(step)
            rank.comm.allreduce(x)
            yield x.copy(), rank.total(step)


def tensors_on_streams(rank: Rank) -> Results:
    torch = rank.library
    streams = [torch.cuda.Stream() for _ in range(2)]
    for step in range(STEPS):
        with torch.cuda.stream(streams[step % 2]):
            x = rank.late_values(step).bfloat16()
            rank.comm.allreduce(x)
            yield x.float(), rank.total(step)


def with_out(rank: Rank) -> Results:
    comm, cupy = rank.comm, rank.library
    for step in range(STEPS):
        x = rank.late_values(step)
        yield comm.allreduce(x, out=cupy.empty_like(x)), rank.total(step)
        yield comm.broadcast(x, out=cupy.empty_like(x)), values(0, step)
        yield x, values(comm.rank, step)


def symmetric(rank: Rank) -> Results:
    x = rank.comm.symmetric_empty(ELEMENTS, np.float32, rank.library)
    for step in range(STEPS):
        x[...] = rank.late_values(step)
        rank.comm.reduce_scatter(x)
        rank.comm.allgather(x)
        yield x.copy(), rank.total(step)


def reducing(compress: str, rank: Rank) -> Results:
    reducer = hpcai.GradientReducer(rank.comm, compress, min_elements=0)
    for step in range(STEPS):
        x = rank.late_values(step)
        gradients = {"weight": 2 * x[:-3].reshape(100, -1), "bias": 2 * x[-3:]}
        reducer.mean(gradients)
        mean = 2 * rank.total(step) / rank.comm.size
        yield gradients["weight"].reshape(-1), mean[:-3]
        yield gradients["bias"], mean[-3:]


REDUCERS = {
    "GradientReducer": Program(partial(reducing, "none"), 1e-6),
    "GradientReducer in fp8": Program(partial(reducing, "fp8"), 0.2),
}
CUPY_PROGRAMS = {
    "all-reduces on two streams": Program(on_streams),
    "out=": Program(with_out),
    "reduce-scatter and all-gather of a symmetric array": Program(symmetric),
    **REDUCERS,
}
TORCH_PROGRAMS = {"all-reduces of bf16 on two streams": Program(tensors_on_streams), **REDUCERS}


def checked(rank: Rank, programs: dict[str, Program]) -> Iterator[Row]:
    """Run programs, and yield the largest error of each on any rank."""
    for name, (run, tolerance) in programs.items():
        # Read only at the end, since reading waits for the GPU, which would hide a missing wait.
        results = list(run(rank))
        device.import_cupy().cuda.Device().synchronize()
        largest = max(np.abs(expected).max() for _, expected in results)
        errors = [np.abs(x.tolist() - expected).max() / largest for x, expected in results]
        error = float(rank.comm.allreduce(np.array(errors), "max", out="new").max())
        yield Row(name, f"off by {error:.1e} at most", f"{tolerance:g}", error <= tolerance)


def rows(comm: Communicator, part: str, small: bool) -> Iterator[Row]:
    cupy = device.gpu(launch().local_rank)
    rank = Rank(comm, cupy, 1 if small else BUSY_ELEMENTS)
    if part == "torch":
        import torch

        if not torch.cuda.is_available():
            yield Row("", f"{NOT_TRIED}PyTorch {torch.__version__} finds no GPU")
            return
        torch.cuda.set_device(cupy.cuda.get_device_id())
        with torch.device("cuda"):
            yield from checked(rank._replace(library=torch), TORCH_PROGRAMS)
        return
    if part == "nccl":
        try:  # with HPCAI_ALGORITHM alone, the calls would take another way if NCCL cannot start
            comm.allreduce(cupy.zeros(1), algorithm="nccl")
        except UsageError as error:
            yield Row("", NOT_TRIED + one_line(error))
            return
    yield from checked(rank, CUPY_PROGRAMS)


def main() -> None:
    parser = new_parser("core.gpu_programs", __doc__)
    parser.add_argument("part", choices=("cupy", "nccl", "torch"))
    parser.add_argument("--small", action="store_true", help="no slow kernels before the inputs")
    arguments = parser.parse_args()
    if arguments.part == "nccl":
        os.environ["HPCAI_ALGORITHM"] = "nccl"
    comm = hpcai.init()
    for row in rows(comm, arguments.part, arguments.small):
        print_on_root(comm, strict_json.dumps(row._asdict()))


if __name__ == "__main__":
    main()
