"""All five clients keep one contract with their queue, under any entry point and launcher."""

import subprocess
import sys
from pathlib import Path

import pytest

from hpcai.common import job_record
from tests.run import queue_client
from tests.support import command
from tests.support.submit.slurm_cluster import Cluster, refused

pytest.importorskip("hydra")
submitit = pytest.importorskip("submitit")
pytestmark = [command.needs_mpirun, pytest.mark.slow]

FRAMEWORKS = ("lightning", "transformers")
CLIENTS = ("trainer", "fit", "run", *FRAMEWORKS)
PLUGIN = "--mpi=pmix" if command.OPEN_MPI else "--mpi=pmi2"
IN_GATE = {("run", "hydra", "mpirun"), ("fit", "typer", "mpirun")}


@pytest.fixture(scope="module")
def slurm():
    if why := refused():
        pytest.skip(why)
    cluster = Cluster()
    yield cluster
    cluster.close()


@pytest.fixture
def start(request, tmp_path):
    """Runs one allocation of a job, and returns its exit code, its record and its log."""

    def run(client, entry="bare", launcher="mpirun", directory="run", signal="USR1", **variables):
        variables |= {"HPCAI_JOB_FILE": str(tmp_path / "job"), "HF_HUB_OFFLINE": "1"}
        words = [command.MPIRUN, "-n", "2"]
        if launcher == "srun":
            variables |= request.getfixturevalue("slurm").environment
            words = ["srun", PLUGIN, "--nodes=2"]
        words += [sys.executable, *(("-m", "hpcai.torch") if client in FRAMEWORKS else ())]
        done = subprocess.run(
            command.tied([*words, queue_client.__file__, client, entry, directory, signal]),
            env=command.environment(**variables),
            cwd=tmp_path,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=200,
        )
        print(done.stdout)
        return done.returncode, job_record.read(variables["HPCAI_JOB_FILE"]), done.stdout

    return run


SET_UPS = [
    (client, entry, launcher)
    for client in CLIENTS
    for entry in ("bare", "hydra", "typer")
    for launcher in ("mpirun", "srun")
] + [("run", "wrapping", "srun"), ("fit", "wrapping", "mpirun")]


@pytest.mark.parametrize(
    "client, entry, launcher",
    [pytest.param(*each, marks=pytest.mark.promise if each in IN_GATE else ()) for each in SET_UPS],
)
def test_a_preempted_job_is_requeued_until_it_begins_anew(start, tmp_path, client, entry, launcher):
    code, record, _ = start(client, entry, launcher)
    assert (code, record.is_preempted, record.began) == (85, True, 0)
    assert record.saved in (2, 3)
    assert (tmp_path / record.checkpoint).exists()

    code, record, log = start(client, entry, launcher, directory="named-by-the-time")
    assert (code, record.is_preempted) == (2, False)
    assert log.count("but this training begins at step 0") == 1
    assert "expected the program to resume" in " ".join(log.split())


@pytest.mark.parametrize("client", CLIENTS)
def test_a_job_gets_through_the_signals_of_sites(start, client):
    saved = 0
    for how in ({"signal": "USR2"}, {"signal": "HUP", "HPCAI_SIGNALS": "hup"}):
        code, record, log = start(client, **how)
        assert (code, record.is_preempted, record.began) == (85, True, saved)
        assert "repeats" not in log
        saved = record.saved
    code, record, _ = start(client, signal="")
    assert (code, record.client) == (0, "finished")


@pytest.mark.parametrize("client", ["run", "fit"])
def test_a_sweep_that_swallows_the_exception_makes_no_further_step(start, tmp_path, client):
    code, record, _ = start(client, "sweep")
    assert (code, record.is_preempted) == (0, True)
    assert record.directory == str(tmp_path / "run/checkpoints")
    assert not list(tmp_path.glob("second/checkpoints/step-*8"))


@pytest.mark.parametrize("client", CLIENTS)
def test_submitit_requeues_after_the_checkpoint(slurm, monkeypatch, tmp_path, client):
    root = str(Path(__file__).parents[3])
    for name, value in command.environment(**slurm.environment, PYTHONPATH=root).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    executor = submitit.SlurmExecutor("logs")
    executor.update_parameters(nodes=2, ntasks_per_node=1, time=30, srun_args=[PLUGIN])
    job = executor.submit(queue_client.ForSubmitit(), client, "USR2")
    try:
        slurm.starts_again(job.job_id)
        assert slurm.ends(job.job_id) == "COMPLETED"
    finally:
        print(job.stderr())
    assert job.results() in ([5, 5], [6, 6])  # of 8; the trainer gets its signal after a vote
