"""Jobs of `hpcai submit` outlive their allocations on a real Slurm that has its default settings.

There a preemption sends SIGTERM to the tasks only, and the job stays RUNNING in its grace time.
`make slurm-24` runs this file on Slurm 24.11.
"""

import contextlib
import functools
import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.submit import slow_client
from tests.support import command
from tests.support.submit import solver
from tests.support.submit.queued import FollowedProgram, QueuedProgram
from tests.support.submit.slurm import ROOT
from tests.support.submit.slurm_cluster import Cluster, refused, version, wait_for

pytestmark = [pytest.mark.slow, command.needs_mpirun]

CLIENTS = ("trainer", "fit", "run", *slow_client.FRAMEWORKS)
SOLVERS = {  # the signal on which it saves, and its launcher
    "saves on TERM": ("TERM", "auto"),
    "saves on USR2": ("USR2", "auto"),
    "is killed": ("", "auto"),
    "is killed under mpirun": ("", "mpirun"),
}
SITES = {
    "REQUEUE": {},
    "CANCEL": {"preempt_mode": "CANCEL"},
    "REQUEUE with the user's signal": {"preempt_send_user_signal": True},
    "CANCEL with the user's signal": {"preempt_mode": "CANCEL", "preempt_send_user_signal": True},
}


@contextlib.contextmanager
def cluster(**options):
    if why := refused():
        pytest.skip(why)
    with contextlib.closing(Cluster(nodes=2, cpus=16, grace_s=40, **options)) as slurm:
        yield slurm


@pytest.fixture
def slurm():
    with cluster() as slurm:
        yield slurm


