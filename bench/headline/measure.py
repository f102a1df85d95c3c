"""The parts of a run. Each starts its jobs, and enters their results into the record."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from bench.bridges.whole_steps import TCMALLOC
from bench.core import fabric, layouts, rivals
from bench.core.rival_settings import BETWEEN_HOSTS, settings
from bench.harness.processes import ROOT, launcher_of
from bench.harness.stats import median_with_interval, paired_ratios
from bench.headline import steps
from bench.headline.record import (
    BUCKET_MIB,
    FABRIC,
    FAST_TCP,
    NODE,
    SLOW_TCP,
    SYMMETRIC,
    TUNED,
    Curve,
    Record,
)
from hpcai.bench.machine import processor_name
from hpcai.common.text import format_size

MPIS = {"Open MPI": "openmpi", "Intel MPI": "intel", "MPICH": "mpich"}
"""The folders that `make bench-mpis` makes in build/mpis."""
PACKAGES = ("torch", "transformers", "deepspeed")
RUNS = 3
LAYOUT: dict[str, Any] = {"hosts": 4, "per_host": 2, "rate": "300mbit"}


def prefix_of(mpi: str) -> Path:
    return ROOT / "build/mpis" / MPIS[mpi]


def missing_rivals() -> list[str]:
    mpis = [mpi for mpi in MPIS if not (prefix_of(mpi) / "bin/python").exists()]
    packages = [name for name in PACKAGES if not importlib.util.find_spec(name)]
    return mpis + packages + ([] if TCMALLOC else ["tcmalloc (Debian's libtcmalloc-minimal4)"])


def empty_record() -> Record:
    libraries = {name: f"{name} {importlib.metadata.version(name)}" for name in PACKAGES}
    return Record(f"2 cores of {plain_name(processor_name())}", libraries)


def plain_name(name: str) -> str:
    return name.replace("(R)", "").replace("(TM)", "").replace(" Processor", "")


def sweep(is_trial: bool) -> list[str]:
    return ["--begin=1M", "--end=1M", "--rounds=1"] if is_trial else ["--end=64M"]


def allreduce(record: Record, is_trial: bool) -> None:
    """Run `hpcai bench` on each link, under each MPI at its defaults."""
    program = [*fabric.COLLECTIVES, "--collectives=allreduce", *sweep(is_trial)]
    jobs = range(1 if is_trial else RUNS)
    for link in (NODE, FABRIC, FAST_TCP):
        for mpi in MPIS:
            runs = [fabric.run_once(prefix_of(mpi), 2, link, program) for _ in jobs]
            record.libraries[mpi] = plain_name(runs[0]["mpi"]["library"])
            record.allreduce.setdefault(link, {})[mpi] = curve_of(runs)


def curve_of(runs: list[fabric.Run]) -> Curve:
    """Return the speed-up at each size, over the rounds of all runs."""
    ratios = defaultdict[int, list[float]](list)
    for run in runs:
        for row in run["collectives"]:
            ratios[row["size"]] += paired_ratios(row["mpi"]["samples_s"], row["hpcai"]["samples_s"])
    return {format_size(size): median_with_interval(values) for size, values in ratios.items()}


def tuned(record: Record, is_trial: bool) -> None:
    """Compare the all-reduce with the fastest setting of any MPI, on one node and the fabric."""
    effort = ["--settings", "default"] if is_trial else ["--rounds=9"]
    names = dict(zip(rivals.KINDS, (TUNED, SYMMETRIC), strict=True))
    for link, flags in {NODE: effort, FABRIC: [*effort, "--fabric"]}.items():
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "rivals.json")
            rivals.main(["allreduce", *sweep(is_trial), "--factor=4", f"--json={path}", *flags])
            rows = json.loads(path.read_text())["records"]
        record.tuned[link] = {
            names[kind]: {format_size(row["size"]): row["interval"][kind] for row in rows}
            for kind in rows[0]["interval"]
        }


def gradients(record: Record, is_trial: bool) -> None:
    """Time the reducer on each link, and keep the MPI whose own all-reduce is fastest there."""
    mpis = ["Open MPI"] if is_trial else list(MPIS)
    for link in (SLOW_TCP, FAST_TCP, FABRIC):
        found = {mpi: on_two_ranks("gradients", prefix_of(mpi), link, is_trial) for mpi in mpis}
        _, fastest = max((found[mpi][BUCKET_MIB]["mpi_gbit"], mpi) for mpi in mpis)
        record.gradients[link] = {
            mib: {"mpi": fastest} | result for mib, result in found[fastest].items()
        }


def tuned_gradients(record: Record, is_trial: bool) -> None:
    """Time the reducer on the slow link under each setting, and keep that of the fastest MPI."""
    sides = [side for mpi in BETWEEN_HOSTS for side in settings(mpi, "allreduce", SLOW_TCP)]
    found = []
    for side in sides[:1] if is_trial else sides:
        prefix = ROOT / "build/mpis" / side.mpi
        result = on_two_ranks("gradients", prefix, SLOW_TCP, is_trial, side.variables)[BUCKET_MIB]
        found.append({"mpi": f"{side.mpi}, {side.setting}"} | result)
    record.tuned_gradients = max(found, key=lambda result: result["mpi_gbit"])


def layout(record: Record, is_trial: bool) -> None:
    """Compare collectives on hosts of several ranks with each setting of each MPI."""
    calls = defaultdict[str, dict](dict)
    for mpi in MPIS:
        found = layouts.compare(prefix_of(mpi), **LAYOUT, rounds=1 if is_trial else 5)
        for call, comparisons in found.items():
            calls[call][mpi] = [comparison._asdict() for comparison in comparisons]
    record.layout = LAYOUT | {"nbytes": layouts.NBYTES, "calls": dict(calls)}


def deepspeed(record: Record, is_trial: bool) -> None:
    """Compare with DeepSpeed's kernel, in several jobs."""
    jobs = range(1 if is_trial else RUNS)
    runs = [on_two_ranks("deepspeed", Path(sys.prefix), NODE, is_trial) for _ in jobs]
    record.deepspeed = {
        call: {size: median_with_interval([run[call][size] for run in runs]) for size in curve}
        for call, curve in runs[0].items()
    }


