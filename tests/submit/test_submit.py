"""python -m hpcai.submit without a Slurm: the scripts' text, and what is refused before anything is
queued.
"""

import io
import json
import os
import subprocess
from pathlib import Path

import pytest

from hpcai.errors import HpcaiError, UsageError
from hpcai.submit import __main__ as submit
from hpcai.submit import checks, logs, script, slurm, sweep, walltime
from hpcai.train.options import parser
from tests.support.command import pretend
from tests.support.submit.submit import pretend_slurm, run

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.mark.skipif(not (ROOT / "slurm").is_dir(), reason="installed without slurm/")
@pytest.mark.parametrize("name", script.templates())
def test_the_scripts_in_the_repository_are_up_to_date_and_short(name):
    """If this fails: make slurm-scripts."""
    text = (ROOT / "slurm" / name).read_text()
    assert text == script.templates()[name]
    assert text.count("\n") <= 32


def test_scripts_are_bash(tmp_path):
    job = script.BatchJob(
        arguments=["--data", "csv:a b'c.csv"],
        tasks=[["--lr=1"], ["--lr=2"]],
        python="/a b/python",
        site="/a b'c/site.sh",
        more=["--qos=x"],
    )
    for text in (
        script.train(script.BatchJob()),
        script.train(job),
        script.bench(script.BatchJob()),
    ):
        subprocess.run(["bash", "-n"], input=text, text=True, check=True)
    settings = (
        script.train(job).split("site=${HPCAI_SITE")[0]
        + 'printf "%s\\n" "${python[@]}" "$site" "${options[@]}"'
    )
    done = subprocess.run(
        ["bash"],
        input=settings,
        text=True,
        capture_output=True,
        env={"SLURM_ARRAY_TASK_ID": "1"},
        check=True,
    )
    assert done.stdout.splitlines() == [
        "/a b/python",
        "/a b'c/site.sh",
        "--data",
        "csv:a b'c.csv",
        "--lr=2",
    ]


@pytest.mark.promise
def test_the_directives_for_slurm(capsys, tmp_path):
    flags = [
        "--nodes",
        2,
        "--ranks-per-node",
        4,
        "--time",
        "2-0",
        "--partition",
        "p",
        "--account",
        "a",
        "--gpus-per-rank",
        1,
    ]
    flags += [
        "--cpus-per-rank",
        3,
        "--signal-seconds",
        60,
        "--name",
        "n",
        "--launcher",
        "mpirun",
        "--sbatch=--qos=q",
    ]
    code, out, _ = run(capsys, *flags, "--dry-run", "--", "--run-dir", tmp_path / "run")
    assert code == 0
    headers = [
        line.removeprefix("#SBATCH --") for line in out.splitlines() if line.startswith("#SBATCH")
    ]
    assert headers == [
        "job-name=n",
        "nodes=2",
        "ntasks-per-node=4",
        "cpus-per-task=3",
        "gpus-per-task=1",
        "time=2-0",
        "partition=p",
        "account=a",
        f"output={tmp_path / 'run' / 'slurm-%j.log'}",
        "requeue",
        "open-mode=append",
        "signal=B:USR1@60",
        "qos=q",
    ]
    assert "launcher=mpirun\n" in out
    assert not (tmp_path / "run").exists()
    plain = run(capsys, "--dry-run", "--", "--run-dir", tmp_path / "run")[1]
    assert "gpus" not in plain
    assert "cpus-per-task" not in plain


def test_a_sweep_has_a_task_and_a_folder_for_each_combination(capsys, tmp_path):
    flags = ["--sweep", "lr=0.1,0.01", "--sweep", "hidden=64,32;16", "--dry-run"]
    code, out, _ = run(capsys, *flags, "--", "--run-dir", tmp_path)
    assert code == 0
    assert "#SBATCH --array=0-3" in out
    assert "slurm-%A_%a.log" in out
    tasks = sweep.runs(["--run-dir", str(tmp_path)], ["lr=0.1,0.01", "hidden=64,32;16"])
    assert [(task.lr, task.hidden) for _, task in tasks] == [
        (0.1, (64, 32)),
        (0.1, (16,)),
        (0.01, (64, 32)),
        (0.01, (16,)),
    ]
    assert tasks[1][1].run_dir == str(tmp_path / "lr=0.1,hidden=16")
    assert len({task.run_dir for _, task in tasks}) == 4
    tasks = sweep.runs(["--checkpoint-dir", "s3://bucket/all/"], ["seed=0,1"])
    assert [task.checkpoint_dir for _, task in tasks] == [
        "s3://bucket/all/seed=0",
        "s3://bucket/all/seed=1",
    ]


