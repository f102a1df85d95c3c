"""What the doctor finds of GPUs: each way is tried in a job of its own, so one that crashes is a
finding.
"""

import json
import os
import re
import socket
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from hpcai.comm import threads
from hpcai.comm.gpu import mpi_aware
from hpcai.comm.launch import visible_gpus
from hpcai.doctor import gpus, trial_job
from hpcai.ops import native
from tests.support import device, hosts
from tests.support.command import MPIRUN, OPEN_MPI, environment, needs_mpirun, pretend, run
from tests.support.hosts import prefix  # noqa: F401
from tests.support.submit import slurm_cluster
from tests.support.submit.slurm import ROOT

pytestmark = [
    needs_mpirun,
    pytest.mark.skipif(device.REAL, reason="a GPU has no faults on request"),
    pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
]


@pytest.fixture(autouse=True)
def standin(monkeypatch, tmp_path):
    device.library("cupy")  # skips where there is none
    for name, value in environment(
        PYTHONPATH=os.pathsep.join([device.STANDIN, str(ROOT)]), HPCAI_CACHE=str(tmp_path)
    ).items():
        monkeypatch.setenv(name, value)
    device.library("cupy")


def gpu_findings():
    return threads.run(
        1, lambda comm: {name.strip(): (text, fine) for name, text, fine in gpus.findings(comm)}
    )[0]


def test_a_trial_on_one_node_does_not_count_between_nodes(monkeypatch, tmp_path):
    monkeypatch.setenv("STANDIN_FAULTS", "aware")
    findings = gpu_findings()
    assert ", device 0 of 1 device; driver for CUDA 13.0" in findings["GPU"][0]
    assert findings["between ranks"][0].startswith(
        "a node's ranks address each other's GPUs (16 MiB reduced on 2 ranks in "
    )
    assert (
        f"takes addresses of GPUs on {socket.gethostname()}; to use that between nodes"
        in findings["GPUs and MPI"][0]
    )
    assert cached(tmp_path) == {"on one node": {"messages": True, "collectives": True}}


def test_a_trial_that_crashes_is_a_finding(monkeypatch, tmp_path):
    """In both: one GPU cannot be opened by another process, and the MPI library knows nothing of
    GPUs.
    """
    monkeypatch.setenv("STANDIN_FAULTS", "crash")
    findings = gpu_findings()
    assert findings["between ranks"][0].startswith(
        "arrays go through pinned memory of the hosts: a trial ended with exit code "
    )
    assert re.search(
        r"does not take addresses of GPUs on \S+ \(a trial ended with exit code ",
        findings["GPUs and MPI"][0],
    )
    assert cached(tmp_path) == {"on one node": {"messages": False, "collectives": False}}


def cached(folder):
    entries = json.loads((folder / "gpu_mpi.json").read_text())
    for entry in entries.values():
        del entry["software"], entry["time"]
    return {re.search("on one node|between nodes", key)[0]: entry for key, entry in entries.items()}


def test_without_a_gpu_there_is_one_line(monkeypatch):
    monkeypatch.setattr(device.library("cupy").cuda.machine, "devices", 0)
    assert gpu_findings() == {
        "GPU": (
            "none: no GPU can be used (cudaErrorNoDevice: no CUDA-capable device is detected); is "
            "$CUDA_VISIBLE_DEVICES right?",
            True,
        )
    }


@pytest.mark.parametrize("cgroups", [False, True])
def test_ranks_are_isolated_by_cgroups_and_not_by_cuda_visible_devices(
    monkeypatch, tmp_path, cgroups
):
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

    environ = SimpleNamespace(get=lambda *_: str(local.rank))
    monkeypatch.setattr(trial_job, "node_name", lambda *_: "node")
    monkeypatch.setattr(
        visible_gpus, "os", SimpleNamespace(**vars(os) | {"open": open_device, "environ": environ})
    )
    monkeypatch.setattr(visible_gpus, "DEVICE_FILES", tmp_path)
    monkeypatch.setattr(gpus, "trial", lambda *_: {"why": "not tried"})
    assert threads.run(2, program) == [["visible GPUs"] if cgroups else []] * 2


@pytest.mark.parametrize("version, too_old", [("2.1.1", True), ("2.1.2", False), ("2.10.0", False)])
def test_a_numpy_that_is_too_old_for_bf16_is_a_finding(monkeypatch, version, too_old):
    monkeypatch.setattr("numpy.__version__", version)
    monkeypatch.setattr(gpus, "trial", lambda *_: {"why": "not tried"})
    assert ("bf16 on GPUs" in gpu_findings()) == too_old


