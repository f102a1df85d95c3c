"""Smaller models: what each method costs in accuracy, and what it saves in bytes and milliseconds
on one thread.

    python -m bench.smaller --models FOLDER                 # trains what FOLDER lacks, then measures
    python -m bench.smaller --models FOLDER --train-only
    python -m bench.smaller --models FOLDER --model gpt --text FILE

The models (bench/smaller_models.py) come from one dense model and are trained as long as it: after
the first half they become smaller, then they learn further. Latency is that of hpcai's prediction,
of onnxruntime, and of openvino where it is installed.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import hpcai
from bench import harness, smaller_models
from bench.smaller_models import METHODS, TASKS
from hpcai.checkpoint import weights
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array
from hpcai.export.onnx import file, parity
from hpcai.inference.model import restore, with_sparse_kernels
from hpcai.inference.scores import scores
from hpcai.ops import blas

Call = Callable[[Array], Any]
"""Computes a batch of samples."""


class Measured(NamedTuple):
    """figures: lists of values over seeds, by method and name; times: median microseconds by
    (method, runtime, batch); sizes: bytes of ONNX files by method.
    """

    figures: dict[str, dict[str, list[float]]]
    times: dict[tuple[str, str, int], float]
    sizes: dict[str, int]


def runtimes(path: str, folder: Path) -> tuple[dict[str, Call], int]:
    """Return a function that runs the model for each runtime, and the bytes of its ONNX file."""
    content = file.content(weights.read(path))
    restored = with_sparse_kernels(restore(path))
    name = "input_ids" if restored.identity["model"] == "gpt" else "input"
    run = parity.runner(content, threads=1)
    calls: dict[str, Call] = {
        "hpcai": lambda x: scores(restored, x),
        "onnxruntime": lambda x: run({name: x}),
    }
    if find_spec("openvino") and restored.identity.get("quantized") != "int4":
        # it refuses groups that end within a matrix
        import openvino

        (folder / "model.onnx").write_bytes(content)
        how = {"INFERENCE_NUM_THREADS": 1, "INFERENCE_PRECISION_HINT": "f32"}
        compiled = openvino.compile_model(str(folder / "model.onnx"), "CPU", how)
        calls["openvino"] = lambda x: compiled({name: x})
    return calls, len(content)


def latencies(
    comm: Communicator, paths: dict[str, str], folder: Path, model: str, rounds: int
) -> tuple[dict[Any, float], dict[str, int]]:
    """Return the median microseconds by (method, runtime, batch), and the bytes of files by method."""
    sides = dict[Any, Callable[[], Any]]()
    sizes = dict[str, int]()
    rng = np.random.default_rng(0)
    shape, dtype = (
        ((TASKS[model].options["context"],), np.int64) if model == "gpt" else ((28, 28), np.uint8)
    )
    for name, path in paths.items():
        calls, sizes[name] = runtimes(path, folder)
        for batch in TASKS[model].batches:
            x = rng.integers(0, 256, (batch, *shape), dtype)
            sides |= {
                (name, runtime, batch): lambda call=call, x=x: call(x)
                for runtime, call in calls.items()
            }
    times = harness.interleaved(comm, sides, rounds, inner=5)
    return {side: 1e6 * statistics.median(some) for side, some in times.items()}, sizes


def table(measured: Measured) -> str:
    """Return the results as Markdown. Figures are means over seeds."""
    columns = list(dict.fromkeys(side[1:] for side in measured.times))
    names = list(measured.figures["dense"])
    lines = [
        f"| | {' | '.join(names)} | ONNX file | "
        f"{' | '.join(f'{runtime}, {batch}' for runtime, batch in columns)} |"
    ]
    lines.append("|---" * (len(columns) + len(names) + 2) + "|")
    for name, size in measured.sizes.items():
        means = [
            f"{statistics.mean(measured.figures[name][figure]):.{3 if figure == 'bits a byte' else 2}f}"
            for figure in names
        ]
        times = [
            (measured.times.get((name, *column)), measured.times["dense", *column])
            for column in columns
        ]
        cells = [f"{time:,.0f} us ({time / dense:.2f}x)" if time else "" for time, dense in times]
        share = f"{size / 1024:,.0f} KiB ({size / measured.sizes['dense']:.2f}x)"
        lines.append(f"| {name} | {' | '.join([*means, share, *cells])} |")
    return "\n".join(lines)


def of_seeds(measured: Measured) -> str:
    """Return the accuracies of each seed as Markdown."""
    some = {name: values["accuracy, %"] for name, values in measured.figures.items()}
    lines = [f"| seed | {' | '.join(some)} |", "|---" * (len(some) + 1) + "|"]
    for seed, row in enumerate(zip(*some.values(), strict=True)):
        lines.append(f"| {seed} | {' | '.join(f'{value:.2f}' for value in row)} |")
    return "\n".join(lines)


def plot(measured: Measured, path: Path) -> None:
    """Draw accuracy over latency for one sample: a marker for each runtime, a color for each
    method.
    """
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(7.5, 4.5), layout="constrained")
    markers = dict(zip(dict.fromkeys(side[1] for side in measured.times), "os^", strict=False))
    least = min(side[2] for side in measured.times)
    for i, (name, values) in enumerate(measured.figures.items()):
        high = statistics.mean(values["accuracy, %"])
        across = {
            runtime: measured.times[name, runtime, least] / 1000
            for runtime in markers
            if (name, runtime, least) in measured.times
        }
        axes.plot(
            [*across.values()], [high] * len(across), color=f"C{i}", linewidth=0.8, label=name
        )
        for runtime, x in across.items():
            axes.plot(x, high, markers[runtime], color=f"C{i}")
    for runtime, marker in markers.items():
        axes.plot([], [], marker, color="grey", label=runtime)
    axes.set(
        xscale="log",
        xlabel="milliseconds for one sample, on one thread",
        ylabel="accuracy on the test rows, %",
    )
    figure.legend(loc="outside right upper", fontsize=8)
    figure.savefig(path, dpi=110)


def main() -> None:
    """Train, measure, and print the tables."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--models",
        type=Path,
        required=True,
        help="folder of the models; those that are there are not trained again",
    )
    parser.add_argument("--model", choices=TASKS, default="mlp", help="the dense model (mlp)")
    parser.add_argument("--text", help="for gpt: a file of text")
    parser.add_argument(
        "--methods", type=harness.some_of(*METHODS), default=",".join(METHODS), help="A,B,... (all)"
    )
    parser.add_argument("--seeds", type=int, default=3, help="runs of each method (3)")
    parser.add_argument("--rounds", type=int, default=15, help="measurements of each latency (15)")
    parser.add_argument("--train-only", action="store_true", help="measure nothing")
    parser.add_argument("--plot", type=Path, help="FILE.png for accuracy over latency")
    chosen = parser.parse_args()
    if chosen.model == "gpt" and not chosen.text:
        parser.error("--model gpt needs --text")
    chosen.models.mkdir(exist_ok=True)
    source = smaller_models.data(chosen.models, chosen.model, chosen.text)
    comm = hpcai.init()
    blas.limit_threads(1)
    names = [
        "dense",
        *(name for name in METHODS if name in chosen.methods.split(",") and name != "dense"),
    ]
    checkpoints = [
        smaller_models.models(chosen.models, chosen.model, source, seed, names)
        for seed in range(chosen.seeds)
    ]
    each = {
        name: [smaller_models.figures(some[name], source) for some in checkpoints]
        for name in checkpoints[0]
    }
    if chosen.train_only:
        return
    figures = {
        name: {figure: [values[figure] for values in some] for figure in some[0]}
        for name, some in each.items()
    }
    measured = Measured(
        figures, *latencies(comm, checkpoints[0], chosen.models, chosen.model, chosen.rounds)
    )
    print(f"{harness.machine(comm)}\n\n{table(measured)}\n\n{of_seeds(measured)}")
    if chosen.plot:
        plot(measured, chosen.plot)


if __name__ == "__main__":
    main()
