"""hpcai.submit with a user's own program, and the limit of tasks that run at once."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time

import pytest

from hpcai.common import job_record
from hpcai.submit import script
from hpcai.submit.job import functions as job_functions
from tests.support.command import MPIRUN, needs_mpirun
from tests.support.submit.batch_script import OPEN_MPI, ROOT, script_run
from tests.support.submit.submit import pretend_slurm, run

pytestmark = pytest.mark.usefixtures("clean_environment")

PROGRAM = script.program(script.BatchJob(arguments=["mine.py"], max_restarts=3))


@pytest.fixture(autouse=True)
def program(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").touch()


@pytest.mark.parametrize(
    "command, python", [(["mine.py"], True), (["-m", "a.b"], True), (["true"], False)]
)
def test_the_program_gets_its_arguments_unchanged(capsys, monkeypatch, tmp_path, command, python):
    words = [*command, "--help", "--resume=never", "--", "", "it's $(touch canary) `id` *"]
    monkeypatch.setattr("sys.executable", "python")
    text = run(capsys, "--dry-run", "--sweep", "a_$b=1,$(id)", "--", *words)[1]
    script_run(
        monkeypatch, tmp_path, 'printf "%s\\n" "${@:4}" > words', text=text, SLURM_ARRAY_TASK_ID="1"
    )
    assert (tmp_path / "words").read_text().splitlines() == ["python"] * python + [
        *words,
        "--a_$b=$(id)",
    ]
    assert not (tmp_path / "canary").exists()


@pytest.mark.parametrize("flags, folder", [([], "runs/mine"), (["--log-dir", "logs"], "logs")])
def test_script_and_log_are_in_the_programs_folder(capsys, monkeypatch, tmp_path, flags, folder):
    pretend_slurm(monkeypatch, tmp_path / "bin")
    assert run(capsys, *flags, "--", "mine.py")[:2] == (
        0,
        f"job 7, log {tmp_path / folder}/slurm-7.log\n",
    )
    assert (tmp_path / folder / "program.sbatch").read_text() == (
        tmp_path / "bin" / "submitted"
    ).read_text()


@pytest.mark.parametrize("words", [["mine.py"], []])
def test_a_sweep_has_a_limit_of_tasks(capsys, words):
    assert (
        "#SBATCH --array=0-2%2\n"
        in run(capsys, "--dry-run", "--sweep=seed=1,2,3", "--max-parallel=2", "--", *words)[1]
    )


@pytest.mark.parametrize(
    "line, message",
    [
        ("-- absent.py", "got 'absent.py'"),
        ("-- python absent.py", "got 'absent.py'"),
        ("-- mpirun -n 2 python mine.py", "got the launcher 'mpirun'"),
        ("-- digits", "got 'digits'"),
        ("-- -m", "expected a module"),
        ("-- hpcai trian", "got 'trian' (is train meant?)"),
        ("-- hpcai", "expected a command after hpcai"),
        ("-- mine.py a\nb", "the program's command line has"),
        ("--max-parallel=2 -- mine.py", "expected a sweep"),
        ("--sweep=a=1 --sweep=a=2 -- mine.py", "got 'a' twice"),
        ("--time=1 -- mine.py", "too short"),
        ("--log-dir=/proc/x -- mine.py", "nothing can be written"),
        ("--log-dir=x -- --steps=1", "give --run-dir"),
    ],
)
def test_mistakes_are_refused_in_one_line(capsys, line, message):
    code, out, err = run(capsys, "--dry-run", *line.split(" "))
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert message in err


SIGNALLED = {"strike": signal.SIGUSR1}
ENDS = {
    "85": ("exit 85", {}, 0, True),
    "85 too often": ("exit 85", {"SLURM_RESTART_COUNT": "3"}, 85, False),
    "85 after scancel": ("exit 85", {"state": "COMPLETING"}, 85, False),
    "success": ("exit 0", OPEN_MPI, 0, False),
    "an error": ("exit 3", {}, 3, False),
    "a lost node": ("exit 0", OPEN_MPI | {"ping": "exit 1"}, 86, False),
    "USR1 handled": (
        "trap 'exit 85' USR1; touch bin/ready; while :; do sleep 0.1; done",
        SIGNALLED,
        0,
        True,
    ),
    "USR1 not handled": ("touch bin/ready; exec sleep 1000", SIGNALLED, 138, False),
}


@pytest.mark.promise
@pytest.mark.parametrize("case", ENDS)
def test_the_exit_code_decides_on_requeueing(monkeypatch, tmp_path, case):
    does, more, code, requeued = ENDS[case]
    outcome = script_run(monkeypatch, tmp_path, does, text=PROGRAM, **more)
    assert (outcome[0], bool(outcome[2])) == (code, requeued), outcome[1]


@pytest.mark.parametrize(
    "text", [PROGRAM, script.train(script.BatchJob())], ids=["program", "training"]
)
@pytest.mark.parametrize(
    "first, code",
    [("Exited with exit code 85", 0), ("Exited with exit code 3", 3), ("Killed", 143)],
)
def test_the_first_exit_code_counts_although_srun_terminated_a_slower_rank(
    monkeypatch, tmp_path, text, first, code
):
    left = "srun: error: n1: task 0: Exited with exit code 85"
    (tmp_path / "log").write_text(f"{left}\n")  # from the previous allocation
    does = f"printf '%s\\n' 'srun: error: n2: tasks 1-2: {first}' '{left}' >&2; exit 143"
    outcome = script_run(monkeypatch, tmp_path, does, text=f"exec 2>> log\n{text}")
    assert (outcome[0], bool(outcome[2])) == (code, code == 0)


@pytest.mark.parametrize(
    "text", [PROGRAM, script.train(script.BatchJob())], ids=["program", "training"]
)
@pytest.mark.parametrize("code, is_new", [(0, True), (1, True), (0, False), (1, False)])
def test_a_preemption_in_this_allocations_record_requeues(
    monkeypatch, tmp_path, text, code, is_new
):
    for path in (".slurm-41", "new"):
        job_record.write(path, job_record.JobRecord(is_preempted=True))
    does = 'mv new "$HPCAI_JOB_FILE"; ' * is_new + f"exit {code}"
    outcome = script_run(monkeypatch, tmp_path, does, text=text, SLURM_RESTART_COUNT="1")
    assert outcome[::2] == ((0, "requeue 41\n") if is_new else (code, ""))


def test_a_training_that_fails_after_the_signal_runs_once_more(monkeypatch, tmp_path):
    job_record.write("new", job_record.JobRecord(directory='"is_preempted": true', has_begun=True))
    does = (
        "trap 'mv new $HPCAI_JOB_FILE; exit 2' USR1; touch bin/ready; while :; do sleep 0.1; done"
    )
    code, out, requeued = script_run(monkeypatch, tmp_path, does, text=PROGRAM, **SIGNALLED)
    assert (code, requeued, "handle USR1" in out) == (0, "requeue 41\n", False)


OWN_LOOP = """
import pathlib, sys, numpy, hpcai
from mpi4py import MPI

