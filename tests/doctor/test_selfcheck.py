"""`hpcai doctor --kernels`: its table holds and reaches every kernel, and it outlives any fault."""

import os
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.doctor import gpus
from hpcai.doctor.selfcheck import operations, report, worker
from hpcai.ops import native
from tests.cuda import emulator
from tests.support import command, device

pytestmark = [
    pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
    pytest.mark.filterwarnings("ignore::RuntimeWarning"),
]
WITHOUT_LAUNCHER = "CUDA kernels", "threads on a GPU"


@pytest.fixture
def found(monkeypatch, tmp_path):
    """A report in tmp_path, whose workers have the simulated GPU."""
    monkeypatch.chdir(tmp_path)
    variables = command.environment(
        PYTHONPATH=f"{device.STANDIN}:{emulator.ROOT}", HPCAI_CACHE=str(tmp_path)
    )
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return report.KernelReport(["here"])


def failures(cases):
    return [(name, text) for name, run in cases for text in run()]


def test_the_cpu_agrees_with_the_references():
    assert failures(operations.cases(np, 512)) == []


@device.only_standin
def test_every_cuda_kernel_has_a_case_that_passes(found):
    for name in WITHOUT_LAUNCHER:
        assert re.fullmatch(r"(\d+) of \1 cases pass", found.run_part(name)), found.text
    kernels = {
        f"{path.name}:{name}"
        for path in emulator.CUDA.glob("*.cu")
        for name in emulator.compiled([path]).kernels
    }
    assert kernels - found.launched == set(), "add a row to hpcai/doctor/selfcheck/table.py"


@pytest.mark.parametrize("side", ["begin", "end"])
def test_no_kernel_reads_beside_its_arrays(side, monkeypatch):
    cupy = device.library("cupy")

    def at_guard_page(x):
        with device.guarded(side, x.itemsize):
            return cupy.array(x)

    monkeypatch.setattr(operations, "MARGIN", 0)
    with device.guarded(side):
        assert failures(operations.cases(SimpleNamespace(array=at_guard_page), 2048)) == []


FAULTS = {
    "attention.cu": ("first_seen <= first + j + i", "first_seen < first + j + i", "attention_32"),
    "images.cu": ("sum[k] /= float(rows * columns)", "sum[k] /= float(rows * rows)", "avg_pool"),
    "llama.cu": ("row < first + part_size &&", "row <= first + part_size &&", "head_norm_grad"),
    "low_rank.cu": ("= residual[at] + x[at];", "= x[at];", "take_unfactored"),
    "optimizers.cu": ("factor * std::sqrt(sums[2])", "std::sqrt(sums[2])", "decide"),
    "rows.cu": ("sum += at + k < columns ? exp", "sum += at + k <= columns ? exp", "softmax"),
    "wire_stages.cu": ("sum[j] += values[j]", "sum[j] -= values[j]", "encode"),
    "orthonormal.cu": ("__syncthreads();\n        if (warp == 0)", "if (warp == 0)", "ortho"),
    "rails.cu": ("source[at + j] = 0.0f", "source[at + j + (1L << 44)] = 0.0f", "move_outside"),
    "sequence.cu": ("const long step =", "const lung step =", ""),
}
"""File -> its text, the faulty text, and the start of the kernel's name."""


def plant_faults(folder):
    for file, (text, faulty, _) in FAULTS.items():
        source = (folder / file).read_text()
        assert text in source, file
        (folder / file).write_text(source.replace(text, faulty))


def missed_faults(text):
    return [file for file, (*_, kernel) in FAULTS.items() if f" {file}:{kernel}" not in text]


@pytest.mark.timeout(900)
@device.only_standin
def test_ten_planted_faults_are_named(found, monkeypatch, tmp_path):
    package = shutil.copytree(emulator.ROOT / "hpcai", tmp_path / "site/hpcai")
    plant_faults(shutil.copytree(emulator.ROOT / "kernels", package / "kernels") / "cuda")
    monkeypatch.setenv("PYTHONPATH", f"{package.parent}:{device.STANDIN}")
    for name in WITHOUT_LAUNCHER:
        found.add(name, found.run_part(name))
    text = Path(report.FILE).read_text()
    assert missed_faults(text) == []
    assert text.count("sequence.cu cannot be compiled") == text.count(" sequence.cu:") == 1
    for kernels in re.findall("CUDA kernels: (.*)", text):  # no other case is blamed
        assert any(file in kernels for file in FAULTS)


