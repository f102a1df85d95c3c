"""Private training: step time against a plain step, and accuracy on MNIST against Opacus.

mpirun -n 2 -bind-to core python -m bench.training.private steps
python -m bench.training.private mnist --data-dir FOLDER
"""

from __future__ import annotations

import contextlib
import io
import itertools
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_on_root, table_header, table_row
from bench.harness.timing import interleaved
from bench.harness.training import build_replica
from hpcai.comm.communicator import Communicator
from hpcai.data import sources
from hpcai.data.dataset import Dataset
from hpcai.train.optional.private.step import Mechanism, private_step
from hpcai.train.options import own_name, parser
from hpcai.train.step import train_step
from hpcai.train.training import load_batch, sample_buffer

EPSILON = 3.0
DELTA = 1e-5
EPOCHS = 3
BATCH = 512
LR = 1.0
HIDDEN = 128


def torch_mlp() -> Any:
    from torch import nn

    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(784, 512),
        nn.ReLU(),
        nn.Linear(512, 256),
        nn.ReLU(),
        nn.Linear(256, 10),
    )


def torch_cnn() -> Any:
    from torch import nn

    stages = [
        (nn.Conv2d(a, b, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()) for a, b in ((1, 8), (8, 16))
    ]
    head = nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10)
    return nn.Sequential(nn.Unflatten(1, (1, 28)), *stages[0], *stages[1], *head)


CASES: dict[str, dict[str, Any]] = {
    "mlp, batch 128": {"model": "mlp"},
    "mlp, batch 1,024": {"model": "mlp", "batch": 1024},
    "cnn, batch 128": {"model": "cnn"},
    "cnn of 8 and 16 channels, batch 512": {
        "model": "cnn",
        "channels": (8, 16),
        "hidden_width": 32,
        "batch": 512,
    },
    "resnet, batch 128": {"model": "resnet"},
    "gpt, batch 16": {"model": "gpt", "data": "text:unread", "batch": 16},
    "gpt, tied, batch 16": {"model": "gpt", "data": "text:unread", "batch": 16, "tied": True},
    "PyTorch mlp, batch 128": {"model": own_name.as_option(torch_mlp, "model")},
    "PyTorch mlp, batch 1,024": {"model": own_name.as_option(torch_mlp, "model"), "batch": 1024},
    "PyTorch cnn, batch 128": {"model": own_name.as_option(torch_cnn, "model")},
}


def sides(comm: Communicator, values: dict[str, Any]) -> dict[str, Callable[[], Any]]:
    """Return a plain and a private step of the same model on random data.

    Both include taking their samples.
    """
    options = parser.from_values(values)
    noise = np.random.default_rng(0).integers(0, 256, (8192, 784), np.uint8)
    labels = np.arange(8192) % 10
    dataset = Dataset("images", noise, labels, noise, labels, (28, 28), 10, 2 / 255, -1.0)
    if options.model == "gpt":
        dataset = Dataset(
            "text", noise.reshape(-1), labels[:0], noise[0], labels[:0], (128,), 256, context=128
        )
    plain, private = (build_replica(options, dataset, comm) for _ in range(2))
    rows = sample_buffer(dataset, options.batch, plain)
    steps = itertools.count()
    mechanism = Mechanism(options.batch / dataset.train_samples, 1.0, 1.0, options.batch)

    def plain_step() -> None:
        step = next(steps)
        train_step(
            plain,
            *load_batch(dataset, plain, step, rows),
            step,
            1e-4,
        )

    return {
        "plain": plain_step,
        "private": lambda: private_step(private, dataset, mechanism, next(steps), 1e-4),
    }


def time_steps(names: str) -> None:
    comm = hpcai.init()
    lines = [table_header("model", "plain, ms", "private, ms", "ratio")]
    for name in (name for name in CASES if names in name):
        times = interleaved(
            comm, sides(comm, CASES[name]), rounds=5, inner=10 if "mlp" in name else 3
        )
        plain, private = (1e3 * statistics.median(times[side]) for side in ("plain", "private"))
        lines.append(table_row(name, f"{plain:.1f}", f"{private:.1f}", f"{private / plain:.2f}"))
    print_on_root(comm, "\n".join(lines))


def by_hpcai(folder: Path | None, seed: int) -> tuple[float, float]:
    """Return the test accuracy and the noise multiplier."""
    options: dict[str, Any] = {
        "hidden": (HIDDEN,),
        "epochs": EPOCHS,
        "batch": BATCH,
        "lr": LR,
        "seed": seed,
    }
    with tempfile.TemporaryDirectory() as run_dir, contextlib.redirect_stdout(io.StringIO()):
        private = {"epsilon": EPSILON, "delta": DELTA}
        summary = hpcai.fit(
            "mlp",
            "mnist",
            optimizer="sgd",
            private=private,
            data_dir=folder,
            run_dir=run_dir,
            **options,
        ).summary
    return summary["test_accuracy"], summary["privacy"]["noise_multiplier"]


def by_opacus(folder: Path | None, seed: int) -> tuple[float, float]:
    import opacus
    import torch

    warnings.simplefilter("ignore")
    torch.manual_seed(seed)
    data = sources.load("mnist", folder)
    net = torch.nn.Sequential(
        torch.nn.Linear(784, HIDDEN), torch.nn.ReLU(), torch.nn.Linear(HIDDEN, 10)
    )
    x, x_test = (
        torch.tensor(rows) * data.scale + data.shift for rows in (data.x_train, data.x_test)
    )
    loader = torch.utils.data.DataLoader(
        torch.utils.data.TensorDataset(x, torch.tensor(data.y_train)), BATCH
    )
    budget = {
        "target_epsilon": EPSILON,
        "target_delta": DELTA,
        "epochs": EPOCHS,
        "max_grad_norm": 1.0,
    }
    module, optimizer, loss, loader = opacus.PrivacyEngine().make_private_with_epsilon(
        module=net,
        optimizer=torch.optim.SGD(net.parameters(), LR),
        data_loader=loader,
        criterion=torch.nn.CrossEntropyLoss(),
        grad_sample_mode="ghost",
        **budget,
    )
    for images, labels in (batch for _ in range(EPOCHS) for batch in loader):
        optimizer.zero_grad()
        loss(module(images), labels).backward()
        optimizer.step()
    with torch.no_grad():
        predictions = module.eval()(x_test).argmax(1).numpy()
    return float((predictions == data.y_test).mean()), optimizer.noise_multiplier


def main() -> None:
    command_line = new_parser("training.private", __doc__)
    command_line.add_argument("what", choices=("steps", "mnist"))
    command_line.add_argument(
        "--only", default="", help="a part of the names of the cases, or hpcai or opacus"
    )
    command_line.add_argument("--data-dir", type=Path)
    command_line.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    arguments = command_line.parse_args()
    if arguments.what == "steps":
        time_steps(arguments.only)
        return
    for seed, train in itertools.product(arguments.seeds, (by_hpcai, by_opacus)):
        if arguments.only in train.__name__:
            began = time.process_time()
            accuracy, noise = train(arguments.data_dir, seed)
            seconds = time.process_time() - began
            print(
                f"{train.__name__} seed {seed}: accuracy {accuracy:.4f}, noise {noise:.4f}, "
                f"{seconds:.0f} s",
                flush=True,
            )


if __name__ == "__main__":
    main()
