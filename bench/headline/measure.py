"""Starts the jobs of a run, one after the other, and gathers their results."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import hpcai
from bench.core import fabric, rivals
from bench.harness.processes import ROOT, launcher_of, python_module
from bench.headline.record import BUCKET_MIB, FABRIC, FAST_TCP, NODE, SLOW_TCP, Curve, Record
from hpcai.bench.machine import processor_name
from hpcai.core.text import format_size

MPIS = {"Open MPI": "openmpi", "Intel MPI": "intel", "MPICH": "mpich"}
"""The folders that `make bench-mpis` makes in build/mpis."""
PACKAGES = ("torch", "transformers", "deepspeed")
RUNS = 3
TUNED = "the best setting"


def prefix_of(mpi: str) -> Path:
    return ROOT / "build/mpis" / MPIS[mpi]


def missing_rivals() -> list[str]:
    mpis = [mpi for mpi in MPIS if not (prefix_of(mpi) / "bin/python").exists()]
    return mpis + [name for name in PACKAGES if not importlib.util.find_spec(name)]


def everything() -> Record:
    """Measure all figures."""
    began = time.monotonic()
    libraries: list[str] = []
    allreduce = {link: against_defaults(link, libraries) for link in (NODE, FABRIC, FAST_TCP)}
    allreduce[NODE][TUNED], symmetric = against_best_settings()
    gradients = {link: gradients_on(link) for link in (SLOW_TCP, FAST_TCP, FABRIC)}
    deepspeed = against_deepspeed()
    steps = on_two_ranks("gloo", Path(sys.prefix), NODE)
    steps |= result_of(python_module("bench.headline.on_ranks", "pytorch"), dict(os.environ))
    libraries += [f"{name} {importlib.metadata.version(name)}" for name in PACKAGES]
    return Record(
        version=hpcai.__version__,
        processor=f"2 cores of {plain_name(processor_name())}",
        libraries=list(dict.fromkeys(map(plain_name, libraries))),
        minutes=round((time.monotonic() - began) / 60),
        allreduce=allreduce,
        symmetric=symmetric,
        gradients=gradients,
        deepspeed=deepspeed,
        steps=steps,
    )


def plain_name(name: str) -> str:
    return name.replace("(R)", "").replace("(TM)", "").replace(" Processor", "")


def against_defaults(link: str, libraries: list[str]) -> dict[str, Curve]:
    """Run `hpcai bench` under each MPI, and add the MPIs' versions to the libraries."""
    program = [*fabric.COLLECTIVES, "--collectives=allreduce"]
    curves = {}
    for mpi in MPIS:
        runs = [fabric.run_once(prefix_of(mpi), 2, link, program) for _ in range(RUNS)]
        libraries.append(runs[0]["mpi"]["library"])
        medians = fabric.medians(runs, "allreduce")
        curves[mpi] = {format_size(size): ratio for size, (_, ratio) in medians.items()}
    return curves


def against_best_settings() -> list[Curve]:
    """Compare ordinary and symmetric arrays on one node with the fastest setting of any MPI."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "rivals.json")
        rivals.main(["allreduce", "--end=64M", "--factor=4", "--rounds=9", f"--json={path}"])
        records = json.loads(path.read_text())["records"]
    ratios = {format_size(record["size"]): record["ratio"] for record in records}
    return [{size: ratio[kind] for size, ratio in ratios.items()} for kind in rivals.KINDS]


def against_deepspeed() -> dict[str, Curve]:
    """Return each call's curve, as the median of several jobs."""
    runs = [on_two_ranks("deepspeed", Path(sys.prefix), NODE) for _ in range(RUNS)]
    return {
        call: {size: statistics.median(run[call][size] for run in runs) for size in curve}
        for call, curve in runs[0].items()
    }


def gradients_on(link: str) -> dict[str, dict]:
    """Return the results under the MPI whose own all-reduce is fastest on this link."""
    results = [{"mpi": mpi} | on_two_ranks("gradients", prefix_of(mpi), link) for mpi in MPIS]
    fastest = max(results, key=lambda result: result[BUCKET_MIB]["mpi_gbit"])
    mpi = fastest.pop("mpi")
    return {mib: {"mpi": mpi} | result for mib, result in fastest.items()}


def on_two_ranks(part: str, prefix: Path, link: str) -> Any:
    """Return the result of a part of on_ranks.py under the MPI of an environment."""
    rate = "" if link in fabric.ON_ONE_HOST else link
    launcher, environment = launcher_of(prefix, 2, rate, fabric.ON_ONE_HOST.get(link, {}))
    program = [f"{prefix}/bin/python", "-m", "bench.headline.on_ranks", part]
    return result_of([*launcher, *program], environment)


def result_of(command: list[str], environment: dict[str, str]) -> Any:
    """Run a command, whose last argument becomes the file of its result."""
    print(*command, file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "result.json")
        subprocess.run([*command, str(path)], env=environment, cwd=ROOT, check=True)
        return json.loads(path.read_text())
