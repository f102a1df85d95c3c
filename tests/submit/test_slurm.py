"""hpcai on a real Slurm, which is started here: three nodes in namespaces of one machine, under the
MPI that lies beside this Python.
"""

import contextlib
import json
import os
import pty
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from hpcai.submit import allocation
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.command import MPIRUN, OPEN_MPI, console_script, environment
from tests.support.project.main import MODEL, add_checkout
from tests.support.submit import solver
from tests.support.submit.queued import QueuedProgram
from tests.support.submit.slurm import ROOT, TINY
from tests.support.submit.slurm_cluster import Cluster, refused, wait_for

LAUNCHERS = (
    {"srun-pmix": "srun --mpi=pmix", "mpirun": "mpirun"}
    if OPEN_MPI
    else {"srun-pmi2": "srun --mpi=pmi2"}
)
WRONG = ("srun", "srun --mpi=pmi2" if OPEN_MPI else "srun --mpi=pmix")
TWO_RANKS = "  ranks +2 "


pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not MPIRUN.exists(), reason="there is no mpirun beside this Python"),
]


@pytest.fixture(scope="module")
def slurm():
    if why := refused():
        pytest.skip(why)
    cluster = Cluster(dead_s=10)
    yield cluster
    cluster.close()


class Run:
    """A run of training that is submitted, and goes on until `finish` bounds its steps."""

    def __init__(self, slurm, folder, *options, training=(), steps=10**6, follow=()):
        self.slurm = slurm
        self.folder = folder / "run"
        self.config = folder / "options.yaml"
        self.bound(steps)
        self.options = [
            *options,
            "--",
            "--config",
            self.config,
            *TINY,
            "--run-dir",
            self.folder,
            *training,
        ]
        command = [sys.executable, "-m", "hpcai.submit", *follow, *map(str, self.options)]
        self.said = slurm.run(*command, env=environment(), limit=150)
        assert self.said.returncode == 0, self.said.stdout + self.said.stderr
        self.job = re.match(r"job (\d+)", self.said.stdout)[1]

    def bound(self, steps):
        self.config.write_text(f"steps: {steps}\n")

    def log(self, task=""):
        path = self.folder / f"slurm-{self.job}{task}.log"
        return path.read_text() if path.exists() else ""

    def wait(self, condition, name, limit=120):
        wait_for(condition, lambda: f"{name}; {self.slurm.about(self.job)}\n{self.log()}", limit)

    def wait_for_state(self, state, limit=120):
        self.wait(lambda: self.slurm.state(self.job) == state, state, limit)

    def wait_for_training(self, epoch=2):
        self.wait(lambda: f"epoch {epoch:>3}/" in self.log(), "an epoch")

    def step(self, folder=None):
        return int(newest_checkpoint(folder or self.folder).name.split("-")[1])

    def finish(self, limit=120):
        """After the strike: bound the run, start it again instead of in two minutes, and see it
        end.
        """
        self.ends_after(self.start_again(limit))

    def start_again(self, limit=120):
        """Returns the step that it goes on from."""
        step = self.step()
        self.bound(step + 30)
        self.slurm.starts_again(self.job, limit)
        return step

    def ends_after(self, step):
        self.wait_for_state("COMPLETED")
        assert f"continuing after step {step:,}" in self.log()
        assert json.loads((self.folder / "summary.json").read_text())["steps"] == step + 30


class Short(NamedTuple):
    """A job that trains some steps at most."""

    job: str
    log: Path
    run: Path


