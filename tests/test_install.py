"""The documented installs bring one CUDA, and the job on GPUs and the build with CMake run.

The tests that ask the package index run in `make resolve-test`.
"""

import importlib.util
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from bench.core import gpu_install
from hpcai.ops.gpu import compiled
from tests.support import pages, torch_cuda
from tests.support.command import needs_mpirun
from tests.support.submit.slurm_cluster import Cluster, refused

PAGE = pages.DOCS / "install.md"
BUILD_PAGE = pages.DOCS / "notes/build.md"
PROJECT = tomllib.loads((pages.ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
RESOLVERS = os.environ.get("RESOLVERS", "")
"""The folder of a new pip and uv."""

BRINGS_CUDA = r"torch|cuda|cudnn|nccl|lightning|deepspeed"
ARGUMENTS = r"pip install((?: +(?:'[^'\n{]+'|[\w.=-]+))+)"

needs_resolvers = pytest.mark.skipif(not RESOLVERS, reason="`make resolve-test` runs it")
needs_cmake = pytest.mark.skipif(not shutil.which("cmake"), reason="no cmake")
needs_nanobind = pytest.mark.skipif(not importlib.util.find_spec("nanobind"), reason="no nanobind")
needs_nvcc = pytest.mark.skipif(not shutil.which("nvcc"), reason="no nvcc")


def commands_in(text):
    """Yield the requirements of each `pip install` in a text that brings CUDA."""
    for arguments in re.findall(ARGUMENTS, text):
        words = [word for word in shlex.split(arguments) if not word.startswith("-")]
        if re.search(BRINGS_CUDA, arguments):
            yield tuple(re.sub(r"^\.[/\w]*", "hpcai", word) for word in words)


def documented_installs():
    """Return the commands of pages, scripts and messages, and what they describe in words."""
    paths = pages.pages()
    for pattern in ("containers/*", "slurm/*", "examples/*.py", "hpcai/**/*.py", "hpcai/**/*.sh"):
        paths += pages.ROOT.glob(pattern)
    installs = {wanted for path in paths for wanted in commands_in(path.read_text())}
    for cuda, torch in gpu_install.TORCH.items():
        for extras in (f"cuda{cuda}", f"cuda{cuda},cudnn{cuda}"):
            installs |= {(f"hpcai[{extras}]",), (f"hpcai[torch,{extras}]",)}
        installs.add((f"hpcai[mpich,test,export,cuda{cuda},cudnn{cuda}]", torch))  # make gpu-check
    return sorted(installs)


def with_this_hpcai(wanted, folder):
    """Point requirements of hpcai at a wheel that has only its metadata, so nothing is built."""
    requirements = list(PROJECT["dependencies"])
    for extra, entries in EXTRAS.items():
        for entry in entries:
            requirements.append(f"{entry} {'and' if ';' in entry else ';'} extra == '{extra}'")
    lines = ["Metadata-Version: 2.1", "Name: hpcai", "Version: 0"]
    lines += [f"Provides-Extra: {extra}" for extra in EXTRAS]
    lines += [f"Requires-Dist: {requirement}" for requirement in requirements]
    path = folder / "hpcai-0-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr("hpcai-0.dist-info/METADATA", "\n".join(lines))
        wheel.writestr("hpcai-0.dist-info/WHEEL", "Wheel-Version: 1.0")
    return [f"{word} @ {path.as_uri()}" if word.startswith("hpcai") else word for word in wanted]


def output_of(resolver, *arguments, stdin=""):
    command = [Path(RESOLVERS, resolver), *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=550)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def by_pip(wanted):
    """Return the versions by name. With fast-deps pip reads only the metadata in each wheel."""
    options = "-q", "--dry-run", "--ignore-installed", "--use-feature=fast-deps", "--report=-"
    report = json.loads(output_of("pip", "install", *options, *wanted))
    packages = [entry["metadata"] for entry in report["install"]]
    return {canonicalize_name(package["name"]): package["version"] for package in packages}


def by_uv(wanted, *options):
    options += "-q", "--python", sys.executable
    pins = output_of("uv", "pip", "compile", *options, "-", stdin="\n".join(wanted))
    return dict(re.findall(r"(?m)^(\S+)==(\S+)", pins))


def cudas_of(versions):
    """Return the major versions of CUDA for which cupy and the libraries are built."""
    cudas = set()
    for name, version in versions.items():
        if match := re.fullmatch(r"(?:cupy-cuda|nvidia-nccl-cu|nvidia-cudnn-cu)(\d+)x?", name):
            cudas.add(match[1])
        elif re.match(r"cuda-(toolkit|bindings)|nvidia-(cublas|cuda-runtime|cuda-nvrtc)", name):
            cudas.add(version.partition(".")[0])
    return cudas


@pytest.mark.slow
@needs_resolvers
@pytest.mark.parametrize("resolve", [by_pip, by_uv])
@pytest.mark.parametrize("wanted", documented_installs(), ids=" ".join)
def test_an_install_resolves_to_one_cuda(wanted, resolve, tmp_path):
    versions = resolve(with_this_hpcai(wanted, tmp_path))
    assert len(cudas_of(versions)) <= 1, versions


@pytest.mark.slow
@needs_resolvers
def test_the_path_for_gpus_resolves_to_a_pytorch_with_cuda_on_arm(tmp_path):
    [wanted] = commands_in(block_with("git clone").text)
    versions = by_uv(with_this_hpcai(wanted, tmp_path), "--python-platform=aarch64-manylinux_2_28")
    assert cudas_of(versions) == {"13"}
    assert "nvidia-cudnn-cu13" in versions  # which only PyTorch asks for


@pytest.mark.parametrize("pinned", ["12.4.127", "12.6.77", "12.8.90"])
def test_cuda13_conflicts_with_the_pins_of_pytorch_for_cuda_12(pinned):
    allowed = {entry.name: entry.specifier for entry in map(Requirement, EXTRAS["cuda13"])}
    assert pinned not in allowed["nvidia-nvtx-cu12"]


@pytest.mark.slow
@needs_resolvers
@pytest.mark.parametrize("resolve", [by_pip, by_uv])
def test_the_extra_private_resolves_to_the_typing_extensions_of_pytorch(resolve, tmp_path):
    versions = resolve(with_this_hpcai(["hpcai[private]"], tmp_path))
    needed_by_pytorch = Requirement("typing-extensions>=4.10").specifier
    assert versions.get("typing-extensions", "4.10") in needed_by_pytorch


@pytest.mark.parametrize("cuda, torch", gpu_install.TORCH.items())
def test_the_page_installs_what_the_check_of_a_gpu_tries(cuda, torch):
    assert (f"hpcai[cuda{cuda},cudnn{cuda}]", torch) in commands_in(PAGE.read_text())


def block_with(text, page=PAGE):
    return next(block for block in pages.blocks(page) if text in block.text)


@pytest.fixture
def slurm():
    if why := refused():
        pytest.skip(why)
    cluster = Cluster(nodes=2, cpus=16, dead_s=300, gpus=4)
    yield cluster
    cluster.close()


@pytest.mark.slow
@needs_mpirun
def test_the_path_for_gpus_trains_on_2_nodes_of_4_gpus(slurm, tmp_path):
    variables = pages.with_this_python() | torch_cuda.environment(devices=4) | slurm.environment
    pages.run_block(block_with("import torch"), tmp_path, variables)
    submitted = pages.run_block(block_with("hpcai submit"), tmp_path, variables)
    assert submitted.returncode == 0, submitted.stderr
    job = re.match(r"job (\d+)", submitted.stdout)[1]
    assert slurm.ends(job, limit=500) == "COMPLETED", slurm.about(job)
    [log] = tmp_path.rglob("*.log")
    assert log.name in submitted.stdout
    assert re.search(r"will show `(.+?)`", PAGE.read_text())[1] in log.read_text()


def configure(build, *options, **variables):
    command = ["cmake", "-S", pages.ROOT, "-B", build, f"-DPython_EXECUTABLE={sys.executable}"]
    variables = os.environ | variables
    return subprocess.run([*command, *options], capture_output=True, text=True, env=variables)


@needs_cmake
@pytest.mark.parametrize("missing", ["nanobind", "numpy"])
def test_cmake_says_what_to_install(missing, tmp_path):
    for name in ("nanobind", "numpy"):
        (tmp_path / f"{name}.py").write_text("raise ImportError" if name == missing else "")
    done = configure(tmp_path / "build", PYTHONPATH=str(tmp_path))
    assert done.returncode
    advice = re.search(rf"{re.escape(sys.executable)} -m (pip install .*)", done.stderr)
    assert advice, done.stderr
    assert advice[1] in block_with("cmake -S", BUILD_PAGE).text
    assert missing in advice[1]


@needs_cmake
@needs_nanobind
@pytest.mark.parametrize(
    "options, calls_nvcc",
    [((), True), (("-DSKBUILD=2",), False), (("-DHPCAI_CUDA=OFF",), False)],
    ids=["by_itself", "under_pip", "turned_off"],
)
def test_cmake_configures_beside_a_broken_nvcc(options, calls_nvcc, tmp_path):
    nvcc = tmp_path / "nvcc"
    nvcc.write_text(f"#!/bin/sh\ntouch {tmp_path}/called\nexit 1\n")
    nvcc.chmod(0o755)
    done = configure(tmp_path / "build", *options, CUDACXX=str(nvcc))
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "called").exists() == calls_nvcc


@pytest.mark.slow
@needs_cmake
@needs_nanobind
@needs_nvcc
def test_nvcc_gets_each_kernel_with_the_rounding_of_run_time(tmp_path):
    done = configure(tmp_path, "-DCMAKE_EXPORT_COMPILE_COMMANDS=ON")
    assert done.returncode == 0, done.stderr
    entries = json.loads((tmp_path / "compile_commands.json").read_text())
    commands = {Path(entry["file"]).name: entry["command"] for entry in entries}
    for path in pages.ROOT.glob("kernels/cuda/*.cu"):
        [fmad] = (option for option in compiled.options(path.name) if "--fmad" in option)
        assert fmad in commands[path.name]


@pytest.mark.slow
@pytest.mark.timeout(1500)
@needs_cmake
@needs_nanobind
def test_the_recipe_for_cmake_puts_the_module_into_the_package(tmp_path):
    for name in ("hpcai", "kernels"):
        shutil.copytree(pages.ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("*.so"))
    shutil.copy(pages.ROOT / "CMakeLists.txt", tmp_path)
    # The first line installs packages.
    _, *lines = block_with("cmake -S", BUILD_PAGE).text.splitlines()
    lines.append("python -c 'import hpcai._native'")
    variables = pages.with_this_python(tmp_path) | {"VIRTUAL_ENV": sys.prefix}
    subprocess.run(["bash", "-ec", "\n".join(lines)], cwd=tmp_path, env=variables, check=True)
    assert list(tmp_path.glob("hpcai/_native*.so"))
    if shutil.which("nvcc"):
        objects = {path.stem for path in tmp_path.glob("build/**/*.cu.o")}
        assert objects == {path.name for path in tmp_path.glob("kernels/cuda/*.cu")}