def test_each_run_of_a_sweep_is_checked_with_its_own_options(capsys, tmp_path):
    def dry_run(batches):
        flags = ["--ranks-per-node", 4, "--sweep", f"batch={batches}", "--dry-run"]
        return run(capsys, *flags, "--", "--run-dir", tmp_path)

    assert dry_run("4,8")[0] == 0
    for batches in ("3,8", "8,3"):
        code, out, err = dry_run(batches)
        assert (code, out) == (2, "")
        assert "smaller than the number of ranks" in err


def test_each_task_of_a_sweep_has_a_folder_for_its_run_and_its_checkpoints(tmp_path):
    arguments = ["--run-dir", str(tmp_path), "--checkpoint-dir", "s3://bucket/all"]
    tasks = [task for _, task in sweep.runs(arguments, ["clip_norm=0.5,1", "lr=0.1"])]
    names = ["clip-norm=0.5,lr=0.1", "clip-norm=1,lr=0.1"]
    assert [Path(task.run_dir).name for task in tasks] == names
    assert [task.checkpoint_dir for task in tasks] == [f"s3://bucket/all/{name}" for name in names]


def absent_text(folder):
    return ["--data", "text:absent.txt"]


def damaged_csv(folder):
    (folder / "t.csv").write_text("x,y\none,2\n" + "".join(f"{i * i},{i % 2}\n" for i in range(30)))
    return ["--data", f"csv:{folder / 't.csv'}", "--label-column", "y"]


def measured(folder, step_ms, made=10):
    folder.mkdir(parents=True)
    lines = [json.dumps({"step": i + 1, "step_ms": step_ms}) for i in range(made)]
    (folder / "metrics.jsonl").write_text("\n".join(lines) + "\n")


def slow(folder):
    measured(folder / "run", 20_000)
    return []


BAD = {
    "unknown option": ([], ["--bacth", "3"], "--bacth"),
    "wrong value": ([], ["--optimizer", "none"], "--optimizer: expected one of"),
    "mesh": (["--nodes", "3"], ["--mesh", "dp=2"], "a multiple of 2 ranks, but there are 3"),
    "batch below ranks": (
        ["--ranks-per-node", "64"],
        ["--batch", "32"],
        "smaller than the number of ranks",
    ),
    "tp without gpt": (["--nodes", "2"], ["--mesh", "tp=2", "--optimizer", "muon"], "--model gpt"),
    "data absent": ([], absent_text, "there is no file absent.txt"),
    "data unknown": ([], ["--data", "cifar"], "unknown data set"),
    "data damaged": ([], damaged_csv, "expected a number, got 'one'"),
    "folder": ([], ["--run-dir", "/proc/run"], "nothing can be written to /proc/run"),
    "metrics": (
        [],
        ["--metrics-file", "/proc/nowhere/m.jsonl"],
        "nothing can be written to /proc/nowhere",
    ),
    "checkpoints": (
        [],
        ["--checkpoint-dir", "/proc/nowhere"],
        "nothing can be written to /proc/nowhere",
    ),
    "metrics of a sweep": (
        ["--sweep", "lr=1,2"],
        ["--metrics-file", "m.jsonl"],
        "one file for all runs",
    ),
    "time": (["--time", "soon"], [], "--time: expected minutes"),
    "no time": (["--time", "0"], [], "is 0; expected a time above 0"),
    "time shorter than the signal": (
        ["--time", "2:00"],
        [],
        "too short for the signal 120 s before its end",
    ),
    "time shorter than steps": (["--time", "3:00"], slow, "5 steps of 20 s"),
    "signals": ([], ["--signals", "TERM"], "add it to --signals"),
    "elastic under srun": (
        ["--launcher", "srun-pmix"],
        ["--elastic", "shrink"],
        "srun ends all ranks when one fails",
    ),
    "all ranks spare": (
        ["--nodes", "2"],
        ["--elastic", "shrink", "--spare-ranks", "2"],
        "--spare-ranks 2 of 2 ranks: 2 at least must train",
    ),
    "sweep of elastic": (["--sweep", "elastic=never,shrink"], [], "cannot vary 'elastic'"),
    "sweep of nothing": (["--sweep", "lr"], [], "--sweep: expected OPTION=VALUE"),
    "sweep of an unknown option": (["--sweep", "speed=1,2"], [], "cannot vary 'speed'"),
    "sweep of a misspelt option": (["--sweep", "lrr=1,2"], [], "cannot vary 'lrr' (is lr meant?)"),
    "sweep of folders": (["--sweep", "run-dir=a,b"], [], "cannot vary 'run-dir'"),
    "sweep twice": (["--sweep", "lr=1,2", "--sweep", "lr=3"], [], "cannot vary 'lr'"),
    "sweep with a wrong value": (["--sweep", "lr=0.1,fast"], [], "--lr: expected a number"),
    "sweep with equal values": (["--sweep", "seed=1,1"], [], "different values"),
    "site": (["--site", "absent.sh"], [], "--site 'absent.sh' is not a file"),
}


