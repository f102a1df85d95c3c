"""The models that bench/tools/smaller.py compares: trained, shrunk, and trained as long again."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import hpcai
from bench.harness.output import silenced
from bench.tools import torch_pruning
from hpcai.checkpoint import weights
from hpcai.common import strict_json
from hpcai.data import sources
from hpcai.tools.shrink.shrinking import smaller
from hpcai.tools.shrink.structured import sizes_of


class Task(NamedTuple):
    """A dense model, and how it learns.

    Attributes:
        options: of hpcai.fit, for each half of the training.
        sizes: of the dense model; by default those of hpcai.train.
        student: the sizes of a small model that learns with a teacher and alone.
        batches: the batch sizes whose latency is measured.
        images: how many of Fashion-MNIST are used for training.
    """

    options: dict[str, Any]
    sizes: dict[str, Any] = {}
    student: dict[str, Any] = {}
    batches: tuple[int, int] = (1, 64)
    images: int = 60_000


TASKS = {
    "mlp": Task({"epochs": 3}, {"hidden": (768, 768)}, {"hidden": (64,)}, images=12_000),
    "cnn": Task({"epochs": 3}),
    "gpt": Task(
        {"steps": 300, "batch": 16, "context": 64},
        {"layers": 4, "width": 128, "heads": 8},
        batches=(1, 8),
    ),
}
"""The name of a model -> what it does."""


def _by_shrink(**methods: Any) -> Callable[[str, Path, str], object]:
    return lambda path, output, data: smaller(path, output, methods, data=data)


class Method(NamedTuple):
    """How a model becomes smaller.

    shrink(path, output, data) does it; after: whether it learns further; options: of that.
    """

    shrink: Callable[[str, Path, str], object] | None
    after: bool = True
    options: dict[str, Any] = {}


METHODS = {
    "dense": Method(None),
    "pruned 90 %": Method(_by_shrink(prune=0.9), options={"prune": "keep"}),
    "structured 50 %": Method(_by_shrink(structured=0.5)),
    "Torch-Pruning 50 %": Method(lambda path, output, data: torch_pruning.halved(path, output)),
    "int8": Method(_by_shrink(quantize="int8"), after=False),
    "int4": Method(_by_shrink(quantize="int4"), after=False),
}
if not torch_pruning.is_installed():
    del METHODS["Torch-Pruning 50 %"]


def data(folder: Path, model: str, text: str) -> str:
    """Return the name of the data: a text, or Fashion-MNIST or a cached subset of it."""
    images = TASKS[model].images
    path = folder / "fashion.npz"
    if model == "gpt":
        return f"text:{text}"
    if images == 60_000:
        return "fashion-mnist"
    if not path.exists():
        dataset = sources.load("fashion-mnist", None)
        kept = np.random.default_rng(0).permutation(60_000)[:images]
        x, x_test = (x.reshape(-1, 28, 28) for x in (dataset.x_train[kept], dataset.x_test))
        np.savez(
            path, x_train=x, y_train=dataset.y_train[kept], x_test=x_test, y_test=dataset.y_test
        )
    return f"npz:{path}"


def _train_once(run: Path, model: str, source: str, **options: Any) -> str:
    """Return the run's folder, after training if it is not there yet."""
    if not (run / "summary.json").exists():
        with silenced():
            hpcai.fit(
                model, source, run_dir=str(run), checkpoint_steps=0, lr_schedule="cosine", **options
            )
        print(f"trained: {run.name}", flush=True)
    return str(run)


def models(
    folder: Path, model: str, source: str, seed: int, names: Sequence[str]
) -> dict[str, str]:
    """Return the checkpoints of these methods by name, after training what is not there yet.

    The first one is dense.
    """
    task = TASKS[model]
    paths = dict[str, str]()
    half = task.options | {"seed": seed}

    def run(name: str) -> Path:
        return folder / f"{model}-{name.replace(' %', '').replace(' ', '-')}-{seed}"

    first = _train_once(run("half"), model, source, **half, **task.sizes)
    for name in names:
        method = METHODS[name]
        begin = first if method.after else paths["dense"]
        output = run(f"{name} at once")
        if method.shrink:
            if not output.exists():
                method.shrink(begin, output, source)
            begin = str(output)
        options = task.sizes | sizes_of(weights.read(begin).identity) | method.options
        if method.after:
            paths[name] = _train_once(run(name), model, source, weights=begin, **half, **options)
        else:
            paths[name] = begin
    if task.student:
        alone = half | {"epochs": 2 * half["epochs"]} | task.student
        paths["small, alone"] = _train_once(run("alone"), model, source, **alone)
        paths["small, distilled"] = _train_once(
            run("distilled"), model, source, teacher=paths["dense"], **alone
        )
    return paths


def figures(path: str, source: str) -> dict[str, float]:
    """Return the accuracy on the test rows in percent, and for a text the bits a byte.

    They are kept beside the checkpoint.
    """
    kept = Path(path) / "figures.json"
    if not kept.exists():
        summary = hpcai.predictions(path, source, rows="test").summary
        names = {
            "accuracy, %": 100 * summary["test_accuracy"],
            "bits a byte": summary.get("bits_per_byte"),
        }
        kept.write_text(
            strict_json.dumps({name: value for name, value in names.items() if value is not None})
        )
    return dict(json.loads(kept.read_text()))
