"""What the doctor finds of GPUs: each way is tried in a job of its own, so one that crashes is a finding."""

import os
import subprocess
import threading
from types import SimpleNamespace

import pytest

from hpcai.comm import threads
from hpcai.comm.gpu import mpi_aware
from hpcai.doctor import gpus
from hpcai.ops import native
from tests import device
from tests.command import environment, needs_mpirun

pytestmark = [
    needs_mpirun,
    pytest.mark.skipif(device.REAL, reason="a GPU has no faults on request"),
    pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
]


@pytest.fixture(autouse=True)
def standin(monkeypatch, tmp_path):
    for name, value in environment(PYTHONPATH=device.STANDIN, HPCAI_CACHE=str(tmp_path)).items():
        monkeypatch.setenv(name, value)
    device.library("cupy")


def gpu_findings():
    return threads.run(1, lambda comm: {name.strip(): (text, fine) for name, text, fine in gpus.findings(comm)})[0]


@pytest.mark.slow
def test_addresses_of_gpus_are_given_to_mpi_where_a_trial_ended_well(monkeypatch):
    monkeypatch.setenv("STANDIN_FAULTS", "aware")
    findings = gpu_findings()
    assert "stand-in of a GPU, device 0 of 1 device; driver for CUDA 13.0" in findings["GPU"][0]
    assert findings["between ranks"][0].startswith("a node's ranks address each other's GPUs (16 MiB reduced on 2 ranks in ")
    assert "takes addresses of GPUs; between nodes HPCAI_GPU_MPI=auto now uses this result" in findings["GPUs and MPI"][0]
    assert threads.run(1, lambda comm: mpi_aware.known(comm.transport.describe())) == [True]


@pytest.mark.slow
def test_a_trial_that_crashes_is_a_finding(monkeypatch):
    """In both: one GPU cannot be opened by another process, and the MPI library knows nothing of GPUs."""
    monkeypatch.setenv("STANDIN_FAULTS", "crash")
    findings = gpu_findings()
    assert findings["between ranks"][0].startswith("arrays go through pinned memory of the hosts: a trial ended with exit code ")
    assert "does not take addresses of GPUs (a trial ended with exit code " in findings["GPUs and MPI"][0]
    assert threads.run(1, lambda comm: mpi_aware.known(comm.transport.describe())) == [False]


def test_without_a_gpu_there_is_one_line(monkeypatch):
    monkeypatch.setattr(device.library("cupy").cuda.machine, "devices", 0)
    assert gpu_findings() == {
        "GPU": (
            "none: no GPU can be used (cudaErrorNoDevice: no CUDA-capable device is detected); is $CUDA_VISIBLE_DEVICES right?",
            True,
        )
    }


@pytest.mark.parametrize("cgroups", [False, True])
def test_ranks_are_isolated_by_cgroups_and_not_by_cuda_visible_devices(monkeypatch, tmp_path, cgroups):
    for name in ("nvidia0", "nvidia1", "nvidiactl"):
        (tmp_path / name).touch()
    local = threading.local()

    def open_device(path, flags):
        if cgroups and path.name != f"nvidia{local.rank}":
            raise PermissionError(path)
        return os.open(path, flags)

    def program(comm):
        local.rank = comm.rank
        return [name.strip() for name, _, fine in gpus.findings(comm) if not fine]

    environ = SimpleNamespace(get=lambda name: str(local.rank))
    monkeypatch.setattr(gpus, "os", SimpleNamespace(**vars(os) | {"open": open_device, "environ": environ}))
    monkeypatch.setattr(gpus, "DEVICE_FILES", tmp_path)
    monkeypatch.setattr(gpus, "trial", lambda way: {"why": "not tried"})
    assert threads.run(2, program) == [["visible GPUs"] if cgroups else []] * 2


@pytest.mark.parametrize("version, too_old", [("2.1.1", True), ("2.1.2", False), ("2.10.0", False)])
def test_a_numpy_that_is_too_old_for_bf16_is_a_finding(monkeypatch, version, too_old):
    monkeypatch.setattr("numpy.__version__", version)
    monkeypatch.setattr(gpus, "trial", lambda way: {"why": "not tried"})
    assert ("bf16 on GPUs" in gpu_findings()) == too_old


def test_a_trial_that_hangs_or_has_no_launcher_is_a_finding(monkeypatch, tmp_path):
    def hang(command, timeout, **options):
        raise subprocess.TimeoutExpired(command, timeout)

    way = next(iter(gpus.TRIALS))
    monkeypatch.setattr(subprocess, "run", hang)
    assert gpus.trial(way) == {"why": f"a trial did not end within {gpus.TRIAL_S} s"}
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    monkeypatch.setenv("PATH", str(tmp_path))
    assert gpus.trial(way) == {"why": "not tried, as there is no mpirun"}


def test_a_result_that_cannot_be_cached_is_still_reported(monkeypatch, tmp_path):
    (tmp_path / "file").touch()
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path / "file" / "cache"))
    text, fine = gpus._mpi({"directly": True}, "MPICH")
    assert text.startswith("MPICH takes addresses of GPUs; which could not be kept")
    assert text.endswith("set HPCAI_CACHE to a folder")
    assert fine
