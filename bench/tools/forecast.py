"""The forecast of a step against measured steps, on two network namespaces at 1 and 10 Gbit/s.

    python -m bench.tools.forecast        # as root; MPI=mpich or MPI=intel as for two_hosts.sh

It writes bench/results/forecast.md. The exit code is 1 if a forecast is off by more than 25 %.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import os
import statistics
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path
from typing import Any

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import table_header, table_row
from bench.harness.processes import python_module
from bench.harness.records import read_records
from hpcai.bench import forecast
from hpcai.bench.forecast_report import StepForecast
from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.common import strict_json
from hpcai.train.loop import fit
from hpcai.train.options.parser import parse

FOLDER = Path(__file__).parents[1]
TOLERANCE = 0.25

ALONE_IS_FAST = (
    "One process alone cannot see how much ranks that compute at once slow each other, which "
    "varies on virtual cores."
)

MLP = "--data npz:{folder}/images.npz --hidden 1024,1024 --batch 1024"
GPT = "--data text:{folder}/text.txt --layers 4 --width 256 --context 128 --batch 8"
CONFIGURATIONS = {
    "MLP": MLP,
    "MLP, batch 128": f"{MLP} --batch 128",
    "MLP, overlap": f"{MLP} --overlap always",
    "MLP, int8": f"{MLP} --compress int8",
    "MLP, ZeRO 1": f"{MLP} --zero 1",
    "GPT": GPT,
    "GPT, int8": f"{GPT} --compress int8",
    "GPT, ZeRO 3": f"{GPT} --zero 3",
}

STEPS = 16
UNCOUNTED_STEPS = 3
"""In the first steps kernels are loaded, and the ranks try their link."""

METHOD = """\
Two network namespaces with one rank and one core each, joined by a token bucket; untuned, without
the lossless codec. {machine}. The MLP is 784-1024-1024-10 with a batch of 1,024. The GPT has 4
layers of width 256, and 4 sequences of 128 bytes a rank. "Measured" is the median `step_ms` of a
run of `hpcai.train`. "On both hosts" is the forecast under the launcher, where it measures the
link, and the computing on both ranks at once. "Alone" is the forecast of one process that is given
that link. The link is the measured one, not the token bucket's rate: headers take 4 % of that, and
TCP needs the core."""


def write_data(folder: Path) -> None:
    """Write random images and a random text, enough for a run within one epoch."""
    rng = np.random.default_rng(0)
    samples = 1024 * (STEPS + 1)
    images = rng.integers(0, 256, (samples, 784), np.uint8)
    labels = rng.integers(0, 10, samples)
    np.savez(
        folder / "images.npz",
        x_train=images,
        y_train=labels,
        x_test=images[:64],
        y_test=labels[:64],
    )
    (folder / "text.txt").write_bytes(
        rng.integers(ord("a"), ord("z"), 160 * 8 * (STEPS + 1), np.uint8).tobytes()
    )


def options_of(name: str, folder: Path) -> list[str]:
    """Return the training options of a configuration."""
    return [word.format(folder=folder) for word in CONFIGURATIONS[name].split()]


def forecast_of(training: list[str], comm: Communicator, *link: str) -> StepForecast:
    """Return the forecast for two nodes. Collective."""
    return forecast.make_forecast(forecast.parse(["--nodes", "2", *link, "--", *training]), comm)


def measured_s(training: list[str], run_dir: Path, comm: Communicator) -> float:
    """Train, and return the median seconds of a step. Collective."""
    flags = [*training, "--steps", str(STEPS), "--checkpoint-steps", "0", "--run-dir", str(run_dir)]
    fit(parse(flags), comm)
    records = comm.on_root(lambda: read_records(run_dir / "metrics.jsonl"))
    step_ms = statistics.median(record["step_ms"] for record in records[UNCOUNTED_STEPS:])
    return float(step_ms) / 1e3


def on_hosts(folder: Path, rounds: int) -> None:
    """Forecast and train each configuration in turns, and write the medians to hosts.json.

    Runs on both hosts.
    """
    comm = hpcai.init()
    rows = {}
    for name in CONFIGURATIONS:
        training = options_of(name, folder)
        turns = []
        for _ in range(rounds):
            predicted = forecast_of(training, comm)
            constants = predicted.machine.constants
            run_dir = Path(comm.on_root(lambda: tempfile.mkdtemp(dir=folder)))
            turns.append(
                {
                    "measured_s": measured_s(training, run_dir, comm),
                    "forecast_s": predicted.rows[0].step_s,
                    "share": predicted.rows[0].communication_share,
                    "gbit": 8e-9 / constants.network_byte_s,
                    "latency_us": 1e6 * constants.message_s,
                }
            )
        rows[name] = {key: statistics.median(turn[key] for turn in turns) for key in turns[0]}
    comm.on_root(
        lambda: (folder / "hosts.json").write_text(
            strict_json.dumps({"machine": machine(comm), "rows": rows})
        )
    )


def compare(rate: str, folder: Path, rounds: int) -> dict[str, Any]:
    """Return the result of `on_hosts` at this rate, with the forecasts of one process."""
    program = python_module("bench.tools.forecast", "--on-hosts", folder, "--rounds", rounds)
    command = [str(FOLDER / "two_hosts.sh"), rate, "1", *program]
    ended = subprocess.run(
        command, cwd=FOLDER.parent, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    if ended.returncode:
        raise SystemExit(f"the job on two hosts failed: {ended.stderr[-2000:]}")
    result: dict[str, Any] = json.loads((folder / "hosts.json").read_text())
    for name, row in result["rows"].items():
        link = ["--link-gbit", str(row["gbit"]), "--latency-us", str(row["latency_us"])]
        with contextlib.redirect_stderr(io.StringIO()):  # notes on the data
            alone = forecast_of(options_of(name, folder), threads.alone(), *link)
        row["alone_s"] = alone.rows[0].step_s
    return result


def errors_of(row: dict[str, float]) -> list[float]:
    """Return the relative errors of both forecasts."""
    return [row[key] / row["measured_s"] - 1 for key in ("forecast_s", "alone_s")]


def largest_errors(results: dict[str, dict[str, Any]]) -> list[float]:
    """Return the largest magnitude of each forecast's errors."""
    errors = [errors_of(row) for result in results.values() for row in result["rows"].values()]
    return [max(map(abs, of_forecast)) for of_forecast in zip(*errors, strict=True)]