@pytest.fixture(scope="module")
def short(slurm, tmp_path_factory):
    """Jobs that need no look while they run, all queued at once: by hand by the scripts, and by
    wrong launchers.
    """
    folder = tmp_path_factory.mktemp("short")
    jobs = {}

    def queue(name, ranks, *command, **more):
        log = folder / f"{name}.log"
        run = folder / name.replace(" ", "-")
        sbatch_options = ("--parsable", "-N2", f"--ntasks-per-node={ranks}", f"--output={log}")
        jobs[name] = Short(
            slurm.say(
                "sbatch",
                *sbatch_options,
                *(str(entry).format(run=run) for entry in command),
                **more,
            ),
            log,
            run,
        )

    variables = environment(PATH=f"{MPIRUN.parent}:/usr/bin:/bin")
    queue(
        "train",
        1,
        "slurm/train.sbatch",
        *TINY,
        "--steps",
        "10",
        "--run-dir",
        "{run}",
        cwd=ROOT,
        env=variables,
    )
    queue(
        "bench",
        1,
        "slurm/bench.sbatch",
        "-e",
        "4",
        "-n",
        "1",
        "--parts",
        "collectives",
        cwd=ROOT,
        env=variables,
    )
    for launch in WRONG:
        line = f"{launch} {sys.executable} -m hpcai.train --steps 1 --run-dir {{run}}"
        queue(launch, 2, f"--wrap={line}", env=environment())
    return jobs


def test_a_run_is_followed_to_its_end(slurm, short, tmp_path):
    """In a folder and by a name that need quotes in bash, in Slurm's header, and in its pattern for
    logs.
    """
    folder = tmp_path / 'it\'s 50%j "b" #$(id) packjob'
    name = "a HetJob's JobState=FAILED \\ #1"
    folder.mkdir()
    run = Run(
        slurm,
        folder,
        "--nodes",
        "2",
        "--name",
        name,
        f"--sbatch=--comment={name}",
        steps=10,
        follow=["--follow"],
    )
    output = slurm.say("scontrol", "show", "job", run.job)
    assert f"JobName={name}\n" in output
    assert f"Comment={name}" in output
    assert re.search(TWO_RANKS, run.said.stdout)
    assert "training ended with exit code 0" in run.said.stdout
    assert f"job {run.job}: COMPLETED" in run.said.stderr
    assert slurm.state(run.job) == "COMPLETED"


@pytest.mark.parametrize("script, words", [("train", TWO_RANKS), ("bench", "busbw")])
def test_the_scripts_by_hand_choose_the_launcher(slurm, short, script, words):
    assert slurm.ends(short[script].job) == "COMPLETED", short[script].log.read_text()
    assert re.search(words, short[script].log.read_text())


@pytest.mark.parametrize("launch", WRONG)
def test_a_wrong_launcher_is_refused(slurm, short, launch):
    assert slurm.ends(short[launch].job) == "FAILED"
    output = short[launch].log.read_text()
    assert (
        f"Start with srun --mpi={'pmix' if OPEN_MPI else 'pmi2'}" in output
        or "unsupported PMI version PMIx" in output
    )
    assert not short[launch].run.exists()


@pytest.mark.promise
def test_usr1_leaves_a_checkpoint_and_the_requeued_job_goes_on(slurm, tmp_path):
    """By each launcher, beside each other."""
    runs = {}
    ranks = {launcher: 1 if launcher == "mpirun" else 2 for launcher in LAUNCHERS}
    for launcher in LAUNCHERS:
        (tmp_path / launcher).mkdir()
        flags = ("--nodes", "2", "--ranks-per-node", ranks[launcher], "--launcher", launcher)
        runs[launcher] = Run(
            slurm, tmp_path / launcher, *flags, training=("--checkpoint-steps", "0")
        )
    for run in runs.values():
        run.wait_for_training()
    for run in runs.values():
        slurm.run("scancel", "--batch", "--signal=USR1", run.job)
    for run in runs.values():
        run.wait(lambda run=run: "a checkpoint is written; requeued" in run.log(), "the requeue")
        assert "Saved a checkpoint at step" in run.log()
    steps = {run: run.start_again() for run in runs.values()}
    for launcher, run in runs.items():
        run.ends_after(steps[run])
        assert run.log().count(f"hpcai: {LAUNCHERS[launcher]} ") == 2
        assert json.loads((run.folder / "summary.json").read_text())["ranks"] == 2 * ranks[launcher]


@pytest.mark.promise
def test_a_job_of_higher_priority_preempts_the_run(slurm, tmp_path):
    run = Run(
        slurm,
        tmp_path,
        "--nodes",
        "3",
        "--cpus-per-rank",
        "2",
        training=("--checkpoint-steps", "0"),
    )
    run.wait_for_training()
    assert slurm.ends(slurm.preempt()) == "COMPLETED"
    assert "a checkpoint is written; requeued" in run.log()
    run.finish()
    assert "restarts: 1" in run.log()


