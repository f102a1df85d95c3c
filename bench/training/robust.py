"""--robust against ByzFL, under four attacks by 2 of 10 ranks.

    python -m bench.training.robust --data mnist --data-dir FOLDER

Both sides start from the same parameters and see the same samples. The other side is a loop in
PyTorch with ByzFL's aggregators. Both use ByzFL's attacks, which know the vectors of all honest
ranks.
Needs torch, scipy and `pip install --no-deps byzfl==0.0.11`.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row, silenced
from hpcai.data import sharding, sources
from hpcai.data.dataset import Dataset, take
from hpcai.nn import models
from hpcai.ops import blas
from hpcai.reduce import robust
from hpcai.train import loop

RANKS = 10
HONEST = 8
BATCH = 250
HIDDEN = 16
LR = 0.3
BETA = 0.9
RULES = ("mean", "clip", "centered", "median", "trimmed:2")
ATTACKS = {
    "none": "",
    "sign flip": "SignFlipping",
    "ALIE": "ALittleIsEnough",
    "IPM": "InnerProductManipulation",
    "label flip": "",
}


def byzfl(module: str) -> Any:
    """Import a part of ByzFL without its package's own imports, which need torchvision."""
    spec = importlib.util.find_spec("byzfl") if "byzfl" not in sys.modules else None
    if spec is not None:
        sys.modules["byzfl"] = importlib.util.module_from_spec(spec)
    return importlib.import_module(f"byzfl.{module}")


def their_rule(name: str) -> Callable[[Any], Any]:
    """Return ByzFL's aggregator for a value of --robust.

    Without a limit it gets the median norm in each call.
    """
    library = byzfl("aggregators")
    (base, _, argument) = name.partition(":")

    def limit(vectors: Any) -> float:
        return float(argument or np.median(np.linalg.norm(vectors, axis=1)))

    def centered(vectors: Any, rule: Any = library.CenteredClipping()) -> Any:  # noqa: B008
        rule.tau = limit(vectors if rule.m is None else vectors - rule.m)
        return rule(vectors)

    rules = {
        "mean": library.Average,
        "clip": lambda: (
            lambda vectors: library.Average()(library.Clipping(limit(vectors))(vectors.copy()))
        ),
        "centered": lambda: centered,
        "median": library.Median,
        "trimmed": lambda: library.TrMean(int(argument)),
    }
    return rules[base]()


def apply_attack(attack: str, vectors: Any) -> None:
    """Replace the last rows by the attack's vector."""
    if ATTACKS[attack]:
        vectors[HONEST:] = getattr(byzfl("attacks"), ATTACKS[attack])()(vectors[:HONEST])


def network(dataset: Dataset) -> models.Model:
    """Return the model that both sides train."""
    return models.mlp(dataset.shape, dataset.classes, hpcai.nn.softmax_cross_entropy(), (HIDDEN,))


def ours(dataset: Dataset, rule: str, attack: str, steps: int) -> float:
    """Return the test accuracy of `hpcai.fit` on thread ranks."""
    reducer = robust.by_name("trimmed:1" if rule == "mean" else rule)
    load_batch = loop.load_batch
    reduce = robust.trimmed(0).reduce if rule == "mean" else reducer.reduce
    vectors = np.zeros((RANKS, network(dataset).layout.size), np.float32)

    def attacked(x: Any, comm: Any, state: Any) -> Any:
        vectors[comm.rank] = x
        comm.allreduce(np.zeros(1))
        if comm.rank == 0:
            apply_attack(attack, vectors)
        comm.allreduce(np.zeros(1))
        x[:] = vectors[comm.rank]
        return reduce(x, comm, state)

    def flipped(data: Any, of_rank: Any, *more: Any) -> Any:
        x, target, samples = load_batch(data, of_rank, *more)
        if attack == "label flip" and of_rank.mesh.dp.rank >= HONEST:
            target = dataset.classes - 1 - target
        return x, target, samples

    options: dict[str, Any] = {
        "hidden": (HIDDEN,),
        "batch": BATCH,
        "optimizer": "sgd",
        "lr": LR,
        "steps": steps,
        "checkpoint_steps": 0,
    }
    with (
        tempfile.TemporaryDirectory() as folder,
        silenced(),
        mock.patch.object(robust, "by_name", return_value=reducer._replace(reduce=attacked)),
        mock.patch.object(loop, "load_batch", flipped),
    ):
        options |= {
            "robust": "median",
            "robust_momentum": BETA,
            "run_dir": folder,
            "auto_options": (),
        }
        trained = hpcai.run_threads(RANKS, lambda comm: hpcai.fit("mlp", dataset, comm, **options))
    return float(trained[0].summary["test_accuracy"])


def theirs(dataset: Dataset, rule: str, attack: str, steps: int) -> float:
    """Return the test accuracy of a loop in PyTorch with ByzFL's aggregator."""
    import torch

    torch.set_num_threads(1)
    features = dataset.x_train.shape[1]
    model = network(dataset)
    initial = models.initialize(model, 0, np.dtype(np.float32))
    params = [
        torch.tensor(initial[slot.start : slot.stop].reshape(slot.shape), requires_grad=True)
        for slot in model.layout.slots
    ]
    sizes = [p.numel() for p in params]
    aggregate = their_rule(rule)
    momenta = np.zeros((RANKS, sum(sizes)), np.float32)

    def forward(index: Any, train: bool) -> tuple[Any, Any]:
        rows = np.empty((len(index), features), np.float32)
        x, target = map(torch.tensor, take(dataset, index, rows, train=train))
        weight1, bias1, weight2, bias2 = params
        hidden = torch.relu(x.flatten(1) @ weight1 + bias1)
        return hidden @ weight2 + bias2, target.long()

    for step in range(steps):
        batch = sharding.global_batch(dataset.train_samples, BATCH, 0, step)
        for rank in range(RANKS):
            y, target = forward(sharding.shard(batch, rank, RANKS), True)
            if attack == "label flip" and rank >= HONEST:
                target = dataset.classes - 1 - target
            loss = (
                torch.nn.functional.cross_entropy(y, target, reduction="sum") * RANKS / len(batch)
            )
            gradient = torch.cat([g.reshape(-1) for g in torch.autograd.grad(loss, params)]).numpy()
            momenta[rank] = BETA * momenta[rank] + (1 - BETA) * gradient
        vectors = momenta.copy()
        apply_attack(attack, vectors)
        with torch.no_grad():
            for p, change in zip(
                params, torch.tensor(aggregate(vectors)).split(sizes), strict=True
            ):
                p -= LR * change.reshape(p.shape)
    y, target = forward(np.arange(dataset.test_samples), False)
    return float((y.argmax(1) == target).float().mean())


def main() -> None:
    """Print the test accuracies in %, as hpcai's / ByzFL's."""
    parser = new_parser("training.robust", __doc__)
    parser.add_argument("--data", default="digits")
    parser.add_argument("--data-dir", type=Path)
    parser.add_argument("--steps", type=int, default=240)
    parser.add_argument("--rules", nargs="+", default=RULES)
    arguments = parser.parse_args()
    blas.limit_threads(1)
    dataset = sources.load(arguments.data, arguments.data_dir, None, ())
    print_header("rule", *ATTACKS, "worst")
    for rule in arguments.rules:
        pairs = [
            [100 * side(dataset, rule, attack, arguments.steps) for side in (ours, theirs)]
            for attack in ATTACKS
        ]
        cells = [f"{a:.1f} / {b:.1f}" for a, b in [*pairs, np.min(pairs[1:], axis=0)]]
        print_row(rule, *cells)


if __name__ == "__main__":
    main()