FAULTY_WORKER = """
import os, signal, sys, time
from hpcai.doctor.selfcheck import worker

worker.cases_of = lambda comm, *_: [
    (text, lambda text=text: eval(text) if comm.rank == comm.size - 1 else [])
    for text in os.environ["CASES"].split(";")
]
sys.exit(worker.main())
"""


def use_cases(monkeypatch, *cases):
    """Let the last rank of each worker evaluate these expressions."""
    Path("faulty.py").write_text(FAULTY_WORKER)
    monkeypatch.setattr(worker, "__name__", "faulty")
    monkeypatch.setenv("CASES", ";".join(cases))


@pytest.mark.parametrize(
    "part", ["C++ kernels", pytest.param("messages", marks=command.needs_mpirun)]
)
def test_the_check_goes_on_after_each_kind_of_failure(found, monkeypatch, part):
    use_cases(monkeypatch, "['wrong']", "1/0", "signal.raise_signal(11)", "[]")
    assert found.run_part(part) == "1 of 4 cases pass"
    assert re.search(r"(?s): wrong.*1/0: ZeroDivision.*\(11\): .*Segmentation fault", found.text)


def test_the_check_goes_on_after_a_hang(found, monkeypatch):
    use_cases(monkeypatch, "time.sleep(999)", "[]")
    monkeypatch.setattr(worker, "CASE_S", 5)
    assert found.run_part("C++ kernels") == "1 of 2 cases pass"
    assert "Timeout (0:00:05)" in found.text


def test_a_transport_that_always_crashes_is_given_up(found, monkeypatch):
    def crash(arguments, *_):
        return [{"case": "x", "number": int(arguments[3]), "of": 9}], "crashed", ""

    monkeypatch.setattr(gpus, "run_job", crash)
    assert found.run_part("CUDA IPC") == "0 of 9 cases pass, 5 not run"


def test_without_a_writable_file_the_details_are_printed(found, monkeypatch, capsys):
    Path(report.FILE).mkdir()
    monkeypatch.setattr(gpus, "run_job", lambda *_: ([], "crashed", "a traceback"))
    assert found.run("0.3", "MPICH") == 2  # a launcher that starts nothing is no failure
    assert re.search("(?s)a traceback.*no file could be written", capsys.readouterr().out)


SLOW_FAILURE = """
import time
from hpcai.doctor import __main__, gpus
gpus.run_job = lambda *_: time.sleep(2) or ([], "crashed", "")
print(f"exit code {__main__.main(['--kernels'])}")
"""


@command.needs_mpirun
def test_all_ranks_wait_beyond_the_timeout_and_fail_together(found):
    _, out, err = command.run(2, program=("-c", SLOW_FAILURE), HPCAI_TIMEOUT_S="4")
    assert out.count("exit code 1") == 2, out + err


@pytest.mark.timeout(900)
@command.needs_mpirun
@device.only_standin
def test_the_command_passes_on_each_transport(found, tmp_path):
    variables = {"STANDIN_FAULTS": "aware", "STANDIN_DEVICES": "2", "HPCAI_CACHE": str(tmp_path)}
    variables["PYTHONPATH"] = f"{device.STANDIN}/with_cudnn:{os.environ['PYTHONPATH']}"
    code, out, err = command.run(
        2, "--kernels", program=("-m", "hpcai.doctor"), limit=800, HPCAI_TIMEOUT_S="30", **variables
    )
    assert code == 0, out + err
    text = Path(report.FILE).read_text()
    assert "driver for CUDA" in text
    for name in worker.PARTS:
        assert re.search(rf"{re.escape(name)} +(\d+) of \1 cases pass", text)