@pytest.mark.parametrize("case", BAD)
def test_a_job_that_would_fail_is_refused_in_one_line_and_leaves_nothing(
    capsys, tmp_path, monkeypatch, case
):
    monkeypatch.chdir(tmp_path)
    flags, training, words = BAD[case]
    more = training(tmp_path) if callable(training) else training
    before = sorted(tmp_path.rglob("*"))
    run_dir_flags = [] if "--run-dir" in more else ["--run-dir", str(tmp_path / "run")]
    code, out, err = run(capsys, *flags, "--dry-run", "--", *run_dir_flags, *more)
    assert (code, out) == (2, "")
    assert err.startswith("hpcai.submit: error: ")
    assert err.count("\n") == 1
    assert words in err
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("elastic", ["never", "shrink", "grow"])
def test_the_script_knows_whether_ranks_may_fail(capsys, tmp_path, elastic):
    (tmp_path / "options.yaml").write_text(f"elastic: {elastic}\n")
    out = run(
        capsys,
        "--dry-run",
        "--",
        "--run-dir",
        tmp_path / "run",
        "--config",
        tmp_path / "options.yaml",
    )[1]
    assert f"\nelastic={elastic}\n" in out


OWN = {
    "no nodes": (["--nodes", "0"], "--nodes: expected an integer from 1 to 1,000,000, got '0'"),
    "a word": (["--ranks-per-node", "two"], "expected an integer from 1 to 1,000,000, got 'two'"),
    "below zero": (["--cpus-per-rank", "-3"], "--cpus-per-rank: expected an integer from 1"),
    "other digits": (["--gpus-per-rank", "\u0663"], "--gpus-per-rank: expected an integer from 1"),
    "very many digits": (["--nodes", "9" * 5000], "--nodes: expected an integer from 1"),
    "restarts below zero": (["--max-restarts=-1"], "--max-restarts: expected an integer from 0"),
    "a lead that Slurm does not take": (
        ["--signal-seconds", "65536"],
        "--signal-seconds: expected an integer from 1 to 65,535",
    ),
    "a launcher": (["--launcher", "ssh"], "invalid choice: 'ssh'"),
    "unknown": (["--node", "2"], "unrecognized arguments: --node 2 (is --nodes meant?)"),
    "one of training": (["--data", "digits"], "--data digits (options of hpcai.train go after --)"),
    "no option": (["digits"], "unrecognized arguments: digits"),
    "no value": (["--name"], "--name: expected one argument"),
    "no name": (["--name="], "--job-name: expected a value"),
    "no partition": (["--partition="], "--partition: expected a value"),
    "full-width digits": (["--time", "\uff11:00:00"], "--time: expected minutes"),
    "a very long time": (["--time", "99999999-0"], "longer than a year"),
    "no option of sbatch": (["--sbatch=hetjob"], "--sbatch: expected an option of sbatch"),
    "an option of its own": (
        ["--sbatch=--nodes=3"],
        "--nodes is set by the script itself; give --nodes instead",
    ),
    "a short one": (["--sbatch=-Jname"], "give --name instead"),
    "two options of sbatch": (
        ["--sbatch=--exclusive --wrap=x"],
        "--sbatch: expected one option each",
    ),
    "no value for sbatch": (["--sbatch=--mem "], "--sbatch: expected one option each"),
    "the log": (["--sbatch=--output=x"], "the script depends on it"),
    "a very long name": (
        ["--name", "x" * 5000],
        "too long for a line that Slurm reads (4,096 bytes)",
    ),
    "a very large sweep": (
        ["--sweep", f"seed={','.join(map(str, range(10_001)))}"],
        "asks for 10,001 runs and allows 10,000 at most",
    ),
    "a sweep of long names": (["--sweep", f"data=digits,csv:{'x' * 300}"], "name too long"),
}


