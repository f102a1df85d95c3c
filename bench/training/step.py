"""Step time of data-parallel training against PyTorch DDP and JAX, both over Gloo.

    # MLP 784-1024-1024-10, batch 128 a rank, SGD
    mpirun -n 2 python -m bench.training.step
    # 4 blocks of 128, 8 windows a rank, AdamW
    mpirun -n 2 python -m bench.training.step --model gpt
    # or resnet: 28 x 28, batch 128 a rank, SGD
    mpirun -n 2 python -m bench.training.step --model cnn
    # GPT-2 124M on 2 threads, with each side's peak memory
    python -m bench.training.step --model gpt2 --threads 2 --memory --against torch,compile
    # hpcai alone, by operation
    mpirun -n 1 python -m bench.training.step --against '' --profile
    # against PyTorch on the same GPU
    mpirun -n 1 python -m bench.training.step --device cuda

All sides train the same layers on the same batch from the same initial parameters, and the losses
of the first steps are compared before anything is timed. Then blocks of steps alternate; a block's
time is the slowest rank's; medians are reported. PyTorch runs eagerly, on images in both memory
formats, and compiled (torch.compile). With --dtype bf16 it runs under autocast, and JAX is skipped,
as are libraries that are not installed. A rank of one thread binds itself to a core.
The arithmetic limit is the time of the step's products at the speed that numpy's
BLAS reaches on large matrices in the same run.
"""

from __future__ import annotations

import argparse
import contextlib
import copy
import os
import statistics
import subprocess
import sys
from collections.abc import Callable
from time import perf_counter
from typing import Any

from hpcai.train.settings import TrainingSettings

os.environ.setdefault("OMP_NUM_THREADS", "1")

import itertools

import numpy as np

import hpcai
from bench.harness.cli import new_parser, some_of
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from bench.harness.processes import start_gloo
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from bench.harness.training import build_replica
from bench.training import jax_models, step_limit
from bench.training.torch_gpt import torch_gpt
from bench.training.torch_images import torch_images
from hpcai.bench.step import random_samples
from hpcai.comm.communicator import Communicator
from hpcai.common import memory
from hpcai.common.arena import views
from hpcai.common.text import counted
from hpcai.common.xp import namespace, to_library
from hpcai.data.dataset import Dataset
from hpcai.nn import models
from hpcai.ops import blas
from hpcai.ops.gpu import device
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import find_state
from hpcai.train.builders.parts import build_model
from hpcai.train.options.options import Options
from hpcai.train.options.parser import parse
from hpcai.train.step import train_step

LR = 0.01
MOMENTUM = 0.9
ADAM_LR = 1e-3
CHANNELS = {"cnn": "32,64", "resnet": "32,64,128"}
"""The models of images."""
LARGE = {"batch": 1, "steps": 1, "blocks": 7}
PRESETS = {
    "gpt2": LARGE
    | {"layers": 12, "width": 768, "heads": 12, "context": 1024, "tokens": 50257, "tied": True},
    "long": LARGE | {"layers": 2, "width": 512, "heads": 4, "context": 8192},
}
"""Sizes of a gpt: GPT-2 124M, and a long context."""
RIVALS = ("torch", "compile", "jax")
LIMIT = "arithmetic limit"
LOSS_TOLERANCES = {"f32": 1e-4, "bf16": 2e-2}
"""By dtype. In bf16 the sides round at different places."""


def main() -> None:
    """Compare, and print the table."""
    options = parser()
    options.set_defaults(**PRESETS.get(options.parse_args().model, {}))
    arguments = options.parse_args()
    arguments.model = "gpt" if arguments.model in PRESETS else arguments.model
    if arguments.peak_of:
        print(own_peak(arguments))
        return
    sides = ["hpcai", *(side for side in ("torch", "compile") if side in arguments.against)]
    peaks = {side: peak_of(side) for side in sides if arguments.memory}
    comm = hpcai.init()
    if arguments.threads > 1:
        blas.limit_threads(arguments.threads)
    elif arguments.device == "cpu":
        bind_to_core(comm)
    times, parts = compared(arguments, comm)
    if comm.rank == 0:
        report(arguments, comm, times, parts)
        for side, peak in peaks.items():
            print(
                f"Peak memory of {side}: {peak / 1e9:.2f} GB; hpcai has {peaks['hpcai'] / peak:.2f}"
            )