def page(results: dict[str, dict[str, Any]], rounds: int) -> str:
    """Return the page of results."""
    method = METHOD.format(machine=next(iter(results.values()))["machine"])
    lines = [
        "# The forecast of a step against measured steps",
        "",
        f"    python -m bench.tools.forecast --rounds {rounds}",
        "",
        textwrap.fill(method, 130),
        "",
        table_header(
            "rate",
            "measured link",
            "run",
            "measured",
            "forecast on both hosts",
            "forecast alone",
            "communication in the forecast",
        ),
    ]
    for rate, result in results.items():
        for name, row in result["rows"].items():
            measured = row["measured_s"]
            cells = [
                rate,
                f"{row['gbit']:.2f} Gbit/s, {row['latency_us']:.0f} us",
                name,
                f"{1e3 * measured:.1f} ms",
            ]
            cells += [
                f"{1e3 * measured * (1 + error):.1f} ms ({error:+.0%})" for error in errors_of(row)
            ]
            lines.append(table_row(*cells, f"{row['share']:.0%}"))
    on_both, alone = largest_errors(results)
    summary = (
        f"The largest error is {on_both:.0%} on both hosts and {alone:.0%} alone; the aim is "
        f"{TOLERANCE:.0%}."
    )
    return "\n".join([*lines, "", summary, ALONE_IS_FAST, ""])


def main() -> int:
    parser = new_parser("tools.forecast", __doc__)
    parser.add_argument("--rates", default="1gbit,10gbit", help="of the link, as tc spells them")
    parser.add_argument(
        "--rounds",
        type=int,
        default=1,
        help="turns of forecast and run; each takes one to two minutes",
    )
    parser.add_argument("--output", type=Path, default=FOLDER / "results" / "forecast.md")
    parser.add_argument("--on-hosts", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.on_hosts:
        on_hosts(arguments.on_hosts, arguments.rounds)
        return 0
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        os.environ["HPCAI_CACHE"] = name  # no tuning file
        write_data(folder)
        results = {
            rate: compare(rate, folder, arguments.rounds) for rate in arguments.rates.split(",")
        }
    text = page(results, arguments.rounds)
    arguments.output.write_text(text)
    print(text)
    return int(max(largest_errors(results)) > TOLERANCE)


if __name__ == "__main__":
    sys.exit(main())