def test_a_trial_that_hangs_keeps_what_it_has_reported(monkeypatch):
    hanging = [
        "sh",
        "-c",
        """echo '{"hosts": ["a", "b"], "directly": true}'; echo '{"cut'; exec sleep 100""",
    ]
    monkeypatch.setattr(trial_job, "command", lambda *_: hanging)
    monkeypatch.setattr(trial_job, "STEP_WAIT_S", 0)
    monkeypatch.setattr(gpus, "TRIAL_S", 2)
    outcome = gpus.trial("mpi", ["a", "b"])
    assert outcome == {
        "hosts": ["a", "b"],
        "directly": True,
        "why": "a trial did not end within 2 s",
    }
    assert (
        "takes addresses of GPUs between a and b, in messages only"
        in gpus._mpi(outcome, "MPICH")[0]
    )


def test_without_a_launcher_the_finding_tells_how_to_start_the_trial(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    monkeypatch.setenv("PATH", str(tmp_path))
    text, _ = gpus._mpi(gpus.trial("mpi", ["a", "b"]), "MPICH")
    assert text == f"not tried (no launcher here is known to start a trial); {gpus.BY_HAND}"


def test_a_result_that_cannot_be_cached_is_still_reported(monkeypatch, tmp_path):
    (tmp_path / "file").touch()
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path / "file" / "cache"))
    monkeypatch.setenv("STANDIN_FAULTS", "aware")
    text, fine = gpus._mpi(gpus.trial("mpi", ["here"]), "MPICH")
    assert re.match(r"MPICH takes addresses of GPUs on \S+; which could not be kept", text)
    assert fine


def test_a_result_holds_only_for_the_settings_and_the_build_of_its_trial(monkeypatch, tmp_path):
    library = tmp_path / "libmpi.so.12"
    library.write_bytes(b"with CUDA")
    monkeypatch.setattr(mpi_aware.host, "mapped_files", lambda: {str(library)})
    monkeypatch.setenv("MPICH_GPU_SUPPORT_ENABLED", "1")
    mpi_aware.keep("MPICH", mpi_aware.Support(messages=True))
    assert mpi_aware.known("MPICH") == mpi_aware.Support(messages=True)
    with monkeypatch.context() as patch:
        patch.delenv("MPICH_GPU_SUPPORT_ENABLED")
        assert mpi_aware.known("MPICH") is None
    library.write_bytes(b"without")
    assert mpi_aware.known("MPICH") is None


ON_THE_NODES = """
import hpcai
from hpcai.doctor import gpus
comm = hpcai.init()
for name, text, fine in gpus.findings(comm):
    if comm.rank == 0:
        print(name, text, flush=True)
"""

LATER = """
import socket, hpcai
from hpcai.comm.gpu import mpi_aware
print(socket.gethostname(), mpi_aware.is_allowed(hpcai.init().transport), flush=True)
"""


STARTS = {
    "srun": "srun --mpi=pmix" if OPEN_MPI else "srun --mpi=pmi2",
    "mpirun": "mpirun --map-by ppr:1:node" if OPEN_MPI else "mpirun",
}


@pytest.fixture(scope="module")
def slurm():
    if why := slurm_cluster.refused():
        pytest.skip(why)
    cluster = slurm_cluster.Cluster()
    yield cluster
    cluster.close()


@pytest.mark.parametrize("launcher", STARTS)
@pytest.mark.parametrize("is_aware", [True, False])
def test_the_trial_runs_between_nodes_of_slurm_and_other_nodes_find_its_result(
    slurm, tmp_path, launcher, is_aware
):
    start = STARTS[launcher]
    (tmp_path / "doctor.py").write_text(ON_THE_NODES)
    (tmp_path / "later.py").write_text(LATER)
    variables = os.environ | {
        "STANDIN_FAULTS": "aware" * is_aware,
        "PATH": f"{MPIRUN.parent}:/usr/bin:/bin",
    }

    def run(nodes, program):
        log = tmp_path / f"{program}.log"
        options = ("--parsable", f"--nodelist={nodes}", "--ntasks-per-node=1", f"--output={log}")
        job = slurm.say(
            "sbatch",
            *options,
            f"--wrap={start} {sys.executable} {tmp_path / program}",
            env=variables,
        )
        assert slurm.ends(job, 280) == "COMPLETED", log.read_text()
        return log.read_text()

    printed = run("node1,node2", "doctor.py")
    assert "a node's ranks address each other's GPUs" in printed
    assert (
        f"{'takes' if is_aware else 'does not take'} addresses of GPUs between node1 and node2"
        in printed
    )
    assert cached(tmp_path) == {"between nodes": {"messages": is_aware, "collectives": is_aware}}
    assert f"node3 {is_aware}" in run("node3", "later.py")


@pytest.mark.parametrize("is_aware", [True, False])
def test_the_trial_runs_between_hosts_without_a_scheduler(
    prefix,  # noqa: F811
    monkeypatch,
    tmp_path,
    capfd,
    is_aware,
):
    monkeypatch.setenv("STANDIN_FAULTS", "aware" * is_aware)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    # ranks do not inherit mpirun's choice of an agent
    pretend(monkeypatch, tmp_path / "bin", ssh=hosts.AGENT)
    (tmp_path / "doctor.py").write_text(ON_THE_NODES)
    with hosts.job(prefix, tmp_path, 2, 1, tmp_path / "doctor.py") as process:
        assert process.wait(280) == 0, (tmp_path / "errors").read_text()
    assert (
        f"{'takes' if is_aware else 'does not take'} addresses of GPUs between host0 and host1"
        in capfd.readouterr().out
    )
    assert cached(tmp_path / "hpcai") == {
        "between nodes": {"messages": is_aware, "collectives": is_aware}
    }