def peak_of(side: str) -> int:
    """Return the peak memory of a new process in which one side makes steps."""
    command = [sys.executable, "-m", "bench.training.step", *sys.argv[1:], "--peak-of", side]
    return int(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout.split()[-1])


def own_peak(arguments: argparse.Namespace) -> int:
    """Make two steps of a gpt on one side alone; return this process's peak memory."""
    comm = hpcai.init()
    options = chosen(arguments)
    x, y, dataset = random_batch(comm, arguments.batch or 8, arguments.context, arguments.tokens)
    if arguments.peak_of == "hpcai":
        blas.limit_threads(arguments.threads)
        step, _ = hpcai_side(options, comm, x, y, dataset)
    else:
        import torch

        torch.set_num_threads(arguments.threads)
        compiled = torch.compile if arguments.peak_of == "compile" else lambda net: net
        net = torch_gpt(options, {}, arguments.tokens)
        step = torch_step(torch, net, comm, x, y, adamw, options, compiled)
    step()
    step()
    return memory.peak()


def parser() -> argparse.ArgumentParser:
    """Return the parser of the benchmark's options."""
    parser = new_parser("training.step", __doc__)
    parser.add_argument("--model", choices=("mlp", "gpt", *PRESETS, *CHANNELS), default="mlp")
    parser.add_argument("--hidden", default="1024,1024")
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--width", type=int, default=128)
    parser.add_argument("--heads", type=int, default=4)
    parser.add_argument("--context", type=int, default=128)
    parser.add_argument("--tokens", type=int, default=256, help="of a gpt's vocabulary")
    parser.add_argument("--tied", action="store_true", help="a gpt's head is its embedding")
    parser.add_argument("--dtype", choices=LOSS_TOLERANCES, default="f32", help="of all sides")
    parser.add_argument("--threads", type=int, default=1, help="of a rank")
    parser.add_argument("--memory", action="store_true", help="a gpt's peaks too, on one rank")
    parser.add_argument("--peak-of", help=argparse.SUPPRESS)
    parser.add_argument("--batch", type=int, help="samples a rank (gpt 8, else 128)")
    parser.add_argument("--steps", type=int, help="steps in a block (mlp 10, else 4)")
    parser.add_argument("--blocks", type=int, default=30, help="blocks of each side")
    parser.add_argument(
        "--device", choices=("cpu", "cuda"), default="cpu", help="cuda: one rank, without Gloo"
    )
    parser.add_argument(
        "--against", default=",".join(RIVALS), type=some_of(*RIVALS), help="some of %(default)s"
    )
    parser.add_argument(
        "--profile", action="store_true", help="also print the time of each operation of hpcai"
    )
    return parser


def compared(
    arguments: argparse.Namespace, comm: Communicator
) -> tuple[dict[str, list[float]], list[tuple[float, ...]]]:
    """Return the seconds of a step of each side, block by block, and where hpcai's time goes.

    Collective.

    Adds to `arguments` the step's `operations`, and with --profile the `seconds` of each operation.
    Raises: SystemExit if a side computes something else.
    """
    arguments.batch = arguments.batch or (8 if arguments.model == "gpt" else 128)
    arguments.steps = arguments.steps or (10 if arguments.model == "mlp" else 4)
    sides, parts = checked_sides(arguments, comm, arguments.threads)
    if arguments.profile:
        arguments.seconds = step_limit.profile(sides["hpcai"], arguments.blocks * arguments.steps)
    parts.clear()
    if arguments.device != "cpu":
        return interleaved(comm, sides, arguments.blocks, arguments.steps), parts
    product, operations = step_limit.large_product()
    times = interleaved(comm, sides | {LIMIT: product}, arguments.blocks, arguments.steps)
    times[LIMIT] = [seconds * arguments.operations / operations for seconds in times[LIMIT]]
    return times, parts