def environment():
    variables = command.environment(HF_HUB_OFFLINE="1")
    variables["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    return variables


def client_command(client):
    through_torch = ("-m", "hpcai.torch") if client in slow_client.FRAMEWORKS else ()
    return [*through_torch, slow_client.__file__, client]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """A function that returns a client's result in one allocation on the same two nodes."""

    @functools.cache
    def result(client):
        folder = tmp_path_factory.mktemp("undisturbed")
        words = ["--nodes=2", "--", *client_command(client)]
        with cluster() as slurm:
            QueuedProgram(slurm, sys.executable, words, folder, environment()).completes()
        return (folder / "run.result").read_text()

    return result


class Training(FollowedProgram):
    """A client of hpcai on two nodes."""

    def __init__(self, slurm, folder, client, *options, arguments=()):
        folder.mkdir(exist_ok=True)
        (folder / "slow").touch()
        words = ["--nodes=2", *options, "--", *client_command(client), *arguments]
        super().__init__(slurm, sys.executable, words, folder, environment())

    def steps(self, task="run"):
        """Return the allocation of each step that it has made."""
        path = self.folder / f"{task}.steps"
        return path.read_text().split() if path.exists() else []

    def allocations(self, task="run"):
        return len(set(self.steps(task)))

    def speed_up(self):
        (self.folder / "slow").unlink()

    def check(self, expected, allocations, task="run", exit_code=0):
        assert self.exit_code() == exit_code, self.log()
        assert self.allocations(task) == allocations, self.log()
        assert len(self.steps(task)) == slow_client.STEPS, self.log()  # none was repeated
        assert (self.folder / f"{task}.result").read_text() == expected


class Solver(FollowedProgram):
    """The C program on two nodes, which begins at the newer of two checkpoints.

    It saves only on its signal. So a kill looks like a failure to read that checkpoint.
    """

    def __init__(self, slurm, folder, kind, *options, stops=1):
        folder.mkdir(exist_ok=True)
        save_signal, launcher = SOLVERS[kind]
        words = solver.build(folder, stops, save_signal, save_every=10**6)
        for step in (100, 200):
            solver.write_checkpoint(folder, step)
        words = ["--nodes=2", f"--launcher={launcher}", *options, *words]
        super().__init__(slurm, sys.executable, words, folder, environment())

    def first_steps(self):
        return [int(step) for step in re.findall(r"2 ranks begin at step (\d+)", self.log())]

    def allocations(self):
        return len(self.first_steps())

    def speed_up(self):
        """It does so by itself, when it has been stopped often enough."""

    def check(self, saves, allocations):
        assert self.exit_code() == 0, self.log()
        assert solver.RESULT in self.log(), self.log()
        saved = solver.saved_steps(self.folder)[1:]
        assert self.first_steps() == (saved if saves else [200] * allocations), self.log()
        assert self.allocations() == allocations, self.log()


def wait_for_allocation(job, number, **task):
    """Wait until the program works in that allocation, or never will."""
    wait_for(
        lambda: job.allocations(**task) >= number or job.follower.poll() is not None,
        job.log,
        limit=200,
    )


def preempt(slurm, jobs, times=1):
    """Preempt all these jobs at once, several times. Start again those that were requeued."""
    for count in range(1, times + 1):
        for job in jobs:
            wait_for_allocation(job, count)
        assert slurm.ends(slurm.preempt(), limit=200) == "COMPLETED"
        if count == times:
            for job in jobs:
                job.speed_up()
        requeued = [job.job for job in jobs if slurm.state(job.job) == "PENDING"]
        with ThreadPoolExecutor(len(jobs)) as pool:
            list(pool.map(functools.partial(slurm.starts_again, times=count), requeued))


@pytest.mark.promise
def test_a_c_program_outlives_a_preemption(slurm, tmp_path):
    saves = Solver(slurm, tmp_path / "saves", "saves on TERM")
    killed = Solver(slurm, tmp_path / "killed", "is killed")
    preempt(slurm, [saves, killed])
    saves.check(saves=True, allocations=2)
    killed.check(saves=False, allocations=2)


@pytest.fixture(scope="module", params=SITES)
def preempted(request, tmp_path_factory):
    """The site's options, and jobs by their names, which one preemption has hit side by side."""
    site = SITES[request.param]
    new_folder = functools.partial(tmp_path_factory.mktemp, "job")
    pytest.importorskip("lightning")
    pytest.importorskip("transformers")
    with cluster(**site) as slurm:
        jobs = {client: Training(slurm, new_folder(), client) for client in CLIENTS}
        jobs["fails"] = Training(slurm, new_folder(), "run", arguments=["--exit-code=7"])
        jobs |= {kind: Solver(slurm, new_folder(), kind) for kind in SOLVERS}
        preempt(slurm, jobs.values())
        yield site, jobs


@pytest.mark.parametrize("client", CLIENTS)
def test_a_preempted_training_ends_with_the_undisturbed_result(preempted, undisturbed, client):
    _, jobs = preempted
    jobs[client].check(undisturbed(client), allocations=2)


@pytest.mark.parametrize("kind", SOLVERS)
def test_a_preempted_c_program_resumes_from_its_newest_checkpoint(preempted, kind):
    site, jobs = preempted
    save_signal, _ = SOLVERS[kind]
    saves = bool(save_signal) if site.get("preempt_send_user_signal") else save_signal == "TERM"
    jobs[kind].check(saves, allocations=2)


@pytest.mark.parametrize("name, code, state", [("run", 0, "COMPLETED"), ("fails", 7, "FAILED")])
def test_follow_returns_the_result_of_the_last_allocation(preempted, name, code, state):
    _, jobs = preempted
    job = jobs[name]
    assert job.exit_code() == code, job.log()
    # These versions keep the mark of a preemption on a job that has requeued itself. When that job
    # ends, they call it PREEMPTED under CANCEL, and under REQUEUE they requeue it once more.
    if version() >= (24, 5):
        if job.slurm.preempt_mode == "CANCEL":
            state = "PREEMPTED"
        else:
            job.slurm.starts_again(job.job, times=2)
    assert job.slurm.ends(job.job) == state
    (log,) = job.folder.rglob("slurm-*.log")
    assert re.findall(r"\(restarts: (\d+)\)", log.read_text()) == ["0", "1"], log.read_text()


def test_a_job_is_not_held_after_six_preemptions(slurm, tmp_path, undisturbed):
    """Slurm 24.11 holds a job that it has had to requeue five times (MaxBatchRequeue)."""
    saves = Solver(slurm, tmp_path / "saves", "saves on TERM", stops=6)
    killed = Solver(slurm, tmp_path / "killed", "is killed", stops=6)
    training = Training(slurm, tmp_path / "training", "run")
    preempt(slurm, [saves, killed, training], times=6)
    saves.check(saves=True, allocations=7)
    killed.check(saves=False, allocations=7)
    training.check(undisturbed("run"), allocations=7)


def test_a_requeued_job_gets_its_full_time_limit_back(slurm, tmp_path):
    """Slurm lowers the limit towards --time-min, so that the job fits before a maintenance."""
    maintenance = ("StartTime=now+30minutes", "Duration=60", "Nodes=ALL", "Users=nobody")
    slurm.run("scontrol", "create", "ReservationName=maintenance", *maintenance).check_returncode()
    job = Solver(slurm, tmp_path, "saves on USR2", "--time=2:00:00", "--sbatch=--time-min=20")
    wait_for_allocation(job, 1)
    assert slurm.field(job.job, "TimeLimit") <= "00:30:00"

    slurm.run("scontrol", "delete", "ReservationName=maintenance").check_returncode()
    slurm.run("scancel", "--batch", "--signal=USR1", job.job)
    # Now, since backfilling may lower the limit again when the job starts.
    wait_for(lambda: slurm.state(job.job) == "PENDING", job.log)
    assert slurm.field(job.job, "TimeLimit") == "02:00:00", job.log()
    slurm.starts_again(job.job)
    job.check(saves=True, allocations=2)


def successors(log):
    return re.findall(r"requeued as job (\d+)", log)


def test_a_job_submits_itself_again_after_a_warning_and_a_preemption(tmp_path, undisturbed):
    with cluster(job_requeue=False) as slurm:
        job = Training(slurm, tmp_path, "run", "--resubmit")
        wait_for_allocation(job, 1)
        assert slurm.field(job.job, "Requeue") == "0"
        slurm.run("scancel", "--batch", "--signal=USR1", job.job)
        wait_for_allocation(job, 2)
        assert (slurm.ends(job.job), slurm.field(job.job, "ExitCode")) == ("FAILED", "85:0")
        slurm.preempt()
        wait_for_allocation(job, 3)
        job.speed_up()
        job.check(undisturbed("run"), allocations=3)

        (log,) = tmp_path.rglob("slurm-*.log")
        assert log.name == f"slurm-{job.job}.log"
        _, last = successors(log.read_text())
        assert slurm.ends(last) == "COMPLETED"
        assert "ended with exit code 0" in job.log()


def test_each_task_of_a_sweep_submits_itself_again(tmp_path, undisturbed):
    with cluster(job_requeue=False) as slurm:
        job = Training(slurm, tmp_path, "run", "--resubmit", "--sweep=task=a,b,c")
        for task in "abc":
            wait_for_allocation(job, 1, task=task)
        for index, task in ((0, "a"), (2, "c")):  # the last task has the array's own number
            slurm.run("scancel", "--batch", "--signal=USR1", f"{job.job}_{index}")
            wait_for_allocation(job, 2, task=task)
        job.speed_up()
        for task, allocations in zip("abc", (2, 1, 2), strict=True):
            job.check(undisturbed("run"), allocations, task)

        logs = sorted(tmp_path.rglob("slurm-*.log"))
        assert [log.name for log in logs] == [f"slurm-{job.job}_{i}.log" for i in range(3)]
        assert [len(successors(log.read_text())) for log in logs] == [1, 0, 1]
        assert all("ended with exit code 0" in log.read_text() for log in logs)


@pytest.mark.parametrize("launcher", ["auto", "mpirun"])
@pytest.mark.parametrize(
    "options", [[], ["--checkpoints=*.chk", "--save-signal=USR2"]], ids=["plain", "save signal"]
)
def test_ranks_get_the_sites_variables_under_export_none(slurm, tmp_path, launcher, options):
    (tmp_path / "site.sh").write_text(
        "export FROM_SITE=exported-by-the-site\n"
        "export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1\n"
    )
    words = ["--nodes=2", f"--launcher={launcher}", "--site=site.sh", "--sbatch=--export=NONE"]
    words += [*options, "--", "sh", "-c", 'echo "$FROM_SITE, ${FROM_SHELL-nothing else}"']
    variables = environment() | {"FROM_SHELL": "the shell's too"}
    log = QueuedProgram(slurm, sys.executable, words, tmp_path, variables).completes()
    assert log.count("exported-by-the-site, nothing else") == 2, log


@pytest.mark.parametrize("name", ["USR1", "TERM"])
def test_a_signal_that_only_the_ranks_get_leaves_the_result_unknown(slurm, tmp_path, name):
    program = f"trap 'exit 0' {name}; echo works; while :; do sleep 0.1; done"
    words = ["--nodes=2", "--", "bash", "-c", program]
    job = FollowedProgram(slurm, sys.executable, words, tmp_path, environment())
    job.wait_for("works\n", times=2)
    slurm.run("scancel", f"--signal={name}", job.job)
    assert job.exit_code() == 86, job.log()
