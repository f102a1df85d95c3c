"""Unchanged programs of Lightning and Trainer are requeued after a signal, and finish.

HPCAI_TORTURE sets the number of signals that each job gets at random moments.
"""

import importlib.util
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support import command
from tests.support.submit.slurm_cluster import Cluster, refused

LIBRARIES = ("torch", "accelerate", "transformers", "lightning", "torchdata")
MISSING = [name for name in LIBRARIES if importlib.util.find_spec(name) is None]
pytestmark = [
    command.needs_mpirun,
    pytest.mark.slow,
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]

PROGRAMS = Path(__file__).with_name("programs")
SIGNALS = int(os.environ.get("HPCAI_TORTURE", 1))
EPOCHS = 20
VARIABLES = {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}


def program_of(framework):
    return PROGRAMS / f"with_{framework}.py"


def result_in(folder):
    return json.loads((folder / "result.json").read_text())


def steps_left_in(log):
    return re.findall(r"preempted: saved \S+ after step (\d+)", log)


def own_result(framework, folder, steps, epochs):
    """Return the result over Gloo, if the framework itself saves and resumes after these steps.

    Lightning's program takes no steps, and gives the result of the undisturbed run.
    """
    folder.mkdir()
    program = ("-m", "hpcai.torch", "--backend", "gloo", PROGRAMS / "own_resumes.py")
    arguments = (program_of(framework), folder, "last", *steps)
    code, _, err = command.run(2, *arguments, program=program, EPOCHS=str(epochs), **VARIABLES)
    assert code == 0, err
    return result_in(folder)


class PbsJob:
    """The script of hpcai submit, with the real mpirun and stand-ins for PBS."""

    OPTIONS = ()

    def __init__(self, folder, monkeypatch, words, epochs):
        self.folder = folder
        qstat = "#!/bin/sh\nprintf 'Job Id: 1.s\\n    job_state = R\\n    run_count = 1\\n'"
        command.pretend(monkeypatch, folder / "bin", qstat=qstat, qsub="#!/bin/sh\necho 1.s")
        (folder / "nodes").write_text("localhost\n" * 2)
        self.variables = command.environment(
            EPOCHS=str(epochs),
            PBS_JOBID="1.s",
            PBS_O_WORKDIR=str(folder),
            PBS_NODEFILE=str(folder / "nodes"),
            HPCAI_LAUNCHER_OPTIONS="--bind-to none",
            **VARIABLES,
        )
        options = ["--dry-run", "--scheduler=pbs", "--ranks-per-node=2", f"--log-dir={folder}"]
        submit = [sys.executable, "-m", "hpcai.submit", *options, *self.OPTIONS, "--", *words]
        (folder / "job").write_bytes(subprocess.check_output(submit, env=self.variables))
        self.restarts = 0
        self.start()

    def start(self):
        variables = self.variables | {"HPCAI_RESTARTS": str(self.restarts)}
        script = command.tied(["bash", self.folder / "job"])
        self.process = subprocess.Popen(script, env=variables, stdin=subprocess.DEVNULL)

    def log(self):
        return "".join(path.read_text() for path in self.folder.glob("*.log"))

    def signal(self):
        self.process.send_signal(signal.SIGUSR1)

    def start_again(self):
        self.restarts += 1
        assert self.process.wait(150) == 85, self.log()
        assert self.log().count("requeued as job") == self.restarts, self.log()
        self.start()

    def has_succeeded(self):
        return self.process.wait(200) == 0

    def close(self):
        command.end(self.process)


class ExpiringPbsJob(PbsJob):
    """Its time limit is so near that any signal counts as the warning of it."""

    OPTIONS = ("--time=30:00", "--signal-seconds=1742")


