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


@pytest.mark.parametrize(
    "line",
    [
        "touch {case}/STOP",
        'touch "{case}/STOP" 2>&1',
        'touch "$(dirname "{case}/in")/STOP"',
        "touch \"$(dirname {case}/in)\"/'STOP'",
        "echo \"it's time\" > {case}/'STOP'",
        "cd {case} && touch STOP",
        "bash save.sh {case}",
        'timeout 10 truncate --size=0 "{case}/STOP" > /dev/null',
        "printf stop > {case}/STOP",
        'input={case}/in; folder=$(dirname "$input"); touch "${folder}/STOP"',
    ],
)
@pytest.mark.promise
def test_a_value_stays_text_in_a_line_of_bash(line):
    Path(HOSTILE).mkdir()
    Path("save.sh").write_text('touch "$1/STOP"')
    subprocess.run(command_of("save command", line, HOSTILE), check=True)
    assert (Path(HOSTILE, "STOP").exists(), Path("ran").exists()) == (True, False)


@pytest.mark.parametrize(
    "line",
    [
        "echo '{case}'",
        "echo \"it's\" > /dev/null; echo '{case}'",
        "echo $(( n={case} ))",
        "n=$[{case}]; echo $n",
        "[[ {case} -eq 7 ]] && echo 7",
        "a=012345677; echo ${a:{case}:1}",
        'bash -c "echo {case}"',
        '$BASH -c "echo {case}"',
        'flock lock -c "echo {case}"',
        "a=$(echo 1) eval echo {case}",
        "command eval echo {case}",
        'echo "$(eval echo {case})"',
        "echo echo {case} | bash 2>&1",
        "echo echo {case} > made.sh; bash made.sh",
        'export value={case}; sh -c "echo $value"',
    ],
)
def test_only_a_plain_value_may_stand_in_any_line(line):
    assert subprocess.check_output(command_of("save command", line, "7")) == b"7\n"
    with pytest.raises(UsageError, match="bash save.sh {case}"):
        command_of("save command", line, HOSTILE)


@pytest.mark.parametrize(
    "place, word",
    [
        ("python3 -u -c", "print('{case}')"),
        ("bash -o errexit -c", "echo {case}"),
        ("/bin/bash -O extglob -ec", "./{case}"),
        ("sh -c", "./{case}"),
        ("flock lock -c", "touch {case}"),
    ],
)
def test_only_a_plain_value_may_stand_in_a_script(place, word):
    assert command_of(place, word, "7")[-1] == word.replace("{case}", "7")
    with pytest.raises(UsageError, match="could become code"):
        command_of(place, word, HOSTILE)


def test_an_argument_stays_whole():
    assert command_of("bash run.sh -c", "in/{case}", HOSTILE)[-1] == f"in/{HOSTILE}"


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
    words = ["--ssl-keyfile-password", "dummy secret", "--hf_token=dummy", "--tokens", "7"]
    words += ["--aws-secret-access-key", "dummy", "--github-token=dummy", "db.PASSWORD=dummy"]
    text = run(capsys, "--dry-run", "--", "true", *words)[1]
    log = script_run(monkeypatch, tmp_path, 'echo "$@" > words', text=text)[1]
    assert "true --ssl-keyfile-password *** --hf_token=*** --tokens 7 " in log
    assert "-access-key *** --github-token=*** db.PASSWORD=*** " in log
    assert " ".join(words) in Path("words").read_text()


def test_a_script_that_is_submitted_by_hand_does_not_log_a_password(capsys, monkeypatch, tmp_path):
    monkeypatch.setattr("sys.executable", "python")
    text = run(capsys, "--dry-run", "--", "true", "PLACE")[1].replace("PLACE", URL)
    code, log, _ = script_run(monkeypatch, tmp_path, "touch ran", text=text)
    assert (code, "dummy-secret" in log, Path("ran").exists()) == (2, False, False)