@pytest.mark.parametrize("case", OWN)
def test_options_of_its_own_are_checked_in_one_line(capsys, tmp_path, case):
    flags, words = OWN[case]
    code, out, err = run(capsys, *flags, "--dry-run", "--", "--run-dir", tmp_path / "run")
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert words in err


def test_without_sbatch_only_the_script_is_shown(capsys, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    code, out, err = run(capsys, "--", "--run-dir", tmp_path / "run")
    assert (code, out) == (2, "")
    assert "there is no sbatch on this machine" in err
    assert run(capsys, "--dry-run", "--", "--run-dir", tmp_path / "run")[0] == 0
    assert not (tmp_path / "run").exists()


def test_a_job_that_slurm_refuses_is_not_queued_and_leaves_nothing(capsys, tmp_path, monkeypatch):
    pretend_slurm(
        monkeypatch,
        tmp_path / "bin",
        "echo 'sbatch: error: invalid partition specified: x' >&2; exit 1",
    )
    code, _, err = run(capsys, "--partition", "x", "--", "--run-dir", tmp_path / "run")
    assert code == 2
    assert "Slurm refuses the job: invalid partition specified: x" in err
    assert not (tmp_path / "run").exists()
    assert not (tmp_path / "bin" / "submitted").exists()


def test_a_plugin_that_slurm_lacks_is_refused(capsys, tmp_path, monkeypatch):
    pretend_slurm(monkeypatch, tmp_path / "bin")
    code, _, err = run(capsys, "--launcher", "srun-pmix", "--", "--run-dir", tmp_path / "run")
    assert code == 2
    assert "expected a plugin of this Slurm (none, pmi2), got pmix" in err
    assert run(capsys, "--launcher", "srun-pmi2", "--", "--run-dir", tmp_path / "run")[0] == 0


def test_the_script_is_in_the_run_folder_and_job_and_log_are_printed(capsys, tmp_path, monkeypatch):
    pretend_slurm(monkeypatch, tmp_path / "bin")
    code, out, _ = run(capsys, "--", "--run-dir", tmp_path / "run")
    assert (code, out) == (0, f"job 7, log {tmp_path / 'run' / 'slurm-7.log'}\n")
    assert (tmp_path / "run" / "train.sbatch").read_text() == (
        tmp_path / "bin" / "submitted"
    ).read_text()
    assert [path.name for path in (tmp_path / "run").iterdir()] == ["train.sbatch"]
    code, out, _ = run(capsys, "--sweep", "seed=0,1", "--", "--run-dir", tmp_path / "sweep")
    assert out == f"job 7 (2 tasks), log {tmp_path / 'sweep' / 'slurm-7_*.log'}\n"


SCONTROL = """#!/bin/sh
n=$(cat {folder}/asked 2>/dev/null || echo 0)
echo $((n + 1)) > {folder}/asked
state=$(sed -n "$((n + 1))p" {folder}/states)
[ -n "$state" ] && printf '%s\n' "JobId=7 JobName=x JobState=COMPLETED ExitCode=0:0" "   UserId=u(1) Account=   JobState=FAILED" \
    "   JobState=${{state%,*}} Reason=None Dependency=(null)" "   Requeue=1 Restarts=0 BatchFlag=1 Reboot=0 ExitCode=${{state#*,}}" \
    "   WorkDir=/a JobState=PENDING ExitCode=1:0" "   Comment=JobId=8 JobState=PENDING" ""
"""


@pytest.mark.parametrize(
    "states, code",
    [
        (["PENDING,0:0", "RUNNING,0:0", "", "PENDING,0:0", "RUNNING,0:0", "COMPLETED,0:0"], 0),
        (["RUNNING,0:0", "FAILED,3:0"], 3),
        (["RUNNING,0:0", "CANCELLED,0:15"], 143),
        (["TIMEOUT,0:0"], 124),
        (["RUNNING,0:0"], 1),
    ],
)
def test_following_ends_with_the_job_as_the_job(capsys, tmp_path, monkeypatch, states, code):
    folder = tmp_path / "bin"
    pretend_slurm(monkeypatch, folder, scontrol=SCONTROL.format(folder=folder))
    monkeypatch.setattr(logs, "POLL_S", 0.0)
    (folder / "states").write_text("\n".join(states) + "\n")
    (tmp_path / "log").write_text("first\nlast")
    assert slurm.follow("7", [tmp_path / "log"]) == code
    assert capsys.readouterr().out == "first\n"


@pytest.mark.parametrize(
    "text, expected",
    [("5", 300), ("5:30", 330), ("1:02:03", 3723), ("1-2", 93600), ("1-2:03:04", 93784)],
)
def test_times_are_read_as_slurm_reads_them(text, expected):
    assert walltime.seconds(text) == expected


def test_large_data_is_only_looked_for(tmp_path, monkeypatch):
    flags = damaged_csv(tmp_path)
    monkeypatch.setattr(checks, "SMALL_BYTES", 3)
    options = parser.parse([*flags, "--run-dir", str(tmp_path / "run")])
    checks.check(options, 1, "1:00:00", 120)


@pytest.mark.parametrize(
    "line",
    [
        '{"step": 1, "step_ms": NaN}',
        '{"step": 1, "step_ms": 1e999}',
        '{"step": 1, "step_ms": []}',
        '{"step": 1, "step_ms": -1}',
        "[1]}",
    ],
)
def test_a_damaged_step_time_is_not_taken(tmp_path, line):
    measured(tmp_path / "run", 5.0)
    (tmp_path / "run" / "metrics.jsonl").write_text(f"{line}\n")
    assert walltime.measured(tmp_path / "run") == 0


def test_only_the_end_of_metrics_is_read(tmp_path):
    measured(tmp_path / "run", 5.0, made=20_000)
    assert (tmp_path / "run" / "metrics.jsonl").stat().st_size > walltime.TAIL_BYTES
    assert walltime.measured(tmp_path / "run") == 0.005


def test_only_regular_files_are_read(tmp_path):
    os.mkfifo(tmp_path / "metrics.jsonl")
    assert walltime.measured(tmp_path) == 0
    assert logs._print_new(tmp_path / "metrics.jsonl", 0, "") == 0


def test_a_log_is_printed_by_whole_lines_and_pieces(capsys, tmp_path, monkeypatch):
    monkeypatch.setattr(logs, "READ_BYTES", 8)
    (tmp_path / "log").write_bytes("ab\rc\u2028\nlonger than a piece\n\nlast".encode())
    assert logs._print_new(tmp_path / "log", 0, "") == (tmp_path / "log").stat().st_size - 4
    assert capsys.readouterr().out == "ab\rc\u2028\nlonger t\nhan a pi\nece\n\n"


@pytest.mark.parametrize(
    "message, job",
    [
        ("7", "7"),
        ("7;cluster", "7"),
        ("Welcome!\n7;c", "7"),
        ("", None),
        ("queued", None),
        ("7 8", None),
    ],
)
def test_a_jobs_number_is_a_number(tmp_path, monkeypatch, message, job):
    pretend(monkeypatch, tmp_path / "bin", sbatch=f"#!/bin/sh\nprintf '{message}'\n")
    if job:
        assert slurm.enqueue(tmp_path / "script")[0] == job
    else:
        with pytest.raises(HpcaiError, match="did not say the job's number"):
            slurm.enqueue(tmp_path / "script")


def test_a_folder_with_a_dash_is_no_option_of_sbatch(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pretend_slurm(monkeypatch, tmp_path / "bin")
    assert run(capsys, "--", "--run-dir=-x")[0] == 0
    assert "--job-name=-x" in (tmp_path / "bin" / "submitted").read_text()


def test_a_script_that_cannot_be_written_leaves_nothing(capsys, tmp_path, monkeypatch):
    pretend_slurm(monkeypatch, tmp_path / "bin")
    (tmp_path / "run" / "train.sbatch").mkdir(parents=True)
    code, _, err = run(capsys, "--", "--run-dir", tmp_path / "run")
    assert (code, err.count("\n")) == (1, 1)
    assert [path.name for path in (tmp_path / "run").iterdir()] == ["train.sbatch"]


def test_a_task_that_an_array_does_not_have_trains_nothing(tmp_path):
    text = script.train(script.BatchJob(tasks=[["--lr=1"], ["--lr=2"]]))
    done = subprocess.run(
        ["bash"],
        input=text,
        text=True,
        capture_output=True,
        cwd=tmp_path,
        env={"SLURM_ARRAY_TASK_ID": "2"},
    )
    assert (done.returncode, done.stderr) == (2, "error: this script has tasks 0 to 1, not '2'\n")


def test_the_longest_time_is_a_leap_year():
    assert walltime.seconds("366-0") == 366 * 24 * 3600
    with pytest.raises(UsageError, match="longer than a year"):
        walltime.seconds("366-0:0:1")


def test_the_help_of_training_submits_nothing(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit) as end:
        run(capsys, "--", "--help")
    assert not end.value.code
    assert "hpcai.train" in capsys.readouterr().out
    assert not list(tmp_path.iterdir())


def test_a_terminal_without_a_character_gets_the_script_in_utf_8(tmp_path, monkeypatch):
    terminal = io.TextIOWrapper(io.BytesIO(), encoding="ascii")
    monkeypatch.setattr("sys.stdout", terminal)
    assert submit.main(["--name=café", "--dry-run", "--", "--run-dir", str(tmp_path)]) == 0
    assert '--job-name="café"'.encode() in terminal.buffer.getvalue()


def test_folders_that_a_job_cannot_use_are_refused(capsys, tmp_path):
    for name, words in (
        ("a\\b", "a backslash in its name"),
        (f"new/{'x' * 256}", "File name too long"),
    ):
        code, _, err = run(capsys, "--dry-run", "--", "--run-dir", tmp_path / name)
        assert code == 2
        assert words in err
    assert run(capsys, "--dry-run", "--", "--run-dir", tmp_path / "new" / ("x" * 255))[0] == 0


def test_an_interrupt_ends_following_and_not_the_job(capsys, tmp_path, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    pretend_slurm(monkeypatch, tmp_path / "bin", scontrol="#!/bin/sh\n")
    monkeypatch.setattr(logs.LogPrinter, "print_new", interrupt)
    code, _, err = run(capsys, "--follow", "--", "--run-dir", tmp_path / "run")
    assert code == 130
    assert "job 7 goes on (scancel 7 ends it)" in err


def test_a_job_that_is_refused_after_its_trial_is_an_error(tmp_path, monkeypatch):
    pretend(
        monkeypatch,
        tmp_path / "bin",
        sbatch="#!/bin/sh\necho 'sbatch: error: QOSMaxSubmitJobPerUserLimit' >&2; exit 1\n",
    )
    with pytest.raises(HpcaiError, match=r"Slurm refused .*script: QOSMaxSubmitJobPerUserLimit$"):
        slurm.enqueue(tmp_path / "script")


@pytest.mark.parametrize(
    "error, stays",
    [("QOSMaxSubmitJobPerUserLimit", False), ("Socket timed out on send/recv", True)],
)
def test_the_script_stays_only_if_the_job_may_be_queued(
    capsys, tmp_path, monkeypatch, error, stays
):
    sbatch = f"#!/bin/sh\n[ $1 = --test-only ] && exit\necho 'sbatch: error: {error}' >&2; exit 1\n"
    pretend(monkeypatch, tmp_path / "bin", sbatch=sbatch)
    code, _, err = run(capsys, "--log-dir", tmp_path / "new/logs", "--", "true")
    assert (code, error in err, (tmp_path / "new").exists()) == (1, True, stays)


def test_a_log_that_is_a_directory_has_no_lines(capsys, tmp_path):
    logs.LogPrinter([tmp_path]).print_new()
    assert not capsys.readouterr().out


def test_a_controller_that_times_out_is_asked_200_times(capsys, tmp_path, monkeypatch):
    asked = []

    def hang(command, timeout, **options):
        asked.append(command[0])
        raise subprocess.TimeoutExpired(command, timeout)

    monkeypatch.setattr(subprocess, "run", hang)
    monkeypatch.setattr(logs, "POLL_S", 0.0)
    assert slurm.follow("7", [tmp_path / "log"]) == 1
    assert asked == ["scontrol"] * 200 + ["sacct"]
    assert "no result from Slurm for 1 task" in capsys.readouterr().err


def test_a_folder_of_data_files_must_exist(capsys, tmp_path):
    flags = [
        "--data",
        f"data-files:{tmp_path / 'data'}",
        "--epochs",
        "2",
        "--run-dir",
        str(tmp_path / "run"),
    ]
    code, _, err = run(capsys, "--dry-run", "--", *flags)
    assert code == 2
    assert f"expected a folder, but there is no {tmp_path / 'data'}" in err
    (tmp_path / "data").mkdir()
    assert run(capsys, "--dry-run", "--", *flags)[0] == 0
