"""Options of hpcai.submit come to the job: bash reads the script's settings, and the last task of a
sweep has its own values.
"""

import json
import subprocess

import pytest

from hpcai.errors import UsageError
from hpcai.submit import sweep, walltime
from tests.support.submit.submit import run

pytestmark = pytest.mark.usefixtures("clean_environment")


def settings(script, **variables):
    """What the script's variables are in a task, one value a line."""
    shown = 'printf "%s\\n" "$max_restarts" "$site" "$launcher" "${options[@]}"'
    done = subprocess.run(
        ["bash"],
        input=f"{script.split('site=${HPCAI_SITE')[0]}{shown}",
        text=True,
        capture_output=True,
        env=variables,
    )
    return done.stdout.splitlines()


@pytest.mark.promise
def test_restarts_site_and_launcher_are_those_that_were_given(capsys, tmp_path):
    (tmp_path / "my site.sh").write_text("")
    flags = [
        "--max-restarts",
        7,
        "--site",
        tmp_path / "my site.sh",
        "--launcher",
        "srun-pmi2",
        "--dry-run",
    ]
    training = ["--run-dir", str(tmp_path / "run"), "--epochs", "3"]
    code, out, _ = run(capsys, *flags, "--", *training)
    assert code == 0
    assert settings(out) == ["7", str(tmp_path / "my site.sh"), "srun-pmi2", *training]
    assert settings(run(capsys, "--dry-run", "--", *training)[1])[0] == "100"


@pytest.mark.promise
def test_resubmit_replaces_the_requeue(capsys, tmp_path):
    flags = ["--scheduler=slurm", "--dry-run", "--", "--run-dir", tmp_path]
    usual = set(run(capsys, *flags)[1].splitlines())
    resubmitting = set(run(capsys, "--resubmit", *flags)[1].splitlines())
    assert usual - resubmitting == {"#SBATCH --requeue"}
    assert resubmitting - usual == {"#SBATCH --no-requeue", "resubmits=1"}


def test_each_task_of_a_sweep_has_its_values_and_folder(capsys, tmp_path):
    sweeps = ["--sweep", "lr=0.1,0.01", "--sweep", "seed=3,4,5", "--dry-run"]
    code, out, _ = run(capsys, *sweeps, "--", "--run-dir", tmp_path)
    assert (code, "#SBATCH --array=0-5\n" in out) == (0, True)
    expected = [(lr, seed) for lr in ("0.1", "0.01") for seed in (3, 4, 5)]
    for task, (lr, seed) in enumerate(expected):
        variables = settings(out, SLURM_ARRAY_TASK_ID=str(task))[3:]
        assert variables[-3:] == [
            f"--lr={lr}",
            f"--seed={seed}",
            f"--run-dir={tmp_path}/lr={lr},seed={seed}",
        ]


def test_the_step_time_is_the_median_of_the_last_steps(tmp_path):
    lines = [{"step": i, "step_ms": 1000.0 if i <= 100 else 10.0 + i % 3} for i in range(1, 151)]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert walltime.measured(tmp_path) == 0.011


def test_two_runs_of_a_sweep_never_share_a_folder():
    with pytest.raises(UsageError, match="got 'data=csv:a_b.csv' twice"):
        sweep.runs([], ["data=csv:a/b.csv,csv:a_b.csv"])


@pytest.mark.parametrize(
    ("flags", "time", "lead_s"),
    [
        ("--time=24:00:00 --signal-seconds=1800", "0:30:00", 181),
        ("--time=20:00", "20:00", 120),
        ("--check-time=2:00:00", "2:00:00", 120),
    ],
)
def test_the_resume_check_is_a_short_job(capsys, tmp_path, flags, time, lead_s):
    (tmp_path / "train.py").touch()
    words = ["--dry-run", f"--log-dir={tmp_path}", "--", "hpcai", "torch", tmp_path / "train.py"]
    code, script, err = run(capsys, "--check-resume", *flags.split(), *words)
    assert code == 0, err
    assert f"#SBATCH --time={time}\n" in script
    assert f"USR1@{lead_s}\n" in script


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--check-resume --check-time=0 -- hpcai torch -m this", "--check-time 0 is 0"),
        ("--check-resume -- --epochs=3", "expected `hpcai torch PROGRAM`"),
        ("--check-resume --save-command=true --checkpoints=a* -- hpcai torch -m this", "leave it"),
        ("-- hpcai torch --check-resume -m this", "expected it before --"),
        ("--check-at=3 -- hpcai torch -m this", "add --check-resume"),
    ],
)
def test_a_resume_check_that_cannot_run_is_refused(capsys, words, message):
    code, _, err = run(capsys, "--dry-run", *words.split())
    assert code == 2
    assert message in err