def kill_orphans(folder):
    """Kill the ranks that mpirun has left behind, as a site's Slurm does by cgroups.

    This Slurm finds only a job's descendants.
    """
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            arguments = (process / "cmdline").read_bytes()
            if b"\0hpcai.train\0" in arguments and os.fsencode(folder) in arguments:
                os.kill(int(process.name), signal.SIGKILL)


def test_a_job_whose_node_dies_goes_on_elsewhere(slurm, tmp_path):
    """Under Open MPI by mpirun, which ends with 0 when it loses a node."""
    launcher = "mpirun" if OPEN_MPI else "srun-pmi2"
    run = Run(
        slurm,
        tmp_path,
        "--nodes",
        "2",
        "--launcher",
        launcher,
        training=("--checkpoint-steps", "20"),
    )
    run.wait_for_training()
    slurm.kill_node("node2")
    try:
        time.sleep(2)  # a checkpoint that is being written is complete, and there are no more steps
        if OPEN_MPI:
            run.wait(lambda: " lost; requeued" in run.log(), "the requeue")
            kill_orphans(tmp_path)
            time.sleep(2)  # DOWN starts the job at once, which fails in the second of its end
            # instead of SlurmdTimeout
            slurm.run("scontrol", "update", "NodeName=node2", "State=DOWN", "Reason=killed")
        run.finish()
        assert "NodeList=node[1,3]" in slurm.say("scontrol", "show", "job", run.job)
    finally:
        slurm.start_node("node2")
        wait_for(
            lambda: slurm.say("sinfo", "-h", "-n", "node2", "-o", "%t").startswith("idle"), "node2"
        )


@pytest.fixture(scope="module")
def cancelled(slurm, tmp_path_factory):
    """A run that is under way, to be canceled."""
    return Run(slurm, tmp_path_factory.mktemp("cancelled"), training=("--checkpoint-steps", "0"))


def test_a_sweep_is_an_array_whose_tasks_are_requeued_one_by_one(slurm, cancelled, tmp_path):
    run = Run(slurm, tmp_path, "--sweep", "lr=0.1,0.01", training=("--checkpoint-steps", "0"))
    folders = [run.folder / "lr=0.1", run.folder / "lr=0.01"]
    logs = ["_0", "_1"]
    run.wait(lambda: all("epoch   2/" in run.log(task) for task in logs), "both tasks")
    slurm.run("scancel", "--batch", "--signal=USR1", f"{run.job}_1")
    run.wait(lambda: "requeued" in run.log("_1"), "the requeue")
    assert slurm.state(f"{run.job}_0") == "RUNNING"
    slurm.run("scancel", "--batch", "--signal=USR1", f"{run.job}_0")
    run.wait(
        lambda: all(slurm.state(f"{run.job}{task}") == "PENDING" for task in logs), "both pending"
    )
    steps = max(run.step(folder) for folder in folders) + 10
    run.bound(steps)
    for task in logs:
        slurm.starts_again(f"{run.job}{task}")
    run.wait(
        lambda: all(slurm.state(f"{run.job}{task}") == "COMPLETED" for task in logs),
        "both tasks' end",
    )
    summaries = [json.loads((folder / "summary.json").read_text()) for folder in folders]
    assert [entry["options"]["lr"] for entry in summaries] == [0.1, 0.01]
    assert [entry["steps"] for entry in summaries] == [steps] * 2


def test_scancel_leaves_a_checkpoint_and_does_not_requeue(slurm, cancelled):
    run = cancelled
    run.wait_for_training()
    slurm.run("scancel", run.job)
    run.wait_for_state("CANCELLED")
    run.wait(
        lambda: "Slurm is ending the job" in run.log() or "ended with exit code" in run.log(),
        "the end",
    )
    assert run.step() > 0
    assert slurm.state(run.job) == "CANCELLED"


NAMED = """
import os, sys, numpy, hpcai
comm = hpcai.init(program=sys.argv[1])
os.write(1, f"{sys.argv[1]} {comm.allreduce(numpy.ones(1), out='new')[0]:g} {[[*ranks] for _, ranks in hpcai.programs()]}\\n".encode())
"""


