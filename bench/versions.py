"""Two checkouts of hpcai against each other: does a change cost anything?

    python -m bench.versions ../before . --run 'step mlp' --run 'step gpt' --run 'allreduce 64K'

Each checkout has its kernels built in its own hpcai/. Both jobs live at the same time, bound to the
same cores; while one works through a block, the other sleeps in a read. Blocks alternate in random
order, so that both see the same machine. A block's time is the slowest rank's; reported are
medians, and the median of the ratios of neighboring blocks with its 95 % interval, from a bootstrap
over pairs.

    step mlp|cnn|gpt [options]     a step of bench.training.step's model; options of hpcai.train
    allreduce BYTES [symmetric | staged | reached]
                                   f32, in place, as for the other collectives; BYTES may end in K
                                   or M; the latter two: an ordinary array through shared segments,
                                   or by cross-memory attach
    gpu-step MODEL [options]       the host's part of a step of gpt or llama, on a simulated GPU
    decode REQUESTS                64 tokens for each prompt, by a small random gpt on each rank
    torch CALL BYTES               all_reduce, all_gather, reduce_scatter, all_to_all or send of
                                   PyTorch's backend, or async: an all-reduce with async_op=True
    torch ddp[-HOOK] BYTES         a step of DDP on 8 MiB with buckets of this size; HOOK: PyTorch's
                                   fp16, or a codec
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import os
import random
import shlex
import socket
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

WARM_S = 0.05
"""Seconds that a side works before its block is timed, so that its caches and the cores' clocks are
as in a long run.
"""


def main() -> None:
    # Not imported at the top: the ranks run this file with another checkout's `bench` package.
    from bench.harness.cli import new_parser
    from bench.harness.output import print_header, print_row
    from bench.harness.stats import median_with_interval, paired_ratios

    parser = new_parser("versions", __doc__)
    parser.add_argument("before", type=Path, help="folder of a checkout")
    parser.add_argument("now", type=Path, help="folder of another")
    parser.add_argument("--run", action="append", help="what to time; may be given several times")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--blocks", type=int, default=60, help="blocks of each side")
    parser.add_argument("--block-s", type=float, default=0.15, help="seconds of a block, about")
    parser.add_argument(
        "--launcher", default="mpirun -bind-to core", help="launcher and its options, without -n"
    )
    parser.add_argument(
        "--path",
        action="append",
        default=[],
        help="a folder of packages that only the first checkout needs",
    )
    arguments = parser.parse_args()
    print_header("", "before", "now", "now / before (95 %)")
    for run in arguments.run or ["step mlp", "step gpt", "allreduce 8"]:
        before, now = compare(arguments, run)
        ratio, low, high = median_with_interval(paired_ratios(now, before))
        times = [f"{1e6 * statistics.median(seconds):.2f} us" for seconds in (before, now)]
        print_row(run, *times, f"{ratio:.4f} ({low:.4f} to {high:.4f})")


def compare(arguments: argparse.Namespace, run: str) -> tuple[list[float], list[float]]:
    """Return the seconds per call of both sides, block by block."""
    with tempfile.TemporaryDirectory() as folder:
        before_path = [str(arguments.before.resolve()), *arguments.path]
        now_path = [str(arguments.now.resolve())]
        sides = [
            Side(Path(folder) / "0", arguments, run, before_path),
            Side(Path(folder) / "1", arguments, run, now_path),
        ]
        try:
            call_s = statistics.median(sides[0].block(1) for _ in range(9))
            count = max(1, round(arguments.block_s / call_s))
            rng = random.Random(0)
            order = [0, 1]
            times: tuple[list[float], list[float]] = ([], [])
            for _ in range(arguments.blocks):
                rng.shuffle(order)
                for i in order:
                    times[i].append(sides[i].block(count))
        finally:
            for side in sides:
                side.close()
    return times


class Side:
    """A job of one checkout, and a socket to each of its ranks."""

    def __init__(self, address: Path, arguments: argparse.Namespace, run: str, path: list[str]):
        environment = {
            k: v
            for k, v in os.environ.items()
            if k not in ("OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE")
        }
        environment |= {
            "PYTHONPATH": os.pathsep.join(path),
            "OMP_NUM_THREADS": "1",
            "HPCAI_KERNELS": "required",
        }
        launcher = [
            *shlex.split(arguments.launcher),
            "-n",
            str(arguments.ranks),
            sys.executable,
            __file__,
        ]
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(address))
            listener.listen()
            listener.settimeout(60)
            self.job = subprocess.Popen(
                [*launcher, "--serve", str(address), *shlex.split(run)],
                env=environment,
                cwd=path[0],
            )
            self.ranks = [listener.accept()[0] for _ in range(arguments.ranks)]

    def block(self, count: int) -> float:
        """Return the seconds per call, of the slowest rank."""
        for rank in self.ranks:
            rank.sendall(f"{count}\n".encode())
        return max(float(rank.recv(100)) for rank in self.ranks) / count

    def close(self) -> None:
        """End the job."""
        for rank in self.ranks:
            rank.close()
        self.job.wait(60)


def serve(address: str, kind: str, *options: str) -> None:
    """Run a rank of a job."""
    import hpcai

    comm = hpcai.init()
    if kind == "gpu-step":
        in_a_gpu_run(comm, partial(answer, comm, address), *options)
        return
    makers: dict[str, Callable[..., Any]] = {
        "step": make_step,
        "decode": make_generation,
        "torch": make_torch_call,
    }
    answer(comm, address, makers.get(kind, partial(make_collective, kind))(comm, *options))


def answer(comm: Any, address: str, call: Callable[[], Any]) -> None:
    """Time as many calls as each line asks for, until the other end closes."""

    connection = socket.socket(socket.AF_UNIX)
    connection.connect(address)
    begin = perf_counter()
    call()
    warm = max(1, int(comm.allreduce(WARM_S / (perf_counter() - begin), "min")))
    while line := connection.recv(100):
        for _ in range(warm):
            call()
        comm.barrier()
        begin = perf_counter()
        for _ in range(int(line)):
            call()
        connection.sendall(b"%.9f" % (perf_counter() - begin))


def make_step(comm: Any, model: str, *options: str) -> Callable[[], Any]:
    step = importlib.import_module("bench.step")  # the name that every checkout knows
    try:
        from hpcai.train.options.parser import parse
    except ModuleNotFoundError:  # a checkout of before the options had a folder
        parse = importlib.import_module("hpcai.train.config").parse

    shape = {
        "mlp": ["--hidden=1024,1024", "--optimizer=momentum", "--lr=0.01"],
        "cnn": ["--model=cnn", "--channels=32,64", "--optimizer=momentum", "--lr=0.01"],
        "gpt": [
            "--data=text:random",
            "--layers=4",
            "--width=128",
            "--heads=4",
            "--context=128",
            "--optimizer=adamw",
            "--lr=1e-3",
        ],
    }
    x, y, dataset = step.random_batch(comm, *((8, 128) if model == "gpt" else (128, 0)))
    if model == "cnn":
        x = x.reshape(-1, 28, 28)
        dataset = dataset._replace(shape=(28, 28))
    return step.hpcai_side(parse([*shape[model], *options]), comm, x, y, dataset)[0]


class Timed(Exception):
    """Ends a run whose steps have been timed."""


def in_a_gpu_run(
    comm: Any, time_steps: Callable[[Callable[[], Any]], None], model: str, *options: str
) -> None:
    """Start a run of the model's default size, and pass its complete step to `time_steps`."""
    root = Path(__file__).resolve().parents[1]
    os.environ["STANDIN_DRY"] = "1"
    sys.path[:0] = [str(root / "tests/standin"), str(root)]
    importlib.import_module("cupy")
    from hpcai.train import loop
    from hpcai.train.options.parser import parse

    def train(run: Any) -> None:
        for _ in range(3):
            loop._step(run)
        time_steps(partial(loop._step, run))
        raise Timed

    vars(loop)["_train"] = train
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.redirect_stdout(sys.stderr),
        contextlib.suppress(Timed),
    ):
        text = Path(folder, "text.txt")
        text.write_text("to be or not to be " * 100_000)
        flags = [
            f"--data=text:{text}",
            f"--model={model}",
            "--device=cuda",
            "--steps=1000000",
            f"--run-dir={folder}/run",
        ]
        loop.fit(comm.on_root(lambda: parse([*flags, *options])), comm)


