"""Runs each part of the check in a process or job of its own, and writes the report.

This process never uses the GPU, so no kernel can end it.
"""

from __future__ import annotations

import platform
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpcai import ops
from hpcai.comm.base import tuning_cache
from hpcai.comm.communicator import Communicator
from hpcai.comm.gpu.mpi_aware import DRIVER
from hpcai.common.text import counted
from hpcai.doctor import gpus
from hpcai.doctor.selfcheck import worker

FILE = "hpcai-kernels.txt"

JOB_S = 3600
"""The limit of a process that outlives its own limit for a case."""

MAX_CRASHES = 4
"""A transport is given up after this many cases have ended its job."""


def check(comm: Communicator, versions: str) -> int:
    """Run the check from rank 0, and return the number of failures on all ranks. Collective."""
    report = KernelReport(gpus.first_two_nodes(comm))
    return comm.on_root(lambda: report.run(versions, comm.transport.describe()), slow=True)


class KernelReport:
    """What the check has found so far."""

    def __init__(self, hosts: Sequence[str]):
        self.hosts = hosts
        self.text = ""
        self.path: Path | None = None
        self.gpu = ""
        self.failures = 0
        self.launched: set[str] = set()
        self.broken_files: set[str] = set()

    def run(self, versions: str, mpi: str) -> int:
        """Run all parts, and return the number of failures."""
        self.add("hpcai", versions)
        self.add("MPI", mpi)
        self.add("machine", f"{tuning_cache.machine()}, {ops.lanes()}; {platform.platform()}")
        for name, part in worker.PARTS.items():
            if self.gpu or not part.on_gpu or name == "CUDA kernels":
                self.add(name, self.run_part(name))
        launched = counted(len(self.launched), "CUDA kernel")
        self.add("result", f"{counted(self.failures, 'failure')}; {launched} launched")
        print(f"\nPlease send us {self.path or 'this output, since no file could be written'}")
        return self.failures

    def run_part(self, name: str) -> str:
        """Run a part, again after each case that ends its process, and return a summary."""
        part = worker.PARTS[name]
        hosts = self.hosts[: part.nodes]
        if name == "CUDA-aware MPI" and not (trial := gpus.trial("mpi", hosts)).get("directly"):
            return f"not available: runs take staged messages instead ({trial['why']})"
        first = passed = failed = crashes = 0
        total = 1
        while first < total and not (hosts and crashes == MAX_CRASHES):
            arguments = [worker.__name__, name, "--first", str(first)]
            arguments += [f"--seconds={worker.CASE_S}", "--broken", *self.broken_files]
            records, why, stderr = gpus.run_job(arguments, hosts, JOB_S, part.ranks)
            start, *cases = self._by_case(records)
            if "unavailable" in start or (hosts and not records):
                return f"not available: {start.get('unavailable', why)}"
            last = cases[-1] if cases else start
            if not last.keys() & {"finished", "skipped"}:
                last["error"] = f"{last.get('error', why)}\n{stderr[-8000:]}"
                crashes += 1
            for case in cases or [start]:
                if "error" in case and "skipped" not in case:
                    self._add_failure(name, case)
                    failed += 1
                else:
                    passed += "skipped" not in case
            if not cases:
                return "cannot start"
            first = last["number"] + 1
            total = last["of"]
        not_run = total - passed - failed
        return f"{passed} of {total} cases pass" + (f", {not_run} not run" if not_run else "")

    def _by_case(self, records: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Merge the records of a worker's start, and those of each case."""
        cases: dict[int, dict[str, Any]] = {-1: {"case": "start", "kernels": set()}}
        for record in records:
            case = cases.setdefault(record.get("number", -1), {"kernels": set()})
            case |= record | case  # the first error is the cause of the others
            if "kernel" in record:
                case["kernels"].add(record["kernel"])
                self.launched.add(record["kernel"])
            if "gpu" in record and not self.gpu:
                self.gpu = record["gpu"]
                self.add("GPU", self.gpu, DRIVER.read_text() if DRIVER.exists() else "")
        return list(cases.values())

    def _add_failure(self, part: str, case: dict[str, Any]) -> None:
        self.failures += 1
        title = case["case"]
        if file := case.get("broken_file"):
            self.broken_files.add(file)
            title = f"{file} cannot be compiled or loaded"
        error, _, details = case["error"].partition("\n")
        kernels = " ".join(sorted(case["kernels"])) or "none"
        self.add("  FAILED", f"{part}, {title}: {error}", f"CUDA kernels: {kernels}\n{details}")

    def add(self, name: str, text: str, details: str = "") -> None:
        """Print a line, and write it with its details at once, since the job's time may run out."""
        line = f"{name:<18} {text}"
        print(line, flush=True)
        self.text += f"{line}\n{textwrap.indent(details, ' ' * 8)}".rstrip() + "\n"
        try:
            self.path = self.path or Path(FILE).absolute()
            self.path.write_text(self.text, encoding="utf-8")
        except OSError:
            self.path = None
            if details:
                print(details, flush=True)