@pytest.mark.parametrize("way", ["by name", "by sizes", "mpirun"])
def test_programs_of_a_job_on_two_nodes_find_their_ranks(slurm, tmp_path, way):
    """Under srun all programs give names, or a variable gives the sizes.

    Under mpirun the second node cannot see the launcher.
    """
    (tmp_path / "named.py").write_text(NAMED)
    # see launch/pmi.py
    (tmp_path / "solver.py").write_text(
        "from hpcai.comm.transport.mpi import library; library.load()"
    )
    learner = f"{sys.executable} named.py learner"
    solver = f"{sys.executable} {'named.py ' * (way == 'by name')}solver.py"
    (tmp_path / "job").write_text(f"0 {solver}\n1-3 {learner}\n")
    command = f"{next(iter(LAUNCHERS.values()))} --multi-prog job"
    if way == "mpirun":
        command = f"{MPIRUN} {'--bind-to none' * OPEN_MPI} -n 1 {solver} : -n 3 {learner}"
    variables = environment(PYTHONPATH=str(ROOT), HPCAI_PROGRAM_SIZES="1,3" * (way == "by sizes"))
    log = tmp_path / "log"
    options = (
        "--parsable",
        "--nodes=2",
        "--ntasks-per-node=2",
        f"--output={log}",
        "--wrap",
        command,
    )
    assert slurm.ends(slurm.say("sbatch", *options, env=variables, cwd=tmp_path)) == "COMPLETED", (
        log.read_text()
    )
    assert log.read_text().count("learner 3 [[0], [1, 2, 3]]") == 3


