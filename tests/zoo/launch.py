"""Starts a package's command in its environment, each time in a copy of its input."""

from __future__ import annotations

import dataclasses
import os
import shlex
import shutil
import subprocess
from pathlib import Path

from tests.support import command
from tests.support.record import ROOT
from tests.support.tied import tied
from tests.zoo.install import ENVIRONMENTS
from tests.zoo.package import named

HANG_S = 240

OFFLINE = {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1", "WANDB_MODE": "disabled"}
RENDEZVOUS = ("--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1")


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

    def without_hpcai(self) -> Outcome:
        words = shlex.split(self.package.command_on(nodes=1))
        needs_python = words[0] == "-m" or words[0].endswith(".py")
        if self.package.spawns:
            launcher = ["python"] if needs_python else []
        else:
            launcher = ["torchrun", f"--nproc-per-node={self.package.ranks}", *RENDEZVOUS]
            launcher += [] if needs_python else ["--no-python"]
        return self._run(self._copy("without-hpcai"), [*launcher, *words])

    def over_gloo(self) -> Outcome:
        return self._run(self._copy("gloo"), self._mpirun(1, "--backend", "gloo"))

    def over_hpcai(self, nodes: int) -> Outcome:
        variables = {"HPCAI_LOG": "info"}
        if nodes > 1:
            variables["HPCAI_RANKS_PER_NODE"] = str(self.package.ranks // nodes)
        return self._run(self._copy(f"hpcai-{nodes}"), self._mpirun(nodes), **variables)

    def _mpirun(self, nodes: int, *options: str) -> list[str]:
        package = self.package
        launcher = [str(command.MPIRUN), "-n", str(package.ranks), "hpcai", "torch"]
        return [*launcher, *package.options, *options, *shlex.split(package.command_on(nodes))]

    def _copy(self, name: str) -> Path:
        return shutil.copytree(self.folder / "input", self.folder / name)

    def _run(self, folder: Path, words: list[str], **more: str) -> Outcome:
        shell = {"PATH": f"{ENVIRONMENTS / self.name}/bin:{os.environ['PATH']}", "PWD": str(folder)}
        variables = command.environment() | shell | OFFLINE | dict(self.package.variables) | more
        log = folder.with_suffix(".log")
        with log.open("w") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            process = subprocess.Popen(tied(words), cwd=folder, env=variables, **streams)
        try:
            process.wait(HANG_S)
        except subprocess.TimeoutExpired:
            command.end(process)
        return Outcome(folder, process.returncode, log.read_text(errors="replace"))
