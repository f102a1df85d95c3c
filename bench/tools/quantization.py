"""The accuracy cost of 8 and 4 bits: post-training against quantization-aware training.

    python -m bench.tools.quantization --text input.txt

Each model is trained, and then trained further in two ways for as many steps on the same batches:
as before, to be rounded at the end, or with --quantize. All are judged as the small checkpoints
that hpcai.shrink makes of them.

    # how long a step takes, on one thread
    python -m bench.tools.quantization --text input.txt --times
"""

from __future__ import annotations

import dataclasses
import functools
import statistics
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

import hpcai
from bench.harness.cli import new_parser, some_of
from bench.harness.machine import processor
from bench.harness.output import print_row, silenced
from bench.harness.timing import interleaved, medians
from bench.harness.training import build_replica
from hpcai.comm.communicator import Communicator
from hpcai.data.dataset import take
from hpcai.ops import blas
from hpcai.tools.shrink.shrinking import smaller
from hpcai.train.options import parser
from hpcai.train.planning import resolve
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data as inputs
from hpcai.train.step import train_step

GPT = {
    "layers": 2,
    "width": 64,
    "heads": 2,
    "context": 64,
    "batch": 16,
    "optimizer": "adamw",
    "weight_decay": 0.1,
    "clip_norm": 1.0,
}
MODELS: dict[str, tuple[str, tuple[int, int], dict[str, Any]]] = {
    "mlp": ("fashion-mnist", (470, 470), {"hidden": (256, 128)}),
    "cnn": ("fashion-mnist", (235, 235), {"channels": (8, 16), "hidden_width": 64}),
    "gpt": ("text", (800, 150), GPT),
}
"""Name -> data, steps before and after rounding begins, options."""


def train(folder: Path, model: str, data: str, **options: Any) -> str:
    """Train a model, and return its run's folder."""
    with silenced():
        hpcai.fit(
            model, data, run_dir=str(folder), checkpoint_steps=0, lr_schedule="cosine", **options
        )
    return str(folder)


def evaluate(path: str, data: str) -> float:
    """Return bits a byte of a gpt's test text, or the percentage of test images that are wrong."""
    summary = hpcai.predictions(path, data, rows="test").summary
    if "bits_per_byte" in summary:
        return float(summary["bits_per_byte"])
    return float(100 * (1 - summary["test_accuracy"]))


def losses(folder: Path, model: str, data: str, seed: int) -> dict[str, float]:
    """Return the figure of the unrounded model, and those of rounded ones by how they were made."""
    _, (before, after), options = MODELS[model]
    begin = train(
        folder / "begin",
        model,
        data,
        seed=seed,
        steps=before,
        lr=0.002,
        lr_warmup_steps=50,
        **options,
    )
    further = options | {"seed": seed, "steps": after, "weights": begin, "lr": 0.0005}
    plain = train(folder / "plain", model, data, **further)
    figures = {"f32": evaluate(plain, data)}
    for form in ("int8", "int4"):
        quantized = smaller(plain, folder / f"{form}-after", {"quantize": form}, data=data)
        figures[f"{form} after"] = evaluate(quantized.path, data)
        run = train(folder / form, model, data, quantize=form, **further)
        quantized = smaller(run, folder / f"{form}-in", {"quantize": form})
        figures[f"{form} in training"] = evaluate(quantized.path, data)
    return figures


def step_times(comm: Communicator, model: str, data: str) -> dict[str, float]:
    """Return the median milliseconds of a step by what --quantize names; "f32" is without."""
    plain = parser.parse(["--model", model, "--data", data, "--lr", "0.001", "--batch", "64"])
    dataset = inputs.broadcast_dataset(
        comm,
        lambda: resolve.prepare(TrainingSettings.of(plain)),
        lambda: resolve.load_local(TrainingSettings.of(plain)),
    )
    rows = np.empty((0 if dataset.context else plain.batch, dataset.x_train.shape[-1]), np.float32)
    x, target = take(dataset, np.arange(plain.batch), rows)
    sides = dict[str, Any]()
    forms = dict[str, Any](f32=None, int8="int8", int4="int4")
    for form, chosen in forms.items():
        replica = build_replica(dataclasses.replace(plain, quantize=chosen), dataset, comm)
        sides[form] = functools.partial(train_step, replica, x, target, plain.batch, 0, 0.001)
    return medians(interleaved(comm, sides, 9, 1), 1e3)


def main() -> None:
    """Train, and print a table for each model."""
    command_line = new_parser("tools.quantization", __doc__)
    command_line.add_argument(
        "--seeds",
        type=lambda text: [int(word) for word in text.split(",")],
        default=[0, 1, 2],
        help="N,N,... (0,1,2)",
    )
    command_line.add_argument(
        "--models",
        type=some_of(*MODELS),
        default=",".join(MODELS),
        help="which models (all)",
    )
    command_line.add_argument("--text", type=Path, required=True, help="the gpt's text")
    command_line.add_argument("--times", action="store_true", help="measure steps instead")
    arguments = command_line.parse_args()
    print(processor(), flush=True)
    for model in arguments.models.split(","):
        data = f"text:{arguments.text}" if MODELS[model][0] == "text" else MODELS[model][0]
        if arguments.times:
            blas.limit_threads(1)
            times = step_times(hpcai.init(), model, data)
            print(
                model,
                ", ".join(
                    f"{form} {ms:.1f} ms ({ms / times['f32']:.2f}x)" for form, ms in times.items()
                ),
                flush=True,
            )
            continue
        by_seed = []
        for seed in arguments.seeds:
            with tempfile.TemporaryDirectory(prefix="bench-") as temporary:
                by_seed.append(losses(Path(temporary), model, data, seed))
            listed = ", ".join(f"{name} {figure:.4f}" for name, figure in by_seed[-1].items())
            print(f"{model}, seed {seed}: {listed}", flush=True)
        for name in by_seed[0]:
            print_row(model, name, f"{statistics.mean(figures[name] for figures in by_seed):.4f}")


if __name__ == "__main__":
    main()
