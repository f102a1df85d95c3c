"""Parts of gpu_check.py, each in a process of its own, since a fault of a GPU ends a process.

    python -m bench.core.gpu_parts kernels  # bandwidths of kernels, against a device copy
    python -m bench.core.gpu_parts threads  # collectives of 4 thread ranks, a stream each
    mpirun -n 2 python -m bench.core.gpu_parts processes
    python -m bench.core.gpu_parts training  # loss curves on GPU and CPU
    python -m bench.core.gpu_parts cudnn  # its attention against hpcai's, at a model's size
    python -m bench.core.gpu_parts mlp  # steps against PyTorch; gpt too

Each prints rows as lines of JSON. --small is for rehearsals without a GPU.
"""

from __future__ import annotations

import contextlib
import io
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import hpcai
from bench.core.gpu_kernels import NOT_TRIED, TURNS, Row, copy_rate, kernels
from bench.harness.cli import new_parser
from bench.harness.output import print_on_root
from bench.harness.records import read_records
from bench.harness.stats import median_ratio
from bench.harness.timing import max_over_ranks
from hpcai import ops
from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.comm.gpu.device import device_of
from hpcai.common import strict_json
from hpcai.common.text import one_line
from hpcai.common.xp import DTYPES, to_host
from hpcai.ops.gpu import cudnn, cudnn_trial, device
from hpcai.ops.gpu.cublas import AMPERE
from hpcai.train.loop import fit
from hpcai.train.options.parser import parse

LONGEST_S = 25
"""Time limit of the short calls."""


