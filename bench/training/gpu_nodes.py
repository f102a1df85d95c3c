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

import numpy as np

import hpcai
from bench.harness.output import print_header, print_row, silenced
from hpcai.comm.algorithms import compressed, counter, table
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.executors import cost_model
from hpcai.comm.gpu import executor, plan
from hpcai.reduce.reducers.wire import flat_call
from hpcai.train.buckets import size_between_nodes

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

NCCL_HOP_S = 5e-6
"""Assumed: a step of NCCL's ring between nodes. One within a node counts a fifth of it."""


def main() -> None:
    print_header(
        "between nodes", "work", "kernels", "copies and fills", "MB copied", "waits", "Python calls"
    )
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

    def show(work: str, calls: Sequence[Any], python_calls: object = "") -> None:
        kinds = Counter(kind for _, kind, _, _ in calls)
        copies = [n for _, kind, _, n in calls if kind.endswith(("host", "device", "memset"))]
        counts = kinds["kernel"], len(copies), round(sum(copies) / 1e6), kinds["wait"]
        if comm.rank == 0:
            print_row(way, work, *counts, python_calls)

    def repeat(work: str, call: Callable[[], object]) -> None:
        call()
        with recording(only_count=True) as calls:
            call()
        show(work, calls, python_calls_of(call))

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
    print()
    print_header("work", "nodes", "waits", "hpcai, ms", "NCCL's ring in f32, ms")
    rows = [("25 MiB", nodes, BUCKET, "none") for nodes in (4, 16, 128, 1024)]
    rows += [(f"a gpt's gradient, {form}", 4, GPT_PARAMETERS, form) for form in ("none", "fp8")]
    for work, nodes, n, form in rows:
        by_link = [estimate(nodes, n, form, gigabits) for gigabits in (100, 200, 800)]
        waits, *times = zip(*by_link, strict=True)
        cells = (" / ".join(f"{1e3 * seconds:.1f}" for seconds in column) for column in times)
        print_row(work, nodes, waits[1], *cells)


def estimate(nodes: int, n: int, form: str, gigabits: int) -> tuple[int, float, float]:
    """Return the waits and seconds of n elements in the trainer's buckets, and NCCL's seconds."""
    shape = table.WorldShape(nodes, 4, 4 * nodes)
    layout = shape.layout()
    byte_s = 8e-9 / gigabits
    costs = cost_model.GpuCosts()
    constants = cost_model.on_gpus(cost_model.Constants(network_byte_s=byte_s), costs, 4)
    bucket = n if n == BUCKET else size_between_nodes(layout, constants) // 4
    waits = 0
    seconds = 0.0
    for length in np.diff([*range(0, n, bucket), n]).tolist():
        if form == "none":
            call = Call("allreduce", length, 4)
            algorithm = cost_model.choose_for(call, shape, constants)
            built = table.build(layout, 0, call, algorithm, executor.DEVICE_PACING, opens=False)
        else:
            wire_call = flat_call(form, (), length)
            built = compressed.build(layout, 0, wire_call, executor.DEVICE_PACING, opens=False)
        actions = Counter(map(type, plan.plan(built.steps, staged=())))
        work = counter.work_of(built)
        seconds += (work.node_calls - actions[plan.NodeSteps]) * costs.launch_s
        work = work._replace(
            node_calls=actions[plan.NodeSteps],
            folded_bytes=work.folded_bytes + 2 * work.encoded_bytes,
        )
        seconds += np.dot(cost_model.terms_of(work, 4 * work.sent_bytes), constants)
        waits += actions[plan.AwaitGpu]
    hops_s = 2 * (nodes - 1 + 3 * nodes / 5) * NCCL_HOP_S
    nccl_s = -(-n // BUCKET) * hops_s + 2 * (1 - 1 / layout.size) * 4 * n * byte_s
    return waits, seconds, nccl_s


if __name__ == "__main__":
    if sys.argv[1:]:
        count_on_rank(*sys.argv[1:])
    else:
        main()
