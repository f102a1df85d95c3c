"""Binaries of kernels are kept on disk, for just the text that they were made of."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hpcai.ops.gpu import compiled
from tests.standin.simulated import wheel
from tests.support import device as devices
from tests.support.kernels.cuda_nvidia import FILES
from tests.support.kernels.launched import needs_compiler

pytestmark = needs_compiler
FILE = "sequence.cu"


@pytest.fixture
def module(monkeypatch):
    """Loads the kernels of FILE as a new process does."""
    xp = devices.library("cupy")
    monkeypatch.setattr(compiled, "_module", compiled._module.__wrapped__)
    return lambda: compiled._module(xp, 0, FILE).get_function("embed")


def test_a_cached_binary_is_reused_until_a_header_changes(module, monkeypatch, tmp_path):
    shutil.copytree(
        compiled.source_folder(), tmp_path / "kernels", ignore=shutil.ignore_patterns("cpu")
    )
    monkeypatch.setattr(compiled, "source_folder", lambda: tmp_path / "kernels")
    monkeypatch.setenv("CUPY_CACHE_DIR", str(tmp_path / "kept"))
    module()
    (first,) = (tmp_path / "kept").iterdir()
    modified = first.stat().st_mtime_ns
    module()
    assert first.stat().st_mtime_ns == modified
    with (tmp_path / "kernels/include/hpcai/counter.hpp").open("a") as header:
        header.write("// changed\n")
    module()
    assert len([*(tmp_path / "kept").iterdir()]) == 2


def test_a_damaged_binary_is_compiled_again(module, monkeypatch, tmp_path):
    monkeypatch.setenv("CUPY_CACHE_DIR", str(tmp_path))
    module()
    (kept,) = tmp_path.iterdir()
    whole = kept.read_bytes()
    kept.write_bytes(whole[:-1])
    module()
    assert kept.read_bytes() == whole


@pytest.mark.parametrize("folder", ["/proc/nowhere", "/proc"])
def test_where_the_cache_cannot_be_written_kernels_are_kept_on_the_node(
    module, monkeypatch, tmp_path, folder
):
    monkeypatch.setenv("CUPY_CACHE_DIR", folder)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    module()
    assert len(list(tmp_path.glob("*/*.cubin.z"))) == 1


def with_real_cupy(program, *arguments, **variables):
    variables = os.environ | {"PYTHONPATH": str(wheel.folder()), "CUPY_CACHE_DIR": ""} | variables
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, env=variables, stdout=subprocess.PIPE, check=True).stdout


@devices.only_standin
def test_cupy_is_imported_although_the_home_cannot_be_written():
    program = "from hpcai.ops.gpu import device; print(device.import_cupy().__name__)"
    assert with_real_cupy(program, HOME="/proc/nowhere") == b"cupy\n"


TO_THE_DRIVER = """
import sys, unittest.mock, cupy
from hpcai.ops.gpu import compiled
cupy.cuda.compiler._get_arch_for_options_for_nvrtc = lambda arch: ("-arch=sm_90", "cubin")
cupy.cuda.Device = lambda number: unittest.mock.Mock(compute_capability="90")
cupy.cuda.Module = lambda: unittest.mock.Mock(load=sys.stdout.buffer.write)
compiled.kernel(cupy, 0, sys.argv[1], "any")
"""


@devices.only_standin
@pytest.mark.parametrize("file", FILES)
def test_nvidias_tools_read_the_bytes_that_the_driver_gets(file, tmp_path):
    tools = Path(pytest.importorskip("nvidia.cu13").__path__[0], "bin")
    cubin = tmp_path / "cubin"
    cubin.write_bytes(with_real_cupy(TO_THE_DRIVER, file, CUPY_CACHE_DIR=str(tmp_path)))
    command = [tools / "cuobjdump", "--dump-sass", cubin]
    code = subprocess.check_output(command, env={"NVDISASM_PATH": tools}, text=True)
    assert "Function : " in code
    if file == "fold.cu":
        for kernel in re.findall(r"Function : fold_ranks_.*?\.{10}", code, re.S):
            straight_runs = re.split(r"BRA|FADD|DADD|PRMT", kernel)
            assert max(run.count("LDG.E.128") for run in straight_runs) == 4, "loads in flight"


def test_only_attention_is_compiled_with_fused_multiply_add():
    assert "--fmad=false" in compiled.options("wire.cu")
    assert "--fmad=true" in compiled.options("attention.cu")
