"""The time that each codec needs on a slow link to reach the loss of uncompressed training.

    python -m bench.training.equal_loss --text input.txt --curves runs/curves.json
    bench/two_hosts.sh 100mbit 1 python -m bench.training.equal_loss \\
        --text input.txt --curves runs/curves.json
    bench/two_hosts.sh 10gbit 1 python -m bench.training.equal_loss \\
        --models mnist --choices fp8 int8 --steps 300

Without --curves the ranks train on the link, the codecs in turns, and the time is the sum of the
steps' measured times.

With --curves, one process trains on threads, which gives the same losses as on the link, and writes
the curves. Several ranks read them, time the steps in turns, and print steps x time.

The target is the loss of uncompressed training after 80 % of the steps. Losses are means over the
seeds and over the last tenth of the steps, on the same batches for all codecs.
"""

from __future__ import annotations

import argparse
import json
import os
from pathlib import Path
from time import perf_counter

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from bench.harness.timing import interleaved, medians
from bench.training.trainings import Training
from hpcai.comm.communicator import Communicator

MODELS = {
    "mlp": (
        "--data fashion-mnist --model mlp --hidden 256,128 --batch 128 --optimizer momentum --lr "
        "0.02"
    ),
    "gpt": (
        "--data text:{text} --layers 2 --width 64 --heads 4 --context 32 --batch 16 --optimizer "
        "adamw --lr 1e-3"
    ),
    "mnist": "--data mnist --hidden 2048,2048 --batch 32",
}
DEFAULT_MODELS = ("mlp", "gpt")
STEPS_PER_TURN = 10
CHOICES = (
    "none",
    "int8",
    "int4",
    "dynamiq:5",
    "dynamiq:3",
    *(f"{name} --no-error-feedback" for name in ("int4", "dynamiq:5")),
)

ByChoice = dict[str, np.ndarray]


def main() -> None:
    parser = new_parser("training.equal_loss", __doc__)
    parser.add_argument(
        "--curves", type=Path, help="a JSON file; curves that it holds are not computed again"
    )
    parser.add_argument("--text", default="README.md", help="the text that the gpt learns")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=DEFAULT_MODELS)
    parser.add_argument(
        "--choices", nargs="+", default=CHOICES, help="of --compress; none is always among them"
    )
    parser.add_argument("--ranks", type=int, default=2, help="of the curves")
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--seeds", type=int, default=3)
    arguments = parser.parse_args()
    os.environ["HPCAI_LOSSLESS"] = "auto"  # as in a user's run without --compress
    comm = hpcai.init()
    for model in arguments.models:
        base = MODELS[model].format(text=arguments.text)
        flags = {choice: f"{base} --compress {choice}" for choice in ("none", *arguments.choices)}
        if arguments.curves is None:
            curves, step_s = train_in_turns(comm, flags, arguments.steps, arguments.seeds)
        elif comm.size == 1:
            write_curves(arguments, model, flags)
            continue
        else:
            curves, step_s = time_stored_curves(comm, arguments.curves, model, flags)
        if comm.rank == 0:
            print(f"\n{model}, {comm.layout}. {machine(comm)}\n")
            report(curves, step_s)


def train_in_turns(
    comm: Communicator, flags: dict[str, str], steps: int, seeds: int
) -> tuple[ByChoice, ByChoice]:
    """Train with each choice on these ranks.

    Return the losses, (seeds, steps), and the slowest rank's seconds, (steps,).

    The first step of a run is left out, since it connects the ranks and loads the kernels.
    """
    curves = {choice: np.zeros((seeds, steps)) for choice in flags}
    step_s = {choice: np.zeros(steps) for choice in flags}
    for seed in range(seeds):
        trainings = {choice: Training(f"{flags[choice]} --seed {seed}", comm) for choice in flags}
        for training in trainings.values():
            training.step()
        for first in range(0, steps, STEPS_PER_TURN):
            for choice, training in trainings.items():
                comm.barrier()
                for step in range(first, min(steps, first + STEPS_PER_TURN)):
                    begin = perf_counter()
                    curves[choice][seed, step] = training.step()
                    step_s[choice][step] += (perf_counter() - begin) / seeds
    slowest_s = {choice: max(comm.allgather_object(step_s[choice]), key=np.sum) for choice in flags}
    return curves, slowest_s


def write_curves(arguments: argparse.Namespace, model: str, flags: dict[str, str]) -> None:
    """Train on threads with each choice whose curves the file lacks, and add them to it."""
    curves = json.loads(arguments.curves.read_text()) if arguments.curves.exists() else {}
    for choice in flags:
        if f"{model} {choice}" not in curves:
            runs = [f"{flags[choice]} --seed {seed}" for seed in range(arguments.seeds)]
            curves[f"{model} {choice}"] = [
                hpcai.run_threads(arguments.ranks, losses, run, arguments.steps)[0] for run in runs
            ]
            arguments.curves.write_text(json.dumps(curves))


def time_stored_curves(
    comm: Communicator, path: Path, model: str, flags: dict[str, str]
) -> tuple[ByChoice, ByChoice]:
    """Return the stored losses, (seeds, steps), and the seconds of each step, (steps,).

    Every step gets the median time of a few steps on these ranks.
    """
    stored = json.loads(path.read_text())
    curves = {choice: np.array(stored[f"{model} {choice}"]) for choice in flags}
    sides = {choice: Training(flags[choice], comm).step for choice in flags}
    median_s = medians(interleaved(comm, sides, 5, 5))
    step_s = {choice: np.full(curves[choice].shape[1], median_s[choice]) for choice in flags}
    return curves, step_s


def losses(comm: Communicator, flags: str, steps: int) -> list[float]:
    """Return the loss of each step of a run."""
    training = Training(flags, comm)
    return [training.step() for _ in range(steps)]


def report(curves: ByChoice, step_s: ByChoice) -> None:
    """Print a table in Markdown.

    curves: (seeds, steps) for each choice. step_s: (steps,) for each choice.
    """
    window = curves["none"].shape[1] // 10
    smooth = {
        choice: np.convolve(runs.mean(0), np.full(window, 1 / window), "valid")
        for choice, runs in curves.items()
    }
    target = smooth["none"][7 * window]
    reached = {choice: np.flatnonzero(curve <= target) + window for choice, curve in smooth.items()}
    uncompressed_s = step_s["none"][: reached["none"][0]].sum()
    print_header("`--compress`", "last loss", f"steps to {target:.3f}", "step", "time", "sooner")
    for choice, curve in smooth.items():
        steps = "not reached"
        time = ""
        sooner = ""
        if reached[choice].size:
            steps = reached[choice][0]
            seconds = step_s[choice][:steps].sum()
            time = f"{seconds:.1f} s"
            sooner = f"{uncompressed_s / seconds:.2f}x"
        print_row(
            choice,
            f"{curve[-1]:.4f}",
            steps,
            f"{1e3 * np.median(step_s[choice]):.1f} ms",
            time,
            sooner,
        )


if __name__ == "__main__":
    main()
