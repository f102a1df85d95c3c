"""The values of a sweep stay text, and secrets stay out of a job's script and log."""

import subprocess
from pathlib import Path

import pytest

from hpcai.errors import UsageError
from hpcai.submit import placeholders, script
from hpcai.submit.__main__ import _writing_script
from hpcai.submit.request import BatchJob
from tests.support.submit.batch_script import script_run
from tests.support.submit.submit import run

pytestmark = pytest.mark.usefixtures("clean_environment")

HOSTILE = "a[$(touch ran)] `touch ran`; touch ran ' \" \\ * {task}"


@pytest.fixture(autouse=True)
def in_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def task_of(value, name="case", **settings):
    return placeholders.of_task(BatchJob(tasks=[[f"--{name}={value}"]], **settings), 0)


def command_of(place, line, value):
    if place == "save command":
        return ["bash", "-c", task_of(value, save_command=line).save_command]
    return task_of(value, arguments=[*place.split(), line], fills_command=True).arguments


@pytest.mark.parametrize("place", ["save command", "bash -c", "env A=1 /bin/sh -e -c"])
@pytest.mark.parametrize(
    "line",
    [
        "touch {case}/STOP",
        'touch "{case}/STOP"',
        'touch "$(dirname "{case}/in")/STOP"',
        "touch \"$(dirname {case}/in)\"/'STOP'",
        "echo \"it's time\" > {case}/'STOP'",
        "bash stop.sh {case}",
        "export value={case}; bash -c 'touch \"$value/STOP\"'",
    ],
)
def test_a_value_stays_text_in_a_line_of_bash(place, line):
    Path(HOSTILE).mkdir()
    Path("stop.sh").write_text('touch "$1/STOP"')
    subprocess.run(command_of(place, line, HOSTILE), check=True)
    assert (Path(HOSTILE, "STOP").exists(), Path("ran").exists()) == (True, False)


@pytest.mark.parametrize("place", ["save command", "bash -c"])
@pytest.mark.parametrize(
    "line",
    [
        "echo '{case}'",
        "echo \"it's\" > /dev/null; echo '{case}'",
        "echo $(( {case} ))",
        "n=$[{case}]; echo $n",
        "[[ {case} -eq 7 ]] && echo 7",
        "a=(0 1 2 3 4 5 6 7); echo ${a[{case}]}",
        'bash -c "echo {case}"',
        "eval echo {case}",
        "echo echo {case} | sh",
    ],
)
def test_only_a_plain_value_may_stand_where_a_variable_is_no_text(place, line):
    assert subprocess.check_output(command_of(place, line, "7")) == b"7\n"
    with pytest.raises(UsageError, match="export value={case};"):
        command_of(place, line, HOSTILE)


def test_a_value_is_no_code_of_python_and_an_argument_stays_whole():
    with pytest.raises(UsageError, match="would become code"):
        command_of("python3 -u -c", "print('{case}')", HOSTILE)
    assert command_of("bash run.sh -c", "{case}", HOSTILE)[-1] == HOSTILE


@pytest.mark.parametrize(
    "name, word", [("step-size", "{step_size}"), ("checkpoint", "{checkpoint}"), ("lr", "{task}")]
)
def test_a_placeholder_in_the_command_is_filled_or_refused(name, word):
    with pytest.raises(UsageError, match="add --fill-command"):
        task_of("0", name, arguments=["train", word])
    assert task_of("0", name, arguments=["train", word], fills_command=True).arguments[1] == "0"


def test_the_tasks_of_the_trainer_do_not_share_a_directory(capsys):
    code, _, err = run(capsys, "--dry-run", "--sweep=lr=1,2", "--", "hpcai", "train", "--steps=1")
    assert (code, "a directory for each task" in err) == (2, True)


def test_a_script_is_private_and_replaces_none_of_the_user():
    with _writing_script(Path("new.sbatch"), script.train(BatchJob())) as path:
        assert path.stat().st_mode & 0o077 == 0
    with _writing_script(path, "my own"):
        pass
    with pytest.raises(UsageError, match="hpcai has not written it"), _writing_script(path, ""):
        pass
    assert path.read_text() == "my own"


URL = "https://ada:dummy-secret@127.0.0.1/a.parquet"


@pytest.mark.parametrize("scheduler", ["slurm", "pbs"])
@pytest.mark.parametrize(
    "words",
    [
        ["--", "--data", URL],
        ["--", "true", f"--input={URL}"],
        ["--", "hpcai", "torch", URL],
        [f"--sweep=input=a,{URL}", "--", "true"],
        ["--checkpoints=*.pt", f"--save-command=curl {URL}", "--", "true"],
        ["--checkpoints=*.pt", f"--restart-args=--from {URL}", "--", "true"],
    ],
)
def test_no_script_has_the_password_of_a_url(capsys, scheduler, words):
    code, out, err = run(capsys, "--dry-run", f"--scheduler={scheduler}", *words)
    assert (code, out, "~/.netrc" in err, "dummy-secret" in err) == (2, "", True, False)


def test_the_log_hides_the_values_of_secret_options(capsys, monkeypatch, tmp_path):
    monkeypatch.setattr("sys.executable", "python")
    words = ["--ssl-keyfile-password", "dummy secret", "--hf_token=dummy", "--end-token", "7"]
    text = run(capsys, "--dry-run", "--", "true", *words)[1]
    log = script_run(monkeypatch, tmp_path, 'echo "$@" > words', text=text)[1]
    assert "true --ssl-keyfile-password *** --hf_token=*** --end-token 7 " in log
    assert " ".join(words) in Path("words").read_text()


def test_a_script_that_is_submitted_by_hand_does_not_log_a_password(capsys, monkeypatch, tmp_path):
    monkeypatch.setattr("sys.executable", "python")
    text = run(capsys, "--dry-run", "--", "true", "PLACE")[1].replace("PLACE", URL)
    code, log, _ = script_run(monkeypatch, tmp_path, "touch ran", text=text)
    assert (code, "dummy-secret" in log, Path("ran").exists()) == (2, False, False)
