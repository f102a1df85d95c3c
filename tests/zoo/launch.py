"""Starts a package's command in its environment, each time in a copy of its input."""

from __future__ import annotations

import dataclasses
import os
import shlex
import shutil
import subprocess
from pathlib import Path

from tests.support import command
from tests.support.pages import ROOT
from tests.support.ports import free_ports
from tests.support.tied import tied
from tests.zoo.install import ENVIRONMENTS
from tests.zoo.package import named

HANG_S = 240

OFFLINE = {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1", "WANDB_MODE": "disabled"}

ONE_THREAD = {"OMP_NUM_THREADS": "1"}
"""The launchers choose different numbers of threads, which changes the rounding of sums."""


@dataclasses.dataclass
class Outcome:
    folder: Path
    code: int
    log: str

    def checked(self) -> Outcome:
        assert self.code == 0, f"exit code {self.code} in {self.folder}:\n{self.log[-6000:]}"
        return self


class Launches:
    """The launches of one package. Each leaves a directory and a log in `folder`."""

    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self.package = named(name)
        self.folder = folder
        (folder / "input").mkdir()
        code = f"from tests.zoo.package import named; named({name!r}).write_input()"
        self._run(folder / "input", ["python", "-c", code], PYTHONPATH=str(ROOT)).checked()

    def without_hpcai(self, nodes: int) -> Outcome:
        folder = self._copy(f"without-hpcai-{nodes}")
        words = shlex.split(self.package.command_on(nodes))
        needs_python = words[0] == "-m" or words[0].endswith(".py")
        if self.package.spawns:
            return self._run(folder, ["python", *words] if needs_python else words)
        (port,) = free_ports(1)
        torchrun = ["torchrun", "--master-addr=127.0.0.1", f"--master-port={port}"]
        torchrun += [f"--nnodes={nodes}", f"--nproc-per-node={self.package.ranks // nodes}"]
        torchrun += [] if needs_python else ["--no-python"]
        return self._run(folder, *([*torchrun, f"--node-rank={i}", *words] for i in range(nodes)))

    def over_gloo(self) -> Outcome:
        return self._run(self._copy("gloo"), self._mpirun(1, "--backend", "gloo"))

    def over_hpcai(self, nodes: int) -> Outcome:
        variables = {"HPCAI_LOG": "info"} | self._pretending(nodes)
        return self._run(self._copy(f"hpcai-{nodes}"), self._mpirun(nodes), **variables)

    def in_folder(self, folder: Path, *arguments: str, **variables: str) -> Outcome:
        """Run over hpcai without a copy, so that a start finds the files of the one before."""
        return self._run(folder, [*self._mpirun(1), *arguments], **variables)

    def check_resume(self) -> Outcome:
        """Make one start of the check, in the input's own directory."""
        nodes = self.package.oracle_nodes
        options = shlex.split(" ".join(self.package.resume.options))
        line = self._mpirun(nodes, "--check-resume", *options)
        return self._run(self.folder / "input", line, **self._pretending(nodes))

    def _pretending(self, nodes: int) -> dict[str, str]:
        return {"HPCAI_RANKS_PER_NODE": str(self.package.ranks // nodes)} if nodes > 1 else {}

    def _mpirun(self, nodes: int, *options: str) -> list[str]:
        package = self.package
        launcher = [str(command.MPIRUN), "-n", str(package.ranks), "hpcai", "torch"]
        return [*launcher, *package.options, *options, *shlex.split(package.command_on(nodes))]

    def _copy(self, name: str) -> Path:
        return shutil.copytree(self.folder / "input", self.folder / name)

    def _run(self, folder: Path, *lines: list[str], **more: str) -> Outcome:
        """Run command lines side by side."""
        shell = {"PATH": f"{ENVIRONMENTS / self.name}/bin:{os.environ['PATH']}", "PWD": str(folder)}
        variables = command.environment() | shell | OFFLINE | ONE_THREAD
        variables |= dict(self.package.variables) | more
        log = folder.with_suffix(".log")
        with log.open("w") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            processes = [
                subprocess.Popen(tied(line), cwd=folder, env=variables, **streams) for line in lines
            ]
        try:
            codes = [process.wait(HANG_S) for process in processes]
        finally:
            for process in processes:
                if process.poll() is None:
                    command.end(process)
        return Outcome(folder, max(codes, key=abs), log.read_text(errors="replace"))
