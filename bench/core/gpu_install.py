"""Installs what `make gpu-check` needs and starts it, or downloads that for `make gpu-wheels`.

    python -m bench.core.gpu_install check
    python -m bench.core.gpu_install download --cuda 13 --wheels gpu-wheels

It needs only Python and pip. Other options go to gpu_check.py.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
SIMULATED = "simulated"

OLDEST_DRIVER = {"13": 580, "12": 525}
TORCH = {"13": "torch>=2.11", "12": "torch>=2.6,<2.11"}
"""The supported releases whose wheels on PyPI are built for each CUDA."""

NEW_PIP = "pip>=25.3"
"""Older ones may download gigabytes of wheels only to compare their requirements."""


def cuda_here() -> str:
    """Return the newest CUDA that this node's driver and GPUs support; SIMULATED without any."""
    query = ["nvidia-smi", "--query-gpu=driver_version,compute_cap", "--format=csv,noheader"]
    if not shutil.which(query[0]):
        return SIMULATED
    answer = subprocess.run(query, capture_output=True, text=True, check=False)
    gpus = re.findall(r"^(\d+)[.\d]*, ([.\d]+)$", answer.stdout, re.MULTILINE)
    driver = int(gpus[0][0]) if gpus else 0
    if driver < OLDEST_DRIVER["12"]:
        sys.exit(
            f"expected a GPU with driver {OLDEST_DRIVER['12']} or later, got "
            f"{(answer.stdout + answer.stderr).strip()!r} from nvidia-smi; take another node, or "
            "run make gpu-check FOR_CUDA=simulated"
        )
    has_old_gpu = any(float(capability) < 7.5 for _, capability in gpus)
    return "12" if has_old_gpu or driver < OLDEST_DRIVER["13"] else "13"


def requirements(cuda: str, mpi: str) -> tuple[list[str], list[str], list[str]]:
    """Return the packages that the check cannot do without, those of cuDNN, and PyTorch."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    common = [*project["dependencies"], *extras[mpi], *extras["test"], *extras["export"]]
    if cuda == SIMULATED:  # which is written for these versions, and has a cuDNN of its own
        return [*common, locked("cupy-cuda13x")], [], [locked("torch")]
    return [*common, *extras[f"cuda{cuda}"]], extras[f"cudnn{cuda}"], [TORCH[cuda]]


def locked(name: str) -> str:
    """Return a package with its version in constraints.txt."""
    words = (ROOT / "constraints.txt").read_text().split()
    return next(word for word in words if word.startswith(f"{name}=="))


def pip(*arguments: str) -> bool:
    """Run pip, and return whether it succeeded."""
    return subprocess.call([sys.executable, "-m", "pip", "-q", *arguments]) == 0


def install(cuda: str, mpi: str, wheels: str | None) -> None:
    """Install the checkout and its packages; without PyTorch or cuDNN if they cannot be had."""
    needed, cudnn, torch = requirements(cuda, mpi)
    source = ["--no-index", "--find-links", wheels] if wheels else []
    if not wheels:
        pip("install", NEW_PIP)
    # In one call, since PyTorch pins the libraries of CUDA that the others use too.
    for optional in dict.fromkeys(map(tuple, (torch + cudnn, cudnn, torch, []))):
        print(f"Installing for CUDA ({cuda}): {' '.join(['hpcai', 'cupy', *optional])}", flush=True)
        if pip("install", "--no-compile", *source, "-e", str(ROOT), *optional, *needed):
            return
    sys.exit(
        "expected pip to install hpcai and cupy, got the error above; for a node without a "
        f"network, run make gpu-wheels FOR=3.{sys.version_info.minor} FOR_CUDA={cuda} elsewhere, "
        "and give WHEELS=gpu-wheels here"
    )


def download(cuda: str, mpi: str, wheels: str, python: str) -> bool:
    """Download all that `install` needs on a Linux with this processor; False if that fails."""
    needed, cudnn, torch = requirements(cuda, mpi)
    build = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    # pip does not take a wheel for an older glibc than the one named, and NVIDIA's have many.
    systems = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(5, 29))]
    target = [f"--platform={system}_{platform.machine()}" for system in systems]
    target += [f"--python-version={python}", "--only-binary=:all:"]
    pip("install", NEW_PIP)
    return pip("download", "-d", wheels, *target, *build, "cmake", "ninja", *torch, *cudnn, *needed)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("action", choices=("check", "download"))
    parser.add_argument("--cuda", choices=(*TORCH, SIMULATED), help="default: this node's")
    parser.add_argument("--mpi", choices=("mpich", "openmpi", "intel"), default="mpich")
    parser.add_argument("--wheels", help="the folder of downloaded packages")
    parser.add_argument("--python", default="3.12", help="the version to download for")
    arguments, options = parser.parse_known_args()
    cuda = arguments.cuda or cuda_here()
    if arguments.action == "download":
        return not download(cuda, arguments.mpi, arguments.wheels or "gpu-wheels", arguments.python)
    install(cuda, arguments.mpi, arguments.wheels)
    if cuda == SIMULATED:
        options.append("--rehearse")
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # for its mpirun
    return subprocess.call([sys.executable, "-m", "bench.core.gpu_check", *options])


if __name__ == "__main__":
    sys.exit(main())