@pytest.mark.slow
def test_a_batch_script_finds_what_two_of_the_jobs_ranks_have_tried(monkeypatch):
    monkeypatch.setenv("STANDIN_FAULTS", "aware")
    stored = [sys.executable, "-m", gpus.__name__, "stored"]
    assert subprocess.run(stored, check=False).returncode == gpus.NOT_TRIED
    on_two_hosts = (
        "from hpcai.doctor import gpus; gpus.SIZES = (8,); "
        "gpus.socket.gethostname = lambda: 'aab'[gpus.launch().rank]; gpus.main('mpi')"
    )
    code, _, stderr = run(3, program=("-c", on_two_hosts), HPCAI_CACHE=os.environ["HPCAI_CACHE"])
    assert code == 0, stderr
    assert "through CUDA-aware MPI" in subprocess.check_output(stored, text=True)


FAILS_ON_ONE_GPU = """
from hpcai.doctor import gpus
def transfer(pair, xp):
    assert sorted(pair.allgather_object(gpus.socket.gethostname())) == ["a", "b"]
    assert xp.cuda.Device().id != 1, "MPI fails on GPU 1"
gpus._try_transfers = gpus._try_library_collectives = transfer
gpus.socket.gethostname = lambda: "aabb"[gpus.launch().rank]
gpus.main("mpi")
"""


@pytest.mark.slow
def test_mpi_must_pass_on_the_gpu_of_each_rank(tmp_path):
    program = "-c", FAILS_ON_ONE_GPU
    _, _, stderr = run(4, program=program, HPCAI_CACHE=str(tmp_path), STANDIN_DEVICES="4")
    assert "MPI fails on GPU 1" in stderr
    assert cached(tmp_path) == {"between nodes": {"messages": False, "collectives": False}}


def test_the_doctor_starts_a_rank_for_each_gpu_in_use(monkeypatch):
    trials = []
    monkeypatch.setattr(device.library("cupy").cuda.machine, "devices", 3)
    monkeypatch.setattr(gpus, "first_two_nodes", lambda _: ["a", "b"])
    monkeypatch.setattr(gpus, "trial", lambda *args: trials.append(args) or {"why": "not tried"})
    threads.run(4, lambda comm: list(gpus.findings(comm)))
    assert trials[-1] == ("mpi", ["a", "b"], 6)


def test_an_interrupted_trial_is_repeated_and_one_without_a_result_is_not(monkeypatch, tmp_path):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setattr(gpus.importlib.util, "find_spec", str)
    monkeypatch.setattr(gpus.library, "name_before_start", lambda: "an MPI")
    mpi_aware.keep("an MPI", mpi_aware.Support())
    assert gpus.main("stored", "ulfm") == 0
    gpus.main("interrupted", "ulfm")
    assert gpus.main("stored", "ulfm") == gpus.NOT_TRIED
    gpus.main("tried", "ulfm")
    assert (gpus.main("stored", "ulfm"), gpus.main("stored", "")) == (0, gpus.NOT_TRIED)


@pytest.mark.parametrize("change", ["driver", "modules", "cupy", "UCX", "hpcai"])
@pytest.mark.parametrize("result", [None, False, True])
def test_a_failed_trial_is_repeated_when_the_software_has_changed(
    monkeypatch, tmp_path, change, result
):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path / "lib"))
    monkeypatch.syspath_prepend(tmp_path / "packages")
    monkeypatch.setattr(mpi_aware, "DRIVER", tmp_path / "driver")
    monkeypatch.setattr(gpus.importlib.util, "find_spec", str)
    monkeypatch.setattr(gpus.library, "name_before_start", lambda: "an MPI")
    if result is not None:  # else the trial has ended before it could store anything
        mpi_aware.keep("an MPI", mpi_aware.Support(messages=result))
    gpus.main("tried", "")
    (tmp_path / "packages/pandas-3.0.dist-info").mkdir(parents=True)
    assert gpus.main("stored", "") == 0
    {
        "driver": lambda: mpi_aware.DRIVER.write_text("580.95"),
        "modules": lambda: monkeypatch.setenv("LOADEDMODULES", "cuda/13.0"),
        "cupy": (tmp_path / "packages/cupy_cuda13x-14.3.dist-info").mkdir,
        "UCX": lambda: (tmp_path / "lib/libucp.so.0.1").mkdir(parents=True),
        "hpcai": lambda: monkeypatch.setattr(mpi_aware, "__version__", "9"),
    }[change]()
    assert gpus.main("stored", "") == (0 if result else gpus.NOT_TRIED)
