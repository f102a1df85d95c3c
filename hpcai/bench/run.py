"""A run of the benchmark: its parts in turn, each with a share of the remaining time."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.bench import collectives, compression, link, plot, step, text, verdict
from hpcai.bench.kinds import KINDS, CollectiveKind
from hpcai.bench.machine import HostSurvey
from hpcai.bench.options import BenchOptions
from hpcai.bench.results import BenchResults, CollectiveDuel, write_file, write_json
from hpcai.bench.setting import BenchSetting
from hpcai.bench.site_mpi import SiteMpi
from hpcai.bench.sweep import LeftOut
from hpcai.bench.timing import Budget
from hpcai.comm.base import votes
from hpcai.comm.base.protocols import is_encrypted
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import visible_gpus
from hpcai.common import plots
from hpcai.common.output import ignoring_write_errors
from hpcai.common.text import counted
from hpcai.doctor import fabric
from hpcai.errors import HpcaiError, UsageError
from hpcai.ops.gpu import device

WEIGHTS = {"allreduce": 2.0, "compression": 2.0, "step": 2.0}
"""Shares of the time. Each other stage has 1."""


def compare(comm: Communicator, options: BenchOptions) -> BenchResults:
    """Measure, print on rank 0, and write the files. Collective.

    Raises: UsageError before anything is measured, HpcaiError after wrong values; on all ranks.
    """
    if is_encrypted(comm.transport):
        raise UsageError(
            "expected a job without encryption, since MPI's own calls have none; unset "
            "HPCAI_ENCRYPT",
        )
    if options.plot is not None:
        comm.on_root(plots.require_matplotlib)
    mpi = SiteMpi(comm, _array_library(comm, options))
    survey = HostSurvey(comm, mpi)
    results = BenchResults(survey.describe(), options)
    run = BenchRun(BenchSetting(comm, mpi, options, survey.rank_bytes()), results)
    run.show(text.header(results))
    if mpi.nccl and isinstance(mpi.nccl, str):
        run.show(text.wrapped(f"not measured: {mpi.nccl}", "  NCCL      "))
    run.measure(Budget(mpi, options.seconds))

    results.warnings = [
        *_setup_warnings(comm, options),
        *survey.noise(),
        *verdict.unsteadiness(results),
    ]
    run_verdict = verdict.judge(results)
    run.show(text.ending(results, run_verdict))
    comm.on_root(partial(_write_files, results, run_verdict))
    wrong = sum(results.wrong().values())
    if wrong:
        raise HpcaiError(
            f"expected no wrong value, got {counted(wrong, 'wrong value')}; the verdict says where",
        )
    return results


class BenchRun:
    """Measures the chosen parts into `results`, and prints each row as soon as it is known."""

    def __init__(self, setting: BenchSetting, results: BenchResults):
        self.setting = setting
        self.results = results

    def measure(self, budget: Budget) -> None:
        """Run all stages. Time that a stage does not use goes to the later ones. Collective."""
        stages = self._stages()
        weights = [WEIGHTS.get(name, 1.0) for name in stages]
        for index, (name, measure) in enumerate(stages.items()):
            left_out = measure(budget.share(weights[index] / sum(weights[index:])))
            if left_out is not None:
                self.results.left_out[name] = left_out
                self.show(text.left_out(left_out))
        self.results.seconds = budget.used_s()

    def show(self, lines: str) -> None:
        """Print on rank 0."""
        if self.setting.comm.rank == 0:
            with ignoring_write_errors("stdout"):
                print(lines, flush=True)

    def _stages(self) -> dict[str, Callable[[Budget], LeftOut | None]]:
        """Return the requested measurements that this job's ranks and nodes allow, by name.

        Each is a part of the run or one collective, and records and prints its results.
        """
        comm = self.setting.comm
        options = self.setting.options
        stages: dict[str, Any] = {}
        if "link" in options.parts and len(comm.layout.nodes) > 1:
            stages["link"] = self._link
        if "collectives" in options.parts and comm.size > 1:
            for name in options.collectives:
                stages[name] = partial(self._collective, KINDS[name])
        if "compression" in options.parts and comm.size > 1:
            stages["compression"] = self._compression
        if "step" in options.parts:
            stages["step"] = self._step
        return stages

    def _link(self, budget: Budget) -> LeftOut | None:
        self.results.link, left_out = link.measure(self.setting, budget)
        self.show(text.link(self.results.link))
        return left_out

    def _collective(self, kind: CollectiveKind, budget: Budget) -> LeftOut | None:
        self.show(text.collective_head(kind))
        left_out = collectives.measure(self.setting, kind, budget, self._add_row)
        if left_out is None and not self.results.rows_of(kind):
            self.show(text.no_sizes(kind))
        return left_out

    def _add_row(self, row: CollectiveDuel) -> None:
        self.results.collectives.append(row)
        self.show(text.collective_row(row))

    def _compression(self, budget: Budget) -> LeftOut | None:
        self.results.compression, left_out = compression.measure(self.setting, budget)
        self.show(text.compression(self.results.compression))
        return left_out

    def _step(self, budget: Budget) -> LeftOut | None:
        self.results.step, left_out = step.measure(self.setting, budget)
        self.show(text.step(self.results.step, self.setting.comm.size))
        return left_out


def _array_library(comm: Communicator, options: BenchOptions) -> Any:
    """Return numpy, or cupy with this rank's GPU as its device.

    Raises: UsageError, on all ranks.
    """
    if options.device == "cpu":
        return np
    local_rank = comm.split_by_node().rank
    xp = None
    problem = ""
    try:
        xp = device.gpu(local_rank)
        if "compression" in options.parts and "bf16" in options.compress:
            problem = device.bf16_problem()
    except UsageError as error:
        problem = str(error)
    if problem:
        problem = f"--device cuda on rank {comm.rank}: {problem}"
    first_problem = votes.first(comm, problem)
    if first_problem:
        raise UsageError(first_problem)
    return xp


def _setup_warnings(comm: Communicator, options: BenchOptions) -> list[str]:
    """Return warnings about an installation that slows either side. Collective."""
    warnings = []
    remedy = votes.first(comm, "" if ops.is_native() else ops.remedy())
    if remedy:
        warnings.append(f"hpcai ran without its native kernels, which is much slower: {remedy}.")
    if options.device == "cpu" and votes.all_true(comm, visible_gpus.accessible_gpus()):
        warnings.append("The nodes have GPUs, which were not measured: add --device cuda.")
    warnings += [f"Fabric: {finding}." for _, finding, is_ok in fabric.findings(comm) if not is_ok]
    return warnings


def _write_files(results: BenchResults, run_verdict: verdict.BenchVerdict) -> None:
    options = results.options
    if options.json is not None:
        write_json(options.json, results.as_json(run_verdict._asdict()))
    if options.plot is not None:
        write_file(options.plot, partial(plot.draw, results, run_verdict))