class SlurmJob:
    """A job on two nodes of a real Slurm, whose ranks srun starts."""

    def __init__(self, folder, monkeypatch, words, epochs):
        if why := refused():
            pytest.skip(why)
        self.folder = folder
        self.restarts = 0
        self.slurm = Cluster()
        submit = [sys.executable, "-m", "hpcai.submit", "--nodes=2", f"--log-dir={folder}", "--"]
        variables = command.environment(EPOCHS=str(epochs), **VARIABLES)
        self.job = self.slurm.say(*submit, *words, env=variables, cwd=folder).split()[1].strip(",")

    log = PbsJob.log

    def signal(self):
        self.slurm.run("scancel", "--batch", "--signal=USR1", self.job)

    def start_again(self):
        self.restarts += 1
        self.slurm.starts_again(self.job, 150, self.restarts)

    def has_succeeded(self):
        return self.slurm.ends(self.job, 200) == "COMPLETED"

    def close(self):
        self.slurm.close()


@pytest.fixture
def submit(tmp_path, monkeypatch, request):
    def submit_job(kind, *words, epochs=4):
        job = kind(tmp_path, monkeypatch, ["hpcai", "torch", *map(str, words)], epochs)
        request.addfinalizer(job.close)
        return job

    return submit_job


@pytest.mark.parametrize("framework", ["lightning", "trainer"])
@pytest.mark.parametrize("kind", [pytest.param(SlurmJob, marks=pytest.mark.promise), PbsJob])
def test_a_job_is_requeued_after_signals_at_any_moment(tmp_path, submit, kind, framework):
    rng = random.Random(f"{kind.__name__} {framework}")
    (tmp_path / "slow").touch()
    job = submit(kind, program_of(framework), tmp_path, "last", epochs=EPOCHS)
    for restarts in range(SIGNALS):
        command.wait_for(lambda: f"(restarts: {restarts})" in job.log())  # noqa: B023
        if rng.random() < 0.7:
            (tmp_path / "training").unlink(missing_ok=True)
            command.wait_for((tmp_path / "training").exists)
        else:  # while the ranks start
            time.sleep(rng.uniform(0, 4))
        time.sleep(rng.uniform(0, 1.5))
        job.signal()
        job.start_again()
    (tmp_path / "slow").unlink()
    assert job.has_succeeded(), job.log()
    steps = steps_left_in(job.log())
    assert len(steps) == SIGNALS, job.log()
    assert "hpcai.torch: warning" not in job.log()
    assert result_in(tmp_path) == own_result(framework, tmp_path / "own", steps, EPOCHS)
    assert (tmp_path / "validated").read_text().split() == list(map(str, range(EPOCHS)))


@pytest.mark.parametrize("framework, way", [("lightning", "link"), ("trainer", "last")])
def test_a_signal_to_one_rank_over_another_backend_loses_no_validation(
    tmp_path, submit, framework, way
):
    for step in (1, 7, 15):  # within an epoch, in its last step, and in the last of all
        (tmp_path / f"signal-{step}").touch()
    job = submit(PbsJob, "--backend", "gloo", program_of(framework), tmp_path, way)
    job.start_again()
    job.start_again()
    assert job.has_succeeded(), job.log()
    assert steps_left_in(job.log()) == ["2", "8"]
    assert result_in(tmp_path) == own_result(framework, tmp_path / "own", [2, 8], 4)
    assert (tmp_path / "validated").read_text().split() == list("0123")


def test_under_pbs_lightning_needs_no_line_to_resume(tmp_path, submit):
    (tmp_path / "signal-3").touch()
    job = submit(PbsJob, program_of("lightning"), tmp_path, "nothing")
    job.start_again()
    assert job.has_succeeded(), job.log()
    assert (tmp_path / "validated").read_text().split() == list("0123")


def test_a_bare_trainer_resumes_in_each_requeue(tmp_path, submit):
    (tmp_path / "signal-1").touch()
    (tmp_path / "signal-2").touch()
    job = submit(ExpiringPbsJob, program_of("trainer"), tmp_path, "nothing")
    job.start_again()
    job.start_again()
    assert job.has_succeeded(), job.log()
    assert (tmp_path / "validated").read_text().split() == list("0123")
    assert not list(tmp_path.glob("_hpcai*"))