with hpcai.Run("runs/mine", MPI.COMM_WORLD) as run:
    count = run.track(count=numpy.zeros(1))
    for step in run.steps(run.step + 3 if run.step else None):
        count += 1
        run.log(count=count)
        pathlib.Path("bin/ready").touch()
"""


@pytest.mark.promise
@needs_mpirun
def test_a_loop_in_a_run_is_requeued_and_goes_on_in_the_folder_of_its_log(monkeypatch, tmp_path):
    (tmp_path / "mine.py").write_text(OWN_LOOP)
    folder = tmp_path / "runs" / "mine"
    folder.mkdir(parents=True)
    (folder / "slurm-41.log").touch()
    does = (
        f"PYTHONPATH={shlex.quote(str(ROOT))} exec "
        f"{shlex.join([str(MPIRUN), '-n', '2', sys.executable, 'mine.py'])}"
    )
    code, out, requeued = script_run(
        monkeypatch, tmp_path, does, text=PROGRAM, strike=signal.SIGTERM
    )
    assert (code, requeued) == (0, "requeue 41\n"), out
    shutil.rmtree(tmp_path / "bin")
    code, out, requeued = script_run(
        monkeypatch, tmp_path, does, text=PROGRAM, SLURM_RESTART_COUNT="1"
    )
    assert (code, requeued) == (0, ""), out
    assert "continuing after step" in out
    steps = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    assert (
        [step["count"] for step in steps]
        == [step["step"] for step in steps]
        == list(range(1, len(steps) + 1))
    )
    assert (folder / "slurm-41.log").exists()


def test_a_server_with_a_wrong_option_is_not_requeued(monkeypatch, tmp_path):
    does = "echo 'srun: error: n1: task 0: Exited with exit code 2' >&2; exit 143"
    assert script_run(
        monkeypatch, tmp_path, does, text=f"exec 2>> log\n{script.serve(script.BatchJob())}"
    )[::2] == (2, "")


@pytest.mark.parametrize("first, code", [("exited with code 3", 3), ("died from signal 9", 143)])
def test_the_first_exit_code_counts_in_the_words_of_pals_too(monkeypatch, tmp_path, first, code):
    does = (
        f"printf '%s\\n' 'x3001c0s1b0n0: rank 2 {first}' 'x3001c0s1b0n0: rank 0 exited with code "
        "85' >&2; exit 143"
    )
    assert script_run(monkeypatch, tmp_path, does, text=f"exec 2>> log\n{PROGRAM}")[0] == code


@pytest.mark.parametrize(
    "typed, in_job",
    [
        ("hpcai train", "-m hpcai train"),
        ("-m hpcai train", "-m hpcai train"),
        ("python -m hpcai train", "python -m hpcai train"),
        ("./hpcai train", "./hpcai train"),
    ],
)
def test_the_trainer_is_recognized_however_it_is_written(capsys, tmp_path, typed, in_job):
    (tmp_path / "hpcai").touch(mode=0o700)
    code, out, _ = run(
        capsys, "--dry-run", "--gpus-per-rank", "1", "--", *typed.split(), "--epochs", "50"
    )
    assert code == 0
    assert f"options=({in_job} --epochs 50 --device cuda)" in out
    assert "runs/hpcai.train" in out


def test_a_misspelled_command_of_hpcai_is_refused(capsys):
    code, _, error = run(capsys, "--dry-run", "--", "-m", "hpcai.docter")
    assert code == 2
    assert "got hpcai.docter (is doctor meant?)" in error
    assert run(capsys, "--dry-run", "--", "-m", "hpcai.torch.horovod", "x.py")[0] == 0


def test_a_named_site_file_that_is_missing_ends_the_job(monkeypatch, tmp_path):
    code, _, requeued = script_run(monkeypatch, tmp_path, "exit 0", HPCAI_SITE="typo.sh")
    assert (code, requeued) == (2, "")


ENDS_ON_A_SIGNAL = """
eval "$1"
trap 'signals+=USR1,' USR1
sleep 60 >/dev/null & # as the timer under PBS
timer=$!
sleep 60 >/dev/null &
child=$!
echo $child
await_child
kill $timer
exit $code
"""


def test_the_exit_code_of_a_launcher_that_ends_just_as_the_job_is_signalled_is_kept():
    functions = job_functions()
    for attempt in range(20):
        command = ["bash", "-c", ENDS_ON_A_SIGNAL, "job", functions]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as job:
            child = int(job.stdout.readline())
            time.sleep(0.02)
            os.kill(child, signal.SIGKILL)
            time.sleep(attempt * 1e-5)
            job.send_signal(signal.SIGUSR1)
            assert job.wait(30) == 128 + signal.SIGKILL


@pytest.mark.parametrize(
    "source, words, is_alone, is_unanswered",
    [
        ("import transformers", ["mine.py"], True, True),
        ("from lightning import Trainer", ["python", "mine.py"], True, True),
        ("import torch, my_library", ["-m", "mine"], True, True),
        ("import torch", ["python", "-u", "-W", "ignore", "mine.py"], True, True),
        ("import torch", ["python", "-uB", "-m", "mine"], True, True),
        ("import torch", ["python", "-u", "-c", "pass", "mine.py"], False, False),
        ("import accelerate, hpcai", ["mine.py"], True, False),
        ("from mpi4py import MPI", ["mine.py"], False, True),
        ("import hpcai.torch, transformers", ["mine.py"], False, False),
        ("import transformers", ["hpcai", "torch", "mine.py"], False, False),
    ],
)
def test_ranks_that_would_train_alone_or_miss_the_signal_get_a_warning(
    capsys, tmp_path, source, words, is_alone, is_unanswered
):
    (tmp_path / "mine.py").write_text(source)
    code, _, err = run(capsys, "--dry-run", "--nodes=2", "--", *words)
    assert (code, "trains alone" in err, "not requeued" in err) == (0, is_alone, is_unanswered)
    assert err.count("-- hpcai torch ") == is_alone + is_unanswered


def test_a_missing_script_after_pythons_options_gets_a_warning(capsys):
    code, out, err = run(capsys, "--dry-run", "--", "python", "-u", "absent.py")
    assert (code, "runs/python/slurm" in out, "no absent.py" in err) == (0, True, True)


@pytest.mark.parametrize(
    "words, site, code, phrase",
    [
        ("torch --compress int8 --no-python pytest -x", "", 0, ""),
        ("torch -m only_on_the_nodes", "", 0, ""),
        ("torch no-such-train", "# a comment", 2, "not on PATH"),
        ("torch.horovod no-such-train", "", 2, "not on PATH"),
        ("torch no-such-train", "module load mine", 0, "warning: the job will fail unless"),
        ("torch on_the_nodes.py", "", 0, "warning: the job will fail unless"),
        ("torch bash run.sh", "", 2, "expected a program in Python"),
        ("torch torchrun mine.py", "", 2, "got the launcher"),
        ("torch --nproc-per-node=2 mine.py", "", 2, "an option of torchrun"),
    ],
)
def test_the_program_of_hpcai_torch_is_checked(capsys, tmp_path, words, site, code, phrase):
    (tmp_path / "site.sh").write_text(site)
    result, _, err = run(capsys, "--dry-run", "--site=site.sh", "--", "hpcai", *words.split())
    assert (result, bool(err)) == (code, bool(phrase))
    assert phrase in err


@pytest.mark.parametrize(
    "pattern, restart, phrase",
    [
        ("out/step-1.pt", "{checkpoint}", "only this one"),
        ("last.h5", "{checkpoint}", ""),
    ],
)
def test_mistakes_that_would_show_after_a_day_are_warned_of(capsys, pattern, restart, phrase):
    options = (f"--checkpoints={pattern}", f"--restart-args={restart}")
    code, _, err = run(capsys, "--dry-run", *options, "--", "mine.py")
    assert (code, bool(err)) == (0, bool(phrase))
    assert phrase in err
