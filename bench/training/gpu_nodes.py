"""What communication asks of rank 0 of 4 nodes with 4 GPUs each, and the cost model's estimates.

    python -m bench.training.gpu_nodes

It starts 16 ranks on the simulated GPU of tests/standin, which counts calls and runs no kernel.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np

import hpcai
from bench.harness.output import print_header, print_row, silenced
from bench.training import gpu_estimate
from bench.training.gpu_estimate import COSTS, MEMORY_BYTE_S, NCCL_HOP_S
from hpcai.comm.algorithms import counter, table
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.executors import cost_model
from hpcai.comm.gpu import schedules, wire_plan
from hpcai.comm.gpu.wire_tables import mean_of_runs
from hpcai.reduce.reducers.wire import flat_call
from hpcai.train.buckets import size_between_nodes
from tests.support.comm.actions import decoded

SIMULATED = {
    "STANDIN_DRY": "1",
    "STANDIN_DEVICES": "16",
    "STANDIN_FAULTS": "aware",
    "HPCAI_RANKS_PER_NODE": "4",
}
WAYS = {
    "CUDA-aware MPI": {"HPCAI_GPU_MPI": "1"},
    "host memory": {"HPCAI_GPU_MPI": "0"},
    "NCCL": {"HPCAI_ALGORITHM": "nccl"},
}
BUCKET = (25 << 20) // 4
GPT = {"layers": 8, "width": 384, "heads": 6, "context": 16}
GPT_PARAMETERS = 14_300_000

LLAMA_BLOCK = [2048 * rows for rows in (2048, 256, 256, 2048, 5632, 5632, 5632, 1, 1)]
LLAMA = [32_000 * 2048, *LLAMA_BLOCK * 22, 2048, 32_000 * 2048]
"""The elements of each parameter of TinyLlama, 1.1 billion in all."""

GIGABITS = 100, 200, 800


def main() -> None:
    counts = "kernels", "copies and fills", "MB copied", "waits", "Python calls", "meetings"
    print_header("between nodes", "work", *counts)
    for way in WAYS:
        print(count_on_nodes(way), end="", flush=True)
    print_estimates()


def count_on_nodes(way: str) -> str:
    """Return the rows of one way."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "text.txt").write_text("to be or not to be " * 200)
        settings = os.environ | SIMULATED | WAYS[way] | {"HPCAI_CACHE": folder}
        command = ["mpirun", "-n", "16", sys.executable, "-m", __spec__.name, way, folder]
        return subprocess.check_output(command, env=settings, text=True, timeout=900)


def count_on_rank(way: str, folder: str) -> None:
    from tests.standin.simulated.calls import recording
    from tests.support import device

    xp = device.library("cupy")
    comm = hpcai.init()
    xp.cuda.Device(comm.rank).use()

    def show(work: str, calls: Sequence[Any], of_host: Sequence[object] = ("", "")) -> None:
        kinds = Counter(kind for _, kind, _, _ in calls)
        copies = [n for _, kind, _, n in calls if kind.endswith(("host", "device", "memset"))]
        counts = kinds["kernel"], len(copies), round(sum(copies) / 1e6), kinds["wait"]
        if comm.rank == 0:
            print_row(way, work, *counts, *of_host)

    def repeat(work: str, call: Callable[[], object]) -> None:
        call()
        with recording(only_count=True) as calls:
            call()
        show(work, calls, (python_calls_of(call), meetings_of(comm, call)))

    gradient = comm.symmetric_empty(BUCKET, np.float32, xp)
    repeat("all-reduce of 25 MiB, symmetric", partial(comm.allreduce, gradient))
    grads = [xp.zeros(130_000 if i % 3 == 0 else 500, np.float32) for i in range(148)]
    for codec in ("none", "fp8"):
        reducer = hpcai.GradientReducer(comm, codec)
        repeat(f"`mean` of 148 tensors, {codec}", partial(reducer.mean, grads))

    def train(codec: str) -> None:
        ends: list[int] = []
        calls: list[Any]
        options: dict[str, Any] = GPT | {
            "compress": codec,
            "batch": 16,
            "steps": 5,
            "run_dir": f"{folder}/{codec}",
        }
        options |= {"device": "cuda", "after_step": lambda _: ends.append(len(calls))}
        with recording(only_count=True) as calls, silenced():
            hpcai.fit("gpt", f"text:{folder}/text.txt", **options)
        if comm.rank == 0:
            show(f"a gpt's step, {codec}", calls[ends[1] : ends[2]])

    train("none")
    train("fp8")


def meetings_of(comm: hpcai.Communicator, call: Callable[[], object]) -> int:
    """Return how often this host waits for others: in collectives, and in its node's barriers."""
    before = comm.calls
    if comm.dispatch.device is None:  # only host arrays so far
        call()
        return comm.calls - before
    barriers = 0
    executor = comm.dispatch.device.executor
    replayer = executor.native

    def replay(words: bytes, *more: Any) -> int:
        nonlocal barriers
        barriers += sum(name == "MEET" for name, _ in decoded(words))
        return replayer.replay(words, *more)

    executor.native = Mock(wraps=replayer, replay=replay, waiting_since=0.0, waited_s=0.0)
    try:
        call()
    finally:
        executor.native = replayer
    return comm.calls - before + barriers