def all_reduce_s(comm: Communicator, xp: Any, nbytes: int, calls: int) -> float:
    """Return the seconds of an all-reduce of a symmetric array, by the clock of the host.

    Raises: ValueError if its sums are wrong.
    """
    x = comm.symmetric_empty(nbytes // 4, np.float32, xp)
    for count in (1, calls):
        x.fill(comm.rank + 1)
        device.synchronize(x)
        comm.barrier()
        begin = time.perf_counter()
        for _ in range(count):
            comm.allreduce(x, "max")
        device.synchronize(x)
        comm.barrier()
        spent = (time.perf_counter() - begin) / count
    _require_equal(comm.allreduce(x, out=x), comm.size**2)
    return spent


def _require_equal(x: Any, expected: int) -> None:
    if not bool((x == expected).all()):
        raise ValueError("an all-reduce gave wrong numbers")


def of_threads(comm: Communicator, xp: Any, small: bool) -> Iterator[Row]:
    """Time the all-reduce of thread ranks on one GPU: kernels and ordering, without processes."""
    ranks = 4
    nbytes = 40_000 if small else 256 << 20

    def program(comm: Communicator) -> float:
        with xp.cuda.Stream(non_blocking=True):
            return all_reduce_s(comm, xp, nbytes, 2 if small else 10)

    spent = max(threads.run(ranks, program))
    share = (3 * ranks - 1) * nbytes / spent / copy_rate(xp, nbytes, 1 if small else TURNS)
    size = f"{nbytes / 2**20:.0f} MiB on {ranks} ranks as threads"
    yield Row(
        f"all-reduce of {size}",
        f"{1e3 * spent:.2f} ms, {share:.0%} of the floor of (3P-1)S bytes",
        "80%",
        share >= 0.8,
    )


def of_processes(comm: Communicator, xp: Any, small: bool) -> Iterator[Row]:
    """Time the all-reduce of ranks that share a GPU, and many short calls in a row."""
    ways = device_of(comm, xp)
    calls = 30 if small else 10_000
    yield Row(
        f"memory of GPUs between {comm.size} ranks",
        "by IPC" if ways.peers is not None else f"by the hosts: {ways.why}",
    )
    done, spent = short_calls(comm, xp, calls)
    yield Row(
        "all-reduces of 4 KiB",
        f"{done:,} were right, {1e6 * spent / done:,.1f} us each",
        f"{calls:,}",
        done == calls,
    )
    for nbytes in (40_000,) if small else (1 << 20, 64 << 20):
        spent = all_reduce_s(comm, xp, nbytes, 2 if small else 20)
        yield Row(
            f"all-reduce of {nbytes:,} bytes",
            f"{1e6 * spent:,.1f} us, {nbytes / spent / 1e9:,.1f} GB/s",
        )


def short_calls(comm: Communicator, xp: Any, calls: int) -> tuple[int, float]:
    """Make up to `calls` all-reduces within LONGEST_S. Return their number and total time."""
    x = comm.symmetric_empty(1024, np.float32, xp)
    done = 0
    spent = 0.0
    while done < calls and spent < LONGEST_S:
        x.fill(comm.rank + done)
        begin = time.perf_counter()
        for _ in range(calls // 10):
            comm.allreduce(x, "max")
        device.synchronize(x)
        spent = max_over_ranks(comm, spent + time.perf_counter() - begin)
        _require_equal(x, comm.size - 1 + done)
        done += calls // 10
    return done, spent


MODELS = {
    "mlp": ("--data", "digits"),
    "gpt": ("--data", f"text:{Path(__file__).parents[2] / 'README.md'}", "--width", "64"),
}
"""Models whose losses are compared, and their options."""

LITTLE = ("--layers", "1", "--width", "16", "--heads", "2", "--context", "8", "--batch", "8")
"""Options of the gpt with --small."""


def training(comm: Communicator, xp: Any, small: bool) -> Iterator[Row]:
    """Compare the losses of the same runs on CPU and GPU."""
    steps = 3 if small else 60
    for model, options in MODELS.items():
        more = LITTLE if small and model == "gpt" else ()
        flags = "--model", model, *options, *more, "--steps", str(steps), "--device"
        cpu, gpu = (losses(comm, (*flags, where)) for where in ("cpu", "cuda"))
        difference = max(abs(a - b) / abs(a) for a, b in zip(cpu, gpu, strict=True))
        yield Row(
            f"{model}: losses of {steps} steps on GPU and CPU",
            f"differ by {difference:.1e} at most",
            "1e-2",
            difference < 1e-2,
        )


def losses(comm: Communicator, options: Sequence[str]) -> list[float]:
    """Return the losses of the steps of a run."""
    with tempfile.TemporaryDirectory() as folder:
        with contextlib.redirect_stdout(io.StringIO()):
            fit(parse([*options, "--run-dir", folder]), comm)
        records = read_records(Path(folder) / "metrics.jsonl")
        return [record["loss"] for record in records if "step" in record and "loss" in record]


def steps(model: str, comm: Communicator, xp: Any, small: bool) -> Iterator[Row]:
    """Time of a step beside that of PyTorch on the same GPU, eager and compiled.

    All sides have the same dtype: bf16 for a gpt, where the GPU has tensor cores for it.
    """
    from bench.training import step

    more = ("--hidden", "16", *LITTLE, "--blocks", "2", "--steps", "1") if small else ()
    has_bf16 = int(xp.cuda.Device().compute_capability) >= AMPERE and not device.bf16_problem()
    dtype = "bf16" if model == "gpt" and has_bf16 else "f32"
    flags = "--model", model, "--device", "cuda", "--dtype", dtype
    arguments = step.parser().parse_args([*flags, *more])
    try:
        times, _ = step.compared(arguments, comm)
    except (Exception, SystemExit) as error:  # of a compiler that is not there, say
        yield Row("PyTorch", f"{NOT_TRIED}{one_line(error)}"[:300])
        arguments.against = ""
        times, _ = step.compared(arguments, comm)
    else:
        if len(times) == 1:
            yield Row("PyTorch", f"{NOT_TRIED}it is not installed, or finds no GPU")
    for name, seconds in times.items():
        measured = f"{1e3 * np.median(seconds):.2f} ms"
        if name == "hpcai":
            yield Row(f"a step of hpcai in {dtype}", measured)
        else:
            ratio = median_ratio(seconds, times["hpcai"])
            measured += f", {ratio:.2f} of hpcai's time"
            yield Row(f"a step of {name} in {dtype}", measured, "1.0", ratio >= 1)


def against_cudnn(comm: Communicator, xp: Any, small: bool) -> Iterator[Row]:
    """Compare cuDNN with hpcai's kernels as a run does, and then on GPT-2's attention.

    cuDNN chooses its kernel by the shape, so a run's small trial may check another one.
    """
    if int(xp.cuda.Device().compute_capability) < AMPERE:
        yield Row("comparison", f"{NOT_TRIED}its attention needs an Ampere GPU or newer")
        return
    for kind in (cudnn.ATTENTION, cudnn.CONVOLUTIONS):
        problem = cudnn_trial.problem(kind, xp, DTYPES["bf16"])
        if problem == cudnn.MISSING:
            yield Row("comparison", NOT_TRIED + problem)
            return
        yield Row(f"trial of the {kind}", problem or "passed", "", not problem)
    shape = (1, 16, 2, 32) if small else (8, 1024, 12, 64)
    refusals = list[str]()
    cudnn.use.on_refusal = refusals.append
    theirs, their_s = attention(xp, shape, by_cudnn=True)
    ours, our_s = attention(xp, shape, by_cudnn=False)
    difference = np.max(
        [abs(a - b).max() / abs(b).max() for a, b in zip(theirs, ours, strict=True)]
    )
    measured = f"differ by {difference:.1%}; {1e3 * their_s:.2f} ms, hpcai's {1e3 * our_s:.2f} ms"
    yield Row(
        f"attention of {list(shape)} and its gradient",
        refusals[0] if refusals else measured,
        f"{cudnn_trial.TOLERANCE:.1%}",
        not refusals and bool(difference <= cudnn_trial.TOLERANCE),
    )


def attention(xp: Any, shape: Sequence[int], by_cudnn: bool) -> tuple[list[np.ndarray], float]:
    """Return the output and the gradient of an attention in bf16, and their seconds."""
    sequences, context, heads, width = shape
    cudnn.use.kinds = [cudnn.ATTENTION] if by_cudnn else []
    rng = np.random.default_rng(0)
    x, dy = (
        xp.asarray(rng.normal(size=(sequences * context, columns)).astype(DTYPES["bf16"]))
        for columns in (3 * heads * width, heads * width)
    )
    dx, y = xp.zeros_like(x), xp.zeros_like(dy)
    norms = xp.empty((sequences, heads, context), np.float32)
    for _ in range(2):  # the first pass compiles
        begin = time.perf_counter()
        ops.attention_into(y, norms, x, heads)
        ops.attention_backward_into(dx, dy, y, norms, x, heads)
        device.synchronize(dx)
        spent = time.perf_counter() - begin
    return [to_host(result).astype(np.float32) for result in (y, dx)], spent


PARTS: dict[str, Callable[[Communicator, Any, bool], Iterator[Row]]] = {
    "kernels": kernels,
    "cudnn": against_cudnn,
    "threads": of_threads,
    "processes": of_processes,
    "training": training,
    "mlp": partial(steps, "mlp"),
    "gpt": partial(steps, "gpt"),
}


def main() -> None:
    """Print the rows of one part, each when it is there."""
    parser = new_parser("core.gpu_parts", __doc__)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--small", action="store_true", help="arrays of some kilobytes")
    arguments = parser.parse_args()
    comm = hpcai.init()
    for row in PARTS[arguments.part](comm, device.gpu(comm.split_by_node().rank), arguments.small):
        print_on_root(comm, strict_json.dumps(row._asdict()))


if __name__ == "__main__":
    main()