def torch_step(name: str, record: Record, is_trial: bool) -> None:
    record.steps[name] = steps.compare(name, is_trial)


def own_step(record: Record, is_trial: bool) -> None:
    command = [sys.executable, *on_ranks("pytorch", is_trial)]
    record.own_step = result_of(command, dict(os.environ))


PARTS: dict[str, Callable[[Record, bool], None]] = {
    **{name: partial(torch_step, name) for name in steps.COMPARED},
    **{part.__name__: part for part in (layout, allreduce, tuned, gradients, tuned_gradients)},
    **{part.__name__: part for part in (deepspeed, own_step)},
}


def on_ranks(part: str, is_trial: bool) -> list[str]:
    return ["-m", "bench.headline.on_ranks", *(["--trial"] if is_trial else []), part]


def on_two_ranks(
    part: str, prefix: Path, link: str, is_trial: bool, setting: Mapping[str, str] = {}
) -> Any:
    """Return the result of a part of on_ranks.py under the MPI of an environment."""
    rate = "" if link in fabric.ON_ONE_HOST else link
    variables = {**fabric.ON_ONE_HOST.get(link, {}), **setting}
    launcher, environment = launcher_of(prefix, 2, rate, variables)
    if prefix == Path(sys.prefix):  # rivals may be installed outside this environment
        for name in {"PATH", "PYTHONPATH"} & os.environ.keys():
            environment[name] += os.pathsep + os.environ[name]
    return result_of([*launcher, f"{prefix}/bin/python", *on_ranks(part, is_trial)], environment)


def result_of(command: list[str], environment: dict[str, str]) -> Any:
    """Run a command, whose last argument becomes the file of its result."""
    print(*command, file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "result.json")
        subprocess.run([*command, str(path)], env=environment, cwd=ROOT, check=True)
        return json.loads(path.read_text())