def python_calls_of(call: Callable[[], object]) -> int:
    """Return how often hpcai's own Python functions are entered, without polling in waits."""
    files = []

    def note(frame: Any, event: str, _: object) -> None:
        if event == "call":
            callers = {caller.f_code.co_name for caller, _ in traceback.walk_stack(frame.f_back)}
            if not callers & {"wait", "synchronize"}:
                files.append(frame.f_code.co_filename)

    sys.setprofile(note)
    try:
        call()
    finally:
        sys.setprofile(None)
    return sum(file.startswith(hpcai.__path__[0]) for file in files)


def print_estimates() -> None:
    def show(
        way: str, work: str, nodes: int, buckets: Sequence[int], ours: Callable[[int], float]
    ) -> None:
        rivals = [partial(estimate_pytorch, nodes, buckets, itemsize) for itemsize in (4, 2)]
        columns: list[Callable[[int], float]] = [ours, *rivals]
        cells = (
            " / ".join(f"{1e3 * seconds(gigabits):.1f}" for gigabits in GIGABITS)
            for seconds in columns
        )
        print_row(way, work, nodes, *cells)

    print()
    times = (f"{who}, estimated ms" for who in ("hpcai", "NCCL in f32", "PyTorch's bf16 hook"))
    print_header("between nodes", "work", "nodes", *times)
    buckets = ddp_buckets(LLAMA)
    for nodes in (2, 4, 16):
        ours = partial(estimate_fp8_hook, nodes, buckets)
        show("NCCL", "TinyLlama's gradient, fp8", nodes, list(map(sum, buckets)), ours)
    rows = [("25 MiB", nodes, BUCKET, "none") for nodes in (4, 16, 128, 1024)]
    rows += [("a gpt's gradient", 4, GPT_PARAMETERS, form) for form in ("none", "fp8")]
    for work, nodes, n, form in rows:
        lengths = np.diff([*range(0, n, BUCKET), n]).tolist()
        show("CUDA-aware MPI", f"{work}, {form}", nodes, lengths, partial(estimate, nodes, n, form))


def ddp_buckets(sizes: Sequence[int]) -> list[tuple[int, ...]]:
    """Group parameters as DDP does: from the last one, until a bucket has 25 MiB or more."""
    buckets: list[tuple[int, ...]] = [()]
    for size in reversed(sizes):
        if sum(buckets[-1]) >= BUCKET:
            buckets.append(())
        buckets[-1] += (size,)
    return buckets


def estimate_pytorch(nodes: int, buckets: Sequence[int], itemsize: int, gigabits: int) -> float:
    """Return the seconds of DDP's all-reduces of these lengths in f32, or with its hook in bf16."""
    hops_s = 2 * (nodes - 1 + 3 * nodes / 5) * NCCL_HOP_S
    byte_s = 2 * max((1 - 1 / nodes) * 8e-9 / gigabits, 3 / 4 * cost_model.NVLINK_BYTE_S)
    # The hook rounds, divides and widens, each in a kernel.
    launches, moved_bytes = (1, 0) if itemsize == 4 else (4, 6 + 4 + 6)
    bucket_s = hops_s + launches * COSTS.launch_s
    return len(buckets) * bucket_s + sum(buckets) * (
        itemsize * byte_s + moved_bytes * MEMORY_BYTE_S
    )


def estimate_fp8_hook(nodes: int, buckets: Sequence[tuple[int, ...]], gigabits: int) -> float:
    """Return the seconds of hpcai's hook over NCCL, whose buckets follow DDP's rule."""
    plans = [gpu_estimate.plan_of_hook(nodes, sizes[::-1]) for sizes in buckets]
    return gpu_estimate.seconds(nodes, plans, gigabits)


def estimate(nodes: int, n: int, form: str, gigabits: int) -> float:
    """Return the seconds of n elements in the trainer's buckets, over a CUDA-aware MPI."""
    shape = table.WorldShape(nodes, 4, 4 * nodes)
    layout = shape.layout()
    byte_s = 8e-9 / gigabits
    constants = cost_model.on_gpus(cost_model.Constants(network_byte_s=byte_s), COSTS, 4)
    bucket = n if n == BUCKET else size_between_nodes(layout, constants) // 4
    lengths = np.diff([*range(0, n, bucket), n]).tolist()
    if form != "none":
        means = [mean_of_runs(flat_call(form, (), length), np.dtype("f4")) for length in lengths]
        plans = [wire_plan.build(layout, 0, mean, True, is_symmetric=True) for mean in means]
        return gpu_estimate.seconds(nodes, plans, gigabits, by_nccl=False)
    seconds = 0.0
    for length in lengths:
        call = Call("allreduce", length, 4)
        algorithm = cost_model.choose_for(call, shape, constants)
        built = table.build(layout, 0, call, algorithm, schedules.DEVICE_PACING, opens=False)
        work = counter.work_of(built)
        seconds += np.dot(cost_model.terms_of(work, 4 * work.sent_bytes), constants)
    return seconds


if __name__ == "__main__":
    if sys.argv[1:]:
        count_on_rank(*sys.argv[1:])
    else:
        main()