def make_generation(comm: Any, requests: str) -> Callable[[], Any]:
    from hpcai.tools.inference.engine import Engine, GenerationRequest

    random_gpt = importlib.import_module("bench.random_gpt")
    shape = random_gpt.SHAPE._replace(layers=4, width=128, context=128)
    engine = Engine(
        random_gpt.restored(shape=shape),
        slots=int(requests),
        cache_tokens=int(requests) * shape.context,
    )

    def generate() -> None:
        for index in range(int(requests)):
            engine.submit(index, GenerationRequest(tuple(range(8)), 64, ignore_eos=True))
        while engine.busy:
            engine.step()

    return generate


def make_torch_call(comm: Any, name: str, size: str) -> Callable[[], Any]:
    import torch
    import torch.distributed as dist

    import hpcai.torch  # noqa: F401
    from bench.harness import size_of

    dist.init_process_group("hpcai")
    full = torch.zeros(size_of(size) // 4)
    part = torch.zeros(len(full) // comm.size)

    def ping_pong() -> None:
        for call in (dist.send, dist.recv) if comm.rank % 2 else (dist.recv, dist.send):
            call(full, comm.rank ^ 1)

    if name.startswith("ddp"):
        return make_ddp_step(name.removeprefix("ddp").strip("-"), size_of(size))
    calls: dict[str, Callable[[], Any]] = {
        "all_reduce": partial(dist.all_reduce, full),
        "async": lambda: dist.all_reduce(full, async_op=True).wait(),
        "all_gather": partial(dist.all_gather_into_tensor, full, part),
        "reduce_scatter": partial(dist.reduce_scatter_tensor, part, full),
        "all_to_all": partial(dist.all_to_all_single, full.clone(), full),
        "send": ping_pong,
    }
    return calls[name]


def make_ddp_step(hook: str, bucket_bytes: int) -> Callable[[], Any]:
    import torch
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    import hpcai.torch

    torch.set_num_threads(1)
    layers = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(8)))
    model = torch.nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=bucket_bytes / 2**20)
    if hook == "fp16":
        model.register_comm_hook(None, fp16_compress_hook)
    elif hook:
        hpcai.torch.hook(model, hook)
    x = torch.randn(64, 512)
    return lambda: (model.zero_grad(), model(x).sum().backward())


def make_collective(name: str, comm: Any, size: str, way: str = "") -> Callable[[], Any]:
    import numpy as np

    from bench.harness import size_of

    symmetric = comm.symmetric_empty
    allocate = symmetric if way == "symmetric" else np.empty
    x = allocate((comm.size, size_of(size) // 4 // comm.size), np.float32)
    x[:] = 0
    if way in ("staged", "reached"):
        comm.staged_up_to(1 << 40 if way == "staged" else 0).__enter__()
    return partial(getattr(comm, name), x)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        serve(*sys.argv[2:])
    else:
        main()