def checked_sides(
    arguments: argparse.Namespace, comm: Communicator, torch_threads: int = 1
) -> tuple[dict[str, Callable[[], float]], list[tuple[float, ...]]]:
    """Return each side's step, and the list of hpcai's times by phase; see `compared`."""
    options = chosen(arguments)
    x, y, dataset = random_batch(
        comm,
        arguments.batch,
        arguments.context if arguments.model == "gpt" else 0,
        arguments.tokens,
    )
    if arguments.model in CHANNELS:
        x = x.reshape(-1, 28, 28)
        dataset = dataset._replace(shape=(28, 28))

    sides: dict[str, Callable[[], float]] = {}
    ours, parts = hpcai_side(options, comm, x, y, dataset)
    sides["hpcai"] = ours
    if "torch" in arguments.against or "compile" in arguments.against:
        sides |= torch_sides(options, comm, x, y, dataset, arguments.against, torch_threads)
    if "jax" in arguments.against and arguments.device == "cpu" and arguments.dtype == "f32":
        sides |= jax_side(options, comm, x, y, dataset)

    losses = {
        name: [step() for _ in range(5 if arguments.steps != 1 else 2)]
        for name, step in sides.items()
    }
    for name, values in losses.items():
        if not np.allclose(values, losses["hpcai"], rtol=LOSS_TOLERANCES[arguments.dtype]):
            raise SystemExit(
                f"{name} computes something else: losses {values}, hpcai {losses['hpcai']}"
            )
    if arguments.device == "cpu":
        arguments.operations = step_limit.operations(
            build_model(TrainingSettings.of(options), dataset), x
        )
    return sides, parts


def chosen(arguments: argparse.Namespace) -> Options:
    """hpcai's options for the model."""
    common = ["--device", arguments.device] if arguments.device != "cpu" else []
    common += ["--dtype", arguments.dtype]
    sgd = ["--optimizer", "momentum", "--lr", str(LR), "--momentum", str(MOMENTUM)]
    if arguments.model == "mlp":
        return parse([*common, "--hidden", arguments.hidden, *sgd])
    if arguments.model in CHANNELS:
        return parse(
            [*common, "--model", arguments.model, "--channels", CHANNELS[arguments.model], *sgd]
        )
    shape = [
        f"--{name}={getattr(arguments, name)}" for name in ("layers", "width", "heads", "context")
    ]
    shape += ["--tied"] * arguments.tied
    return parse(
        [*common, "--data", "text:random", *shape, "--optimizer", "adamw", "--lr", str(ADAM_LR)]
    )


def random_batch(
    comm: Communicator, batch: int, context: int = 0, tokens: int = 256
) -> tuple[Any, Any, Dataset]:
    """Return this rank's random samples and targets, and an empty dataset of their kind.

    With a context, the samples are windows of text.
    """
    if not context:
        return random_samples(comm.rank, batch)
    rng = np.random.default_rng(comm.rank)
    none = np.zeros(0, np.int64)
    content = np.zeros(0, np.uint8)
    dataset = Dataset(
        "random", content, none, content, none, shape=(context,), classes=tokens, context=context
    )
    x, y = rng.integers(0, tokens, (2, batch, context))
    return x, y, dataset


