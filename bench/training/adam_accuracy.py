"""What compression does to the test loss under AdamW.

    mpirun -n 4 python -m bench.training.adam_accuracy --text input.txt --mnist FOLDER

Adam gives small gradients steps as long as large ones, so an error that SGD would not notice can
cost accuracy. The gpt and the cnn are runs of `hpcai.train`. The regression is a loop with
`GradientReducer`, whose first input column is 1,000 times larger than the others.
"""

from __future__ import annotations

import os
import tempfile
from functools import partial

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_on_root, silenced, table_header, table_row
from hpcai.comm.communicator import Communicator
from hpcai.train.loop import fit
from hpcai.train.options.parser import parse

CODECS = ("none", "bf16", "fp16", "fp8", "int8", "int8sr", "int4", "int4sr", "sign", "powersgd:4")
COMMON = "--optimizer adamw --lr 0.003 --lr-schedule cosine --checkpoint-steps 0"
GPT = "--model gpt --layers 2 --width 64 --heads 4 --context 64 --batch 16 --steps 400"
CNN = "--data mnist --model cnn --channels 8,16 --batch 64 --steps 400"
REGRESSION_STEPS = 400
SEEDS = (0, 1, 2)


def trained_loss(flags: list[str], comm: Communicator, codec: str, seed: int) -> float:
    """Return the test loss of a run of the trainer."""
    flags = [*flags, *f"{COMMON} --seed {seed} --compress {codec}".split()]
    with tempfile.TemporaryDirectory() as folder, silenced():
        run_dir = comm.broadcast_object(f"{folder}/run")
        return float(fit(parse([*flags, "--run-dir", run_dir]), comm)["test_loss"])


def regression_loss(comm: Communicator, codec: str, seed: int) -> float:
    """Return the expected squared error of a linear model, with weights (outputs, inputs)."""
    units = np.array([1000] + [1] * 63, np.float32)
    truth = np.random.default_rng(seed).normal(size=(64, 64)) / 8 / units
    weights, first, second = np.zeros((3, *truth.shape))
    reducer = hpcai.GradientReducer(comm, codec, seed=seed)
    rng = np.random.default_rng([seed, comm.rank])
    for step in range(1, REGRESSION_STEPS + 1):
        x = units * rng.normal(size=(32, 64))
        error = x @ (weights - truth).T + rng.normal(size=(32, 64))
        gradient = reducer.mean(error.T @ x / len(x))
        first += 0.1 * (gradient - first)
        second += 0.001 * (gradient**2 - second)
        update = first / (1 - 0.9**step) / (np.sqrt(second / (1 - 0.999**step)) + 1e-8)
        lr = 0.003 * (1 + np.cos(np.pi * step / REGRESSION_STEPS)) / 2
        weights -= lr * (update + 0.01 * weights)
    return float(1 + np.sum((units * (weights - truth)) ** 2, axis=1).mean())


def main() -> None:
    parser = new_parser("training.adam_accuracy", __doc__)
    parser.add_argument("--text", required=True, help="for the gpt")
    parser.add_argument("--mnist", required=True, help="the folder of its files")
    parser.add_argument("--codecs", nargs="+", default=CODECS)
    parser.add_argument("--gpt-flags", default="", help="train only the gpt, with these too")
    arguments = parser.parse_args()
    comm = hpcai.init()
    gpt_flags = [*GPT.split(), *arguments.gpt_flags.split(), "--data", f"text:{arguments.text}"]
    models = {
        "gpt": partial(trained_loss, gpt_flags, comm),
        "cnn": partial(trained_loss, [*CNN.split(), "--data-dir", arguments.mnist], comm),
        "regression": partial(regression_loss, comm),
    }
    if arguments.gpt_flags:
        models = {"gpt": models["gpt"]}
    print_on_root(comm, table_header("`--compress`", *models))
    for codec in arguments.codecs:
        losses = [[loss(codec, seed) for seed in SEEDS] for loss in models.values()]
        cells = [f"{np.mean(values):.3f} ± {np.std(values):.3f}" for values in losses]
        print_on_root(comm, table_row(codec, *cells))


if __name__ == "__main__":
    main()