def test_ranks_are_bound_to_their_share_of_the_cores(tmp_path):
    """On a node of its own, with Slurm's plugin for affinity."""
    seen = allocation.processors()
    if why := refused():
        pytest.skip(why)
    if len(set(seen)) > 1 or seen.cores < 2:
        pytest.skip("needs a whole machine of two cores or more, with one thread each")
    (tmp_path / "where.py").write_text(
        "import os; os.write(1, f'cpus {sorted(os.sched_getaffinity(0))}\\n'.encode())"
    )
    cluster = Cluster(nodes=1, cpus=seen.cores, binds=True)
    try:
        for launcher, ranks in (("srun", 1), ("srun", 2), ("mpirun", 2)):
            flags = (
                f"--launcher={launcher}",
                f"--ranks-per-node={ranks}",
                "--sbatch=--exclusive",
                "--follow",
            )
            variables = environment(PYTHONPATH=str(ROOT))
            out = cluster.say(
                sys.executable,
                "-m",
                "hpcai.submit",
                *flags,
                "--",
                "where.py",
                env=variables,
                cwd=tmp_path,
                limit=150,
            )
            bound = [json.loads(line) for line in re.findall(r"^cpus (.*)", out, re.MULTILINE)]
            assert [len(cpus) for cpus in bound] == [seen.cores // ranks] * ranks, out
            assert len({cpu for cpus in bound for cpu in cpus}) == seen.cores // ranks * ranks, out
    finally:
        cluster.close()


def test_srun_starts_the_console_script_in_a_folder_with_a_checkout(slurm, tmp_path):
    add_checkout(tmp_path)
    (tmp_path / "mine.py").write_text(MODEL)
    srun = next(iter(LAUNCHERS.values())).split()
    variables = environment(
        PYTHONPATH=str(ROOT), PATH=f"{console_script().parent}:{os.environ['PATH']}"
    )
    done = slurm.run(
        *srun,
        "-N2",
        "-n2",
        "hpcai",
        "train",
        "--model",
        "mine:make",
        "--steps",
        "2",
        env=variables,
        cwd=tmp_path,
        limit=150,
    )
    assert done.returncode == 0, done.stderr
    assert json.loads((tmp_path / "runs/digits-make/summary.json").read_text())["ranks"] == 2


@pytest.mark.parametrize("launcher", ["auto", "mpirun"])
def test_a_pytorch_loop_with_workers_goes_through_three_allocations(slurm, tmp_path, launcher):
    pytest.importorskip("torch")

    def result(name, *stops):
        command = [sys.executable, "-m", "hpcai.submit", "--nodes=2", f"--launcher={launcher}"]
        command += ["--log-dir=.", "--", Path(__file__).with_name("loop_with_workers.py")]
        said = slurm.say(*command, name, *stops, env=environment(), cwd=tmp_path)
        job = re.match(r"job (\d+)", said)[1]
        log = tmp_path / f"slurm-{job}.log"
        for count, stop in enumerate(stops, 1):
            wait_for(
                lambda count=count: (
                    slurm.state(job) == "FAILED"
                    or f"Restarts={count}" in slurm.say("scontrol", "show", "job", job)
                ),
                lambda: slurm.about(job),
                pause=0.5,
            )
            assert f"a checkpoint at step {stop + 1}." in log.read_text(), slurm.about(job)
            slurm.starts_again(job)
        assert slurm.ends(job) == "COMPLETED", slurm.about(job)
        (weights,) = re.findall(r"result 2 30 (.*)", log.read_text())
        return weights

    assert result("stopped", 3, 14) == result("undisturbed")


@pytest.mark.parametrize("plugin", ["none", "pmi2", "pmix"])
def test_programs_in_an_interactive_shell(slurm, tmp_path, plugin):
    """A typed program has one rank, and a step that is started there has all of its own."""
    program = f"{sys.executable} -c 'import hpcai; print(hpcai.init().size)' >>sizes 2>>errors"
    step = f"{next(iter(LAUNCHERS.values()))} --overlap -n2"
    leader, terminal = pty.openpty()
    with open(leader, "wb", buffering=0) as keyboard, open(terminal, "r+b", buffering=0) as tty:
        command = ["srun", "-n2", f"--mpi={plugin}", "--pty", "sh"]
        variables = environment(**slurm.environment)
        shell = subprocess.Popen(command, stdin=tty, stdout=tty, env=variables, cwd=tmp_path)
        try:
            os.read(leader, 1)  # the prompt
            keyboard.write(f"{program}; unset PMIX_NAMESPACE; {step} {program}; exit\n".encode())
            shell.wait(60)
        finally:
            shell.kill()
    assert (tmp_path / "sizes").read_text() == "1\n2\n2\n", (tmp_path / "errors").read_text()


def test_lightning_takes_the_ranks_of_a_plain_srun(slurm, tmp_path):
    pytest.importorskip("lightning")
    (tmp_path / "size.py").write_text("import lightning; print(lightning.Trainer().world_size)")
    srun = [*next(iter(LAUNCHERS.values())).split(), "-n2"]
    program = [sys.executable, "-m", "hpcai.torch", "size.py"]
    assert slurm.say(*srun, *program, env=environment(), cwd=tmp_path).split() == ["2", "2"]


@pytest.mark.parametrize("launcher", [pytest.param("auto", marks=pytest.mark.promise), "mpirun"])
def test_a_c_program_is_requeued_and_survives_a_truncated_checkpoint(slurm, tmp_path, launcher):
    words = ["--nodes=2", f"--launcher={launcher}", *solver.build(tmp_path, slow_allocations=1)]
    job = QueuedProgram(slurm, sys.executable, words, tmp_path, environment())
    wait_for(lambda: any(tmp_path.glob("*.chk")), job.log)
    slurm.run("scancel", "--batch", "--signal=USR1", job.job)
    job.restart(1, truncates=True)
    log = job.completes()
    assert re.search(f"(?s)the one before.*2 ranks begin at step [1-9].*{solver.RESULT}", log), log
    assert "exit code 0 after a signal; requeued" in log
    assert not (tmp_path / "canary").exists()


def test_killed_ranks_start_again_on_the_node_that_has_their_shared_memory(slurm, tmp_path):
    words = ["--ranks-per-node=2", "--sbatch=--nodelist=node1", *solver.build(tmp_path, 2)]
    words.remove("--save-signal=USR2")
    job = QueuedProgram(slurm, sys.executable, words, tmp_path, environment())
    for times in (1, 2):  # from the second allocation on, the ranks have the same step
        job.wait_for("ranks begin", times)
        slurm.run("scancel", "--batch", "--signal=USR1", job.job)
        slurm.starts_again(job.job, times=times)
    assert "failed soon" not in job.completes()