def hpcai_side(
    options: Options, comm: Communicator, x: Any, y: Any, dataset: Dataset
) -> tuple[Callable[[], float], list[tuple[float, ...]]]:
    """Return a function that makes a step of hpcai, and the list of its times by phase."""
    replica = build_replica(options, dataset, comm)
    parts: list[tuple[float, ...]] = []
    base = find_state(replica.state, Sharded)
    assert base is not None
    update = base.optimizer.update
    update_s = 0.0

    def timed(*arguments: Any) -> None:
        nonlocal update_s
        begin = perf_counter()
        update(*arguments)
        update_s = perf_counter() - begin

    base.optimizer = base.optimizer._replace(update=timed)
    step_numbers = itertools.count()
    xp = namespace(replica.params)
    x = to_library(x, xp)
    y = to_library(y, xp)

    def step() -> float:
        assert options.lr is not None
        done = train_step(replica, x, y, comm.size * len(x), next(step_numbers), options.lr)
        device.synchronize(replica.params)
        parts.append((done.step_s, done.comm_s, update_s))
        return done.loss_sum / done.targets

    return step, parts


def torch_sides(
    options: Options,
    comm: Communicator,
    x: Any,
    y: Any,
    dataset: Dataset,
    against: str,
    threads: int,
) -> dict[str, Callable[[], float]]:
    """Return PyTorch's steps on the same layers and parameters; none without torch."""
    torch = (
        start_gloo(comm)
        if comm.size > 1 and options.device == "cpu"
        else torch_alone(comm, options.device)
    )
    if torch is None:
        return {}
    torch.set_num_threads(threads)
    torch.backends.cudnn.allow_tf32 = False  # else only PyTorch's convolutions would round f32
    model = build_model(TrainingSettings.of(options), dataset)
    initial = {
        key: torch.from_numpy(value.copy())
        for key, value in views(models.initialize(model, 0), model.layout).items()
    }
    if options.model in CHANNELS:
        net = torch_images(torch, model, initial)
        optimize = momentum
    elif options.model == "mlp":
        net = torch_mlp(torch, options, initial)
        optimize = momentum
    else:
        net = torch_gpt(options, initial, dataset.classes)
        optimize = adamw
    name = "torch DDP over Gloo" if comm.size > 1 else "torch"
    sides = {name: torch_step(torch, copy.deepcopy(net), comm, x, y, optimize, options)}
    if options.model in CHANNELS:
        net = net.to(memory_format=torch.channels_last)
        name = f"{name}, channels last"
        sides[name] = torch_step(torch, copy.deepcopy(net), comm, x, y, optimize, options)
    if "torch" not in against:
        sides.clear()
    if "compile" in against:
        torch.compiler.reset()  # after another model it would compile for any shapes
        sides[f"{name}, compiled"] = torch_step(
            torch, net, comm, x, y, optimize, options, torch.compile
        )
    return sides


def torch_alone(comm: Communicator, device: str) -> Any:
    """torch if it is installed and finds the device, else None."""
    try:
        import torch
    except ImportError:
        return None
    if comm.size > 1:
        raise SystemExit("--device cuda is for one rank: NCCL refuses two on one GPU")
    return torch if device == "cpu" or torch.cuda.is_available() else None


def jax_side(
    options: Options, comm: Communicator, x: Any, y: Any, dataset: Dataset
) -> dict[str, Callable[[], float]]:
    """Return JAX's step on the same layers and parameters; none without JAX."""
    jax = jax_models.load(comm)
    if jax is None:
        return {}
    model = build_model(TrainingSettings.of(options), dataset)
    initial = {
        key: value.copy() for key, value in views(models.initialize(model, 0), model.layout).items()
    }
    name = f"JAX {jax.__version__}"
    if comm.size > 1:
        name += " over Gloo"
    return {name: jax_models.step(jax, options, comm, model, initial, x, y)}


def momentum(torch: Any, parameters: Any) -> Any:
    return torch.optim.SGD(parameters, LR, MOMENTUM)


def adamw(torch: Any, parameters: Any) -> Any:
    return torch.optim.AdamW(parameters, ADAM_LR, weight_decay=0.01, fused=True)


