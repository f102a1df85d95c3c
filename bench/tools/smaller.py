"""Smaller models: each method's cost in accuracy, and its savings in bytes and latency.

    python -m bench.tools.smaller --models FOLDER    # trains what FOLDER lacks, then measures
    python -m bench.tools.smaller --models FOLDER --train-only
    python -m bench.tools.smaller --models FOLDER --model gpt --text FILE

The models (smaller_models.py) come from one dense model and are trained as long as it: after
the first half they become smaller, then they learn further. Latency is that of hpcai's prediction,
of onnxruntime, and of openvino where it is installed.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import hpcai
from bench.harness.cli import new_parser, some_of
from bench.harness.machine import machine
from bench.harness.output import headless_pyplot, table_header, table_row
from bench.harness.timing import interleaved, medians
from bench.tools import smaller_models
from bench.tools.smaller_models import METHODS, TASKS
from hpcai.checkpoint import weights
from hpcai.comm.communicator import Communicator
from hpcai.common.xp import Array
from hpcai.ops import blas
from hpcai.tools.export.onnx import file, parity
from hpcai.tools.inference.model import restore, with_sparse_kernels
from hpcai.tools.inference.scores import scores

Call = Callable[[Array], Any]
"""Computes a batch of samples."""


class Measured(NamedTuple):
    """The results of all methods.

    Attributes:
        figures: the values of all seeds, by method and name.
        times: median microseconds on one thread, by (method, runtime, batch).
        sizes: the bytes of the ONNX file, by method.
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
        config = {"INFERENCE_NUM_THREADS": 1, "INFERENCE_PRECISION_HINT": "f32"}
        compiled = openvino.compile_model(str(folder / "model.onnx"), "CPU", config)
        calls["openvino"] = lambda x: compiled({name: x})
    return calls, len(content)


def latencies(
    comm: Communicator, paths: dict[str, str], folder: Path, model: str, rounds: int
) -> tuple[dict[Any, float], dict[str, int]]:
    """Return median microseconds by (method, runtime, batch), and file sizes by method."""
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
    times = interleaved(comm, sides, rounds, inner=5)
    return medians(times, 1e6), sizes


def table(measured: Measured) -> str:
    """Return the results as Markdown. Figures are means over seeds."""
    columns = list(dict.fromkeys(side[1:] for side in measured.times))
    names = list(measured.figures["dense"])
    latency_titles = [f"{runtime}, {batch}" for runtime, batch in columns]
    lines = [table_header("", *names, "ONNX file", *latency_titles)]
    for name, size in measured.sizes.items():
        means = []
        for figure in names:
            digits = 3 if figure == "bits a byte" else 2
            means.append(f"{statistics.mean(measured.figures[name][figure]):.{digits}f}")
        times = [
            (measured.times.get((name, *column)), measured.times["dense", *column])
            for column in columns
        ]
        cells = [f"{time:,.0f} us ({time / dense:.2f}x)" if time else "" for time, dense in times]
        share = f"{size / 1024:,.0f} KiB ({size / measured.sizes['dense']:.2f}x)"
        lines.append(table_row(name, *means, share, *cells))
    return "\n".join(lines)


def of_seeds(measured: Measured) -> str:
    """Return the accuracies of each seed as Markdown."""
    accuracies = {name: values["accuracy, %"] for name, values in measured.figures.items()}
    lines = [table_header("seed", *accuracies)]
    for seed, row in enumerate(zip(*accuracies.values(), strict=True)):
        lines.append(table_row(seed, *(f"{value:.2f}" for value in row)))
    return "\n".join(lines)


def plot(measured: Measured, path: Path) -> None:
    """Plot accuracy over one sample's latency: a marker per runtime, a color per method."""
    pyplot = headless_pyplot()
    figure, axes = pyplot.subplots(figsize=(7.5, 4.5), layout="constrained")
    markers = dict(zip(dict.fromkeys(side[1] for side in measured.times), "os^", strict=False))
    min_batch = min(side[2] for side in measured.times)
    for i, (name, values) in enumerate(measured.figures.items()):
        accuracy = statistics.mean(values["accuracy, %"])
        across = {
            runtime: measured.times[name, runtime, min_batch] / 1000
            for runtime in markers
            if (name, runtime, min_batch) in measured.times
        }
        axes.plot(
            [*across.values()], [accuracy] * len(across), color=f"C{i}", linewidth=0.8, label=name
        )
        for runtime, x in across.items():
            axes.plot(x, accuracy, markers[runtime], color=f"C{i}")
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
    parser = new_parser("tools.smaller", __doc__)
    parser.add_argument(
        "--models",
        type=Path,
        required=True,
        help="folder of the models; those that are there are not trained again",
    )
    parser.add_argument("--model", choices=TASKS, default="mlp", help="the dense model (mlp)")
    parser.add_argument("--text", help="for gpt: a file of text")
    parser.add_argument(
        "--methods", type=some_of(*METHODS), default=",".join(METHODS), help="A,B,... (all)"
    )
    parser.add_argument("--seeds", type=int, default=3, help="runs of each method (3)")
    parser.add_argument("--rounds", type=int, default=15, help="measurements of each latency (15)")
    parser.add_argument("--train-only", action="store_true", help="measure nothing")
    parser.add_argument("--plot", type=Path, help="FILE.png for accuracy over latency")
    arguments = parser.parse_args()
    if arguments.model == "gpt" and not arguments.text:
        parser.error("--model gpt needs --text")
    arguments.models.mkdir(exist_ok=True)
    source = smaller_models.data(arguments.models, arguments.model, arguments.text)
    comm = hpcai.init()
    blas.limit_threads(1)
    names = [
        "dense",
        *(name for name in METHODS if name in arguments.methods.split(",") and name != "dense"),
    ]
    checkpoints = [
        smaller_models.models(arguments.models, arguments.model, source, seed, names)
        for seed in range(arguments.seeds)
    ]
    each = {
        name: [smaller_models.figures(some[name], source) for some in checkpoints]
        for name in checkpoints[0]
    }
    if arguments.train_only:
        return
    figures = {
        name: {figure: [values[figure] for values in some] for figure in some[0]}
        for name, some in each.items()
    }
    measured = Measured(
        figures,
        *latencies(comm, checkpoints[0], arguments.models, arguments.model, arguments.rounds),
    )
    print(f"{machine(comm)}\n\n{table(measured)}\n\n{of_seeds(measured)}")
    if arguments.plot:
        plot(measured, arguments.plot)


if __name__ == "__main__":
    main()