def test_the_import_alone_saves_and_resumes(tmp_path):
    (tmp_path / "signal-5").touch()
    source = f"import runpy, hpcai.torch; runpy.run_path({str(program_of('trainer'))!r})"
    for expected_code, steps in ((85, ["6"]), (0, [])):
        code, _, err = command.run(2, tmp_path, "last", program=("-c", source), **VARIABLES)
        assert (code, steps_left_in(err)) == (expected_code, steps), err
    assert result_in(tmp_path) == own_result("trainer", tmp_path / "own", [], 4)
    assert (tmp_path / "validated").read_text().split() == list("0123")


def test_under_slurm_lightning_needs_no_line_to_resume(tmp_path, submit):
    (tmp_path / "signal-3").touch()
    job = submit(SlurmJob, program_of("lightning"), tmp_path, "slurm")
    job.start_again()
    assert job.has_succeeded(), job.log()
    assert (tmp_path / "validated").read_text().split() == list("0123")
    assert not list(tmp_path.glob("hpc_ckpt*"))


@pytest.mark.timeout(900)
def test_a_stock_lightning_cli_finishes_its_epochs_and_equals_the_undisturbed_run(
    tmp_path, submit, monkeypatch
):
    pytest.importorskip("jsonargparse")
    words = (program_of("lightning_cli"), "fit", "--optimizer=Adam", "--trainer.max_epochs=20")
    (tmp_path / "slow").touch()
    job = submit(SlurmJob, *words)
    for _ in range(3):
        (tmp_path / "training").unlink(missing_ok=True)
        command.wait_for((tmp_path / "training").exists)
        job.signal()
        job.start_again()
    (tmp_path / "slow").unlink()
    assert job.has_succeeded(), job.log()
    assert [int(step) % 10 for step in steps_left_in(job.log())] == [0, 0, 0], job.log()

    (tmp_path / "own").mkdir()
    monkeypatch.chdir(tmp_path / "own")
    words += ("--trainer.devices=2",)
    code, _, err = command.run(2, *words, program=("-m", "hpcai.torch"), **VARIABLES)
    assert code == 0, err
    assert result_in(tmp_path) == result_in(tmp_path / "own")


def test_lightning_requeues_a_batch_script_of_its_own(tmp_path, request):
    if why := refused():
        pytest.skip(why)
    slurm = Cluster()
    request.addfinalizer(slurm.close)
    (tmp_path / "signal-3").touch()
    (tmp_path / "slow").touch()
    plugin = "pmix" if command.OPEN_MPI else "pmi2"
    words = f"{sys.executable} -m hpcai.torch {program_of('lightning')} {tmp_path} slurm"
    options = ("--parsable", "-N2", "--ntasks-per-node=1", "--open-mode=append")
    variables = command.environment(EPOCHS="20", **VARIABLES)
    wrap = f"--wrap=srun --mpi={plugin} {words}"
    job = slurm.say("sbatch", *options, wrap, env=variables, cwd=tmp_path)
    slurm.starts_again(job, 150)
    (tmp_path / "slow").unlink()
    assert slurm.ends(job, 200) == "COMPLETED", slurm.about(job)
    assert (tmp_path / "validated").read_text().split().count("0") == 1


STEP = "import torch\ntorch.optim.SGD([torch.ones(1, requires_grad=True)], 1).step()\n"

IN_A_RUN = """
import hpcai, torch
x = torch.ones(1, requires_grad=True)
optimizer = torch.optim.SGD([x], 1)
reducer = hpcai.GradientReducer()
with hpcai.Run("run") as run:
    run.track(x=x)
    for _ in run.steps(2):
        x.sum().backward()
        reducer.mean([x.grad])
        optimizer.step()
"""


@pytest.mark.parametrize(
    "source, warnings", [(STEP, ["handles SIGUSR1", "trains alone", "never used"]), (IN_A_RUN, [])]
)
def test_the_first_step_says_if_nothing_answers_or_ranks_train_alone(
    tmp_path, submit, source, warnings
):
    (tmp_path / "train.py").write_text(source)
    job = submit(PbsJob, tmp_path / "train.py")
    assert job.has_succeeded(), job.log()
    assert job.log().count("warning:") == len(warnings), job.log()
    assert all(words in job.log() for words in warnings)