def torch_mlp(torch: Any, options: Options, initial: dict[str, Any]) -> Any:
    """Linear layers and ReLU."""
    widths = [784, *options.hidden, 10]
    layers: list[Any] = []
    for a, b in itertools.pairwise(widths):
        layers += [torch.nn.Linear(a, b), torch.nn.ReLU()]
    net = torch.nn.Sequential(*layers[:-1])
    with torch.no_grad():
        for i, layer in enumerate(layer for layer in net if isinstance(layer, torch.nn.Linear)):
            layer.weight.copy_(initial[f"linear{i + 1}.weight"].T)
            layer.bias.copy_(initial[f"linear{i + 1}.bias"])
    return net


def torch_step(
    torch: Any,
    net: Any,
    comm: Communicator,
    x: Any,
    y: Any,
    optimize: Any,
    options: Options,
    compiled: Any = lambda net: net,
) -> Callable[[], float]:
    """Return one step of a network, with hpcai's device and dtype; on several ranks in DDP."""
    where = "cpu" if options.device == "cpu" else "cuda"
    net = net.to(where)
    parallel = compiled(torch.nn.parallel.DistributedDataParallel(net) if comm.size > 1 else net)
    optimizer = optimize(torch, net.parameters())
    inputs = torch.from_numpy(x).to(where)
    labels = torch.from_numpy(y).reshape(-1).to(where)
    is_bf16 = options.dtype == "bf16"

    def step() -> float:
        optimizer.zero_grad()
        with torch.autocast(where, torch.bfloat16) if is_bf16 else contextlib.nullcontext():
            logits = parallel(inputs).reshape(len(labels), -1)
            loss = torch.nn.functional.cross_entropy(logits, labels)
        loss.backward()
        optimizer.step()
        return comm.allreduce(loss.item(), "mean")

    return step


def report(
    arguments: argparse.Namespace,
    comm: Communicator,
    times: dict[str, list[float]],
    parts: list[tuple[float, ...]],
) -> None:
    """Print a table in Markdown."""
    name = f"MLP 784-{arguments.hidden.replace(',', '-')}-10"
    if arguments.model == "gpt":
        name = (
            f"gpt of {arguments.layers} blocks, width {arguments.width}, {arguments.heads} heads, "
            f"context {arguments.context}"
        )
    if arguments.model in CHANNELS:
        name = f"{arguments.model} with channels {CHANNELS[arguments.model]} on 28 x 28 pixels"
    threads = counted(arguments.threads, "thread")
    print(
        f"{name}, batch {arguments.batch} a rank, {comm.size} ranks, {arguments.dtype}, {threads}"
    )
    print(
        f"a rank, {arguments.blocks} interleaved blocks of {arguments.steps} steps. "
        f"{machine(comm)}.\n"
    )
    print_header("", "median", "fastest block", "slowest block", "ratio to hpcai")
    for name, values in times.items():
        figures = (statistics.median(values), min(values), max(values))
        cells = [f"{1e3 * seconds:.2f} ms" for seconds in figures]
        print_row(name, *cells, f"{median_ratio(values, times['hpcai']):.2f}")
    if LIMIT in times:
        speed = arguments.operations / statistics.median(times[LIMIT])
        print(
            "\n"
            f"The products have {arguments.operations / 1e9:.2f} GFLOP a rank; BLAS reaches "
            f"{speed / 1e9:.0f} GFLOP/s. ",
            end="",
        )
        print(f"hpcai runs at {median_ratio(times[LIMIT], times['hpcai']):.0%} of the limit.")
    step, communication, update = (
        1e3 * statistics.median(column) for column in zip(*parts, strict=True)
    )
    print(
        "\n"
        "hpcai's step on rank 0: forward, backward and gradient norm "
        f"{step - communication - update:.2f} ms,"
    )
    print(f"communication (with waiting) {communication:.2f} ms, optimizer {update:.2f} ms.")
    if arguments.profile:
        print()
        print_header("operation", "time", "share")
        for name, seconds in arguments.seconds.items():
            print_row(
                name, f"{1e3 * seconds:.2f} ms", f"{seconds / sum(arguments.seconds.values()):.0%}"
            )


if __name__ == "__main__":
    main()
