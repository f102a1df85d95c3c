"""What a second core gives a rank that is started as users start it, and what stays serial.

    python -m bench.core.launches
    python -m bench.core.launches --parts serial

gains: each job is `mpirun -n 1 --bind-to none` under OMP_PROC_BIND=spread, with no number of
threads set. Jobs on one core and on two take turns; a job's time is its median step. Plain PyTorch
runs without a launcher, under which it would take one thread.

serial: a stand-in for OpenMP runs 16 threads one after the other. All time of a step outside of
their work is serial.
"""

from __future__ import annotations

import ctypes
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

from bench.harness.cli import new_parser, some_of
from bench.harness.output import print_header, print_row
from bench.harness.stats import median_ratio

STEPS = 24
WARM_UP = 4
BATCH = 64

AfterStep = Callable[[Any], None]


def fit(model: Any, data: Any, after_step: AfterStep, steps: int = STEPS, **options: Any) -> None:
    import hpcai

    with tempfile.TemporaryDirectory() as folder:
        hpcai.fit(model, data, steps=steps, run_dir=folder, after_step=after_step, **options)


def fcn(after_step: AfterStep, **options: Any) -> None:
    import numpy as np

    fields = np.random.default_rng(0).standard_normal((32, 512, 512, 2), np.float32)
    fit("fcn", (fields, 2 * fields[..., :1]), after_step, batch=1, **options)


def fcn_beside_torch(after_step: AfterStep) -> None:
    import torch  # noqa: F401 (its OpenMP binds the main thread)

    fcn(after_step)


def gpt(after_step: AfterStep, context: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        text = Path(folder, "text.txt")
        text.write_text(" ".join(map(str, range(50_000))))
        sizes = {"width": 768, "heads": 12, "layers": 4, "context": context}
        fit("gpt", str(text), after_step, steps=12, batch=1, **sizes)


def cnn_and_images() -> tuple[Any, Any, Any]:
    import torch
    from torch import nn

    layers: list[Any] = []
    for inputs, outputs in ((3, 32), (32, 64), (64, 128)):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
    model = nn.Sequential(*layers, nn.Flatten(), nn.Linear(128 * 16, 10))
    return model, torch.randn(2 * STEPS * BATCH, 3, 32, 32), torch.arange(2 * STEPS * BATCH) % 10


def cnn_by_fit(after_step: AfterStep) -> None:
    model, images, labels = cnn_and_images()
    fit(model, (images.numpy(), labels.numpy()), after_step, batch=BATCH, optimizer="adam")


def cnn_by_torch(after_step: AfterStep) -> None:
    import torch

    model, images, labels = cnn_and_images()
    optimizer = torch.optim.Adam(model.parameters())
    for index in torch.randperm(len(images)).split(BATCH)[:STEPS]:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(images[index]), labels[index]).backward()
        optimizer.step()
        after_step(None)


JOBS: dict[str, Callable[[AfterStep], None]] = {
    "fcn, one field of 512 x 512": fcn,
    "the same after `import torch`": fcn_beside_torch,
    "a PyTorch CNN by `fit`": cnn_by_fit,
    "the same in plain PyTorch": cnn_by_torch,
}


def run_job(name: str) -> None:
    """Print the median seconds of a job's steps."""
    times: list[float] = []
    JOBS[name](lambda _: times.append(perf_counter()))
    steps = zip(times[WARM_UP:-1], times[WARM_UP + 1 :], strict=True)
    print(statistics.median(end - start for start, end in steps))


def launch(name: str, cores: int) -> float:
    """Return the seconds of a step of the job, on so many cores."""
    variables = {key: value for key, value in os.environ.items() if "_NUM_THREADS" not in key}
    cpus = ",".join(map(str, sorted(os.sched_getaffinity(0))[:cores]))
    launcher = [] if JOBS[name] is cnn_by_torch else ["mpirun", "-n", "1", "--bind-to", "none"]
    program = [sys.executable, "-m", "bench.core.launches", "--job", name]
    output = subprocess.check_output(
        ["taskset", "-c", cpus, *launcher, *program],
        env=variables | {"OMP_PROC_BIND": "spread"},
        stderr=subprocess.DEVNULL,
    )
    return float(output.split()[-1])


def print_gains(rounds: int) -> None:
    times: dict[tuple[str, int], list[float]] = {(job, n): [] for job in JOBS for n in (1, 2)}
    for _ in range(rounds):
        for side, seconds in times.items():
            seconds.append(launch(*side))
    print_header("", "1 core", "2 cores", "gain")
    for job in JOBS:
        cells = (f"{1e3 * statistics.median(times[job, cores]):.1f} ms" for cores in (1, 2))
        print_row(job, *cells, f"{median_ratio(times[job, 1], times[job, 2]):.2f}")


def serial_share(train: Callable[[AfterStep], None]) -> tuple[float, float]:
    """Return the median seconds of a step, and the median share of them that is serial."""
    import numpy as np

    import hpcai
    from hpcai.ops import threads
    from tests.support.teams import with_threads

    with tempfile.TemporaryDirectory() as folder:
        source = Path(__file__).with_name("timed_team.c")
        subprocess.run(["cc", "-shared", "-fPIC", source, "-o", f"{folder}/team.so"], check=True)
        team = ctypes.CDLL(f"{folder}/team.so")
    functions = [
        threads.address(team, name) for name in ("parallel", "thread_number", "thread_count")
    ]
    shared_s = ctypes.c_double.in_dll(team, "shared_seconds")
    clocks = []
    hpcai.init()
    with with_threads(team.thread_count(), tuple(functions)):
        train(lambda _: clocks.append((perf_counter(), shared_s.value)))
    step_s, steps_shared_s = np.diff(clocks[WARM_UP:], axis=0).T
    return float(np.median(step_s)), float(np.median(1 - steps_shared_s / step_s))


def print_serial(rounds: int) -> None:
    models: dict[str, Callable[[AfterStep], None]] = {
        "gpt, width 768, one sequence of 1,024": partial(gpt, context=1024),
        "gpt, width 768, one sequence of 128": partial(gpt, context=128),
        "fcn, one field of 512 x 512": fcn,
        "the same with `--channels 32,32`": partial(fcn, channels="32,32"),
    }
    shares = {name: serial_share(train) for name, train in models.items()}
    print_header("", "step", "serial")
    for name, (step_s, share) in shares.items():
        print_row(name, f"{1e3 * step_s:.0f} ms", f"{share:.1%}")


def main() -> None:
    parts = {"gains": print_gains, "serial": print_serial}
    parser = new_parser("core.launches", __doc__)
    parser.add_argument("--parts", default=",".join(parts), type=some_of(*parts))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--job", choices=JOBS, help="run only this job, in this process")
    arguments = parser.parse_args()
    if arguments.job:
        run_job(arguments.job)
        return
    for part, report in parts.items():
        if part in arguments.parts:
            report(arguments.rounds)


if __name__ == "__main__":
    main()
