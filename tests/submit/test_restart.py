"""hpcai submit --checkpoints: the search, the decisions, and the script under Slurm's stand-ins."""

import errno
import json
import os
import shlex
import shutil
import signal
import sys
import time
from pathlib import Path
from unittest import mock

import pytest

from hpcai.common.job_record import PatternRecord
from hpcai.submit import search, supervise
from hpcai.submit.request import LaunchReport
from hpcai.submit.writing import being_written
from tests.support.submit.batch_script import script_run
from tests.support.submit.submit import run

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.fixture(autouse=True)
def in_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def save(name, at=100):
    """Write a file with this time; or a link, if `at` is its target."""
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    if isinstance(at, str):
        os.symlink(at, name)
    else:
        Path(name).write_text(f"{name} {at}")
        os.utime(name, (at, at))


SEARCHES = {
    "times": ("*", {"b": 1, "a": 2}, "b a"),
    "equal times": ("*", {"s10": 1, "s9": 1}, "s9 s10"),
    "directories": ("*", {"a/deep/x": 3, "a/y": 1, "b/x": 2}, "b a"),
    "links": ("*", {"s1": 1, "s2": 2, "last": "s2", "dangling": "s0"}, "s1 s2"),
    "only a link": ("last", {"s1": 1, "last": "s1"}, "last"),
    "dated": ("**/c", {"2/3/c": 1, "3/1/c": 2, "0": "3"}, "2/3/c 3/1/c"),
    "logs": ("*", {"c": 1, "slurm-7.log": 2, "logs/.pbs-7.pattern": 2}, "c"),
    "numbers before times": ("s*", {"s500": 3, "s9000": 1, "s1000": 2}, "s500 s1000 s9000"),
    "an evaluation": ("*", {"a/weights": 1, "b/weights": 2, "a/e": 3}, "a b"),
    "two series": ("*", {"s10": 4, "s20": 1, "t5": 2}, "s10 t5 s20"),
    "losses": ("*", {"loss-0.9": 1, "loss-0.2": 2}, "loss-0.9 loss-0.2"),
    "simulated times": ("*", {"0.5": 1, "1": 2, "1.5": 3}, "0.5 1 1.5"),
    "a loop of links": (
        "out/**/c",
        {"out/a/c": 1, "out/a/up": "../..", "out/a/b": ".", "c": 2},
        "out/a/c",
    ),
    "a link to scratch": ("out/**/c", {"far/c": 1, "out/a": "../far"}, "out/a/c"),
    "kept copies": ("**/c", {"c": 1, "logs/hpcai-kept-1/c": 2}, "c"),
    "brackets": ("a[1]", {"a[1]": 1}, "a[1]"),
}


@pytest.mark.parametrize("case", SEARCHES)
def test_checkpoints_are_ordered(case):
    glob, files, expected = SEARCHES[case]
    for name, at in files.items():
        save(name, at)
    assert [
        os.path.relpath(one.path) for one in search.find(glob, PatternRecord()).found
    ] == expected.split()


HISTORIES = {
    "in place": "start a@1 time-limit start=a a@2 time-limit start=a time-limit=ends",
    "a slow clock": "a@9 start=a b@1 time-limit start=b preemption start=b",
    "never saves": "start time-limit=ends",
    "preempted twice": "start preemption start preemption start preemption start time-limit=ends",
    "preempted now and then": "start preemption start a@1 preemption start=a preemption",
    "requeued by the scheduler": "start a@1 start=a start=a start=a",
    "old checkpoints": "a@1 start=a time-limit=ends",
    "a passing error": "10@1 20@2 start=20 failure=20 30@3 time-limit start=30",
    "cut": "10@1 20@2 start=20 failure=20 failure=10 preemption start=10 time-limit=ends",
    "cut and rewritten": "10@1 20@2 start=20 failure=20 failure=10 20@3 time-limit start=20",
    "always cut": "10@1 start=10 20@2 start=20 failure=20 failure=10 30@3 start=30 failure=30 "
    "failure=10 40@4 time-limit=ends",
    "all fail": "10@1 20@2 30@3 40@4 start=40 failure=40 failure=30 failure=30 failure=20 "
    "failure=20 failure",
    "the only one fails": "a@1 start=a failure=a failure",
    "last and best": "best@3 last@90 start=last failure=last failure",
    "another lies between": "10@1 last@2 20@3 start=20 failure=20 failure=last",
    "two take turns": "start 2@1 1@2 time-limit start=1 failure=1 failure=2 submit start=1 2@3 "
    "time-limit start=2",
    "touched in the queue": "start best@1 last@2 preemption ~best start=last",
    "touched before a kill": "10@1 20@2 start=20 ~10 start=20",
    "touched while it runs": "start 10@1 20@2 ~10 preemption start=20",
    "copied in the queue": "start 10@1 20@2 preemption +10 start=20",
    "copied after a kill": "start 10@1 20@2 +10 start=20",
    "a new job knows the order": "start 2@1 1@2 error ~2 submit start=1",
    "also of a finished one": "start 2@1 1@2 success submit start=1",
    "a finished one is purged": "a@1 start=a success -a start",
    "a milestone is brought back": "start 900@2 preemption 100@3 start=900",
    "the same after a kill": "900@2 start=900 100@3 start=900",
    "best is rewritten in the queue": "start best@1 last@2 preemption best@3 start=last",
    "a run by hand gets further": "start last@2 preemption best@3 last@4 start=last",
    "a fingerprint misses the change": "start last@1 best@2 preemption start=best ~last "
    "time-limit start=last",
    "a ring of twelve": "start "
    + " ".join(f"{step % 12}@{step}" for step in range(23, 35))
    + " time-limit start=10",
    "fails after saving": "a@1 b@2 start=b c@3 failure",
    "fails at first": "start failure",
    "purged": "a@1 start=a -a start=ends",
    "the newest is deleted": "a@1 b@2 start=b -b time-limit=ends",
}
"""FILE@TIME saves, -FILE deletes, ~FILE touches, +FILE copies, and "submit" begins a new job.

EVENT=FILE must resume from that file.
"""


REPORTS = {
    "start": {"event": "begin"},
    "success": {"code": "0"},
    "failure": {"code": "1"},
    "error": {"code": "1", "seconds_run": "9999"},
    "preemption": {"code": "143", "signals": "USR1,", "seconds_left": "9999"},
    "time-limit": {"code": "143", "signals": "USR1,", "seconds_left": "100"},
}


def decide(event, job="job"):
    """Return the checkpoint of the next launch, or "ends" for exit code 2; and the log."""
    facts = {"event": "end", "kind": "checkpoints", "scheduler": "slurm", "job": "7"}
    facts |= {"job_file": f"../logs/{job}", "checkpoints": "*"}
    report = LaunchReport(restarts="1", max_restarts="9", **facts | REPORTS[event])
    lines = supervise.statements(report, ["{checkpoint}"])
    values = {name: value for _, name, value in lines}
    outcome = "ends" if values.get("code") == "2" else Path(values.get("words", "")).name
    return outcome, str([line.value for line in lines if line.verb == "say"])


@pytest.fixture
def beside_logs(monkeypatch, tmp_path):
    for name in ("logs", "out"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "out")


def kept():
    return sorted(path.read_text() for path in Path("../logs").glob("hpcai-kept-*/*"))


@pytest.mark.smoke
@pytest.mark.parametrize("case", HISTORIES)
def test_decisions(beside_logs, case):
    if case == "touched while it runs" and not search._created_ns("."):
        pytest.skip("needs a file system with creation times")
    job = "job"
    for word in HISTORIES[case].split():
        if "@" in word:
            name, at = word.split("@")
            save(name, int(at))
        elif word.startswith("-"):
            os.remove(word[1:])
        elif word.startswith("~"):
            Path(word[1:]).touch()
        elif word.startswith("+"):
            shutil.copy(word[1:], "saved")
        elif word == "submit":
            job = "next"
        else:
            event, _, expected = word.partition("=")
            outcome, log = decide(event, job)
            assert outcome == expected, (word, log)


def test_a_checkpoint_is_copied_before_the_job_goes_back_or_else_it_does_not(beside_logs):
    save("10", 1)
    save("20", 2)
    decide("start")
    decide("failure")
    assert not kept()
    with mock.patch.object(shutil, "copy2", side_effect=OSError(errno.ENOSPC, "full")):
        assert decide("failure")[0] == "ends"
    assert decide("failure")[0] == "10"
    assert kept() == ["20 2"]


DOUBTS = {
    "none": ({"s10": 1, "s20": 2}, "", []),
    "copied": ({"s10": 2, "s20": 1}, "s10' has a later time", []),
    "two take turns": ({"r.1": 2, "r.2": 1}, "r.1' has a later time", ["r.1 2"]),
    "best is later": ({"best.pt": 2, "last.pt": 1}, "only its time says", ["last.pt 1"]),
    "a backup is later": ({"s_prev.cpt": 2, "s.cpt": 1}, "only its time says", ["s.cpt 1"]),
    "fractions": ({"0.5": 2, "1.5": 1}, "only its time says", ["1.5 1"]),
}


@pytest.mark.parametrize("case", DOUBTS)
def test_a_doubtful_order_is_told_before_the_queue_and_costs_no_file(beside_logs, capsys, case):
    files, words, copies = DOUBTS[case]
    for name, at in files.items():
        save(name, at)
    options = ["--dry-run", "--log-dir=../logs", "--checkpoints=*", "--restart-args={checkpoint}"]
    code, _, err = run(capsys, *options, "--", "true")
    assert (code, bool(err)) == (0, bool(words))
    assert words in err
    decide("start")
    assert kept() == copies


def test_a_damaged_record_of_the_pattern_is_refused_before_the_queue(beside_logs, capsys):
    decide("start")
    options = ["--dry-run", "--log-dir=../logs", "--checkpoints=*", "--restart-args={checkpoint}"]
    (record,) = Path("../logs").glob(".checkpoints-*")
    record.write_text("{")
    code, _, err = run(capsys, *options, "--", "true", "a")
    assert (code, record.name in err) == (2, True)


def test_a_job_with_a_pattern_record_of_its_own_keeps_its_order_and_its_rejections(beside_logs):
    for name, at in (("a", 9), ("b", 1), ("c", 2)):
        save(name, at)
    a, b, c = (one.version for one in sorted(search.matches("*")))
    fields = {"checkpoint": "b", "seen": [a, b, c], "starts": [b], "rejected": [c], "saved": 0}
    Path("../logs/job.pattern").write_text(json.dumps(fields))
    assert decide("start")[0] == "b"


def test_a_directory_that_cannot_be_listed_is_not_taken_for_empty(beside_logs, monkeypatch):
    save("10")
    monkeypatch.setattr(os, "scandir", mock.Mock(side_effect=OSError(errno.ESTALE, "stale")))
    assert decide("start")[0] == "ends"


def test_a_failed_search_does_not_refuse_the_job(beside_logs, capsys, monkeypatch):
    monkeypatch.setattr(search, "expand", mock.Mock(side_effect=OSError(errno.ESTALE, "stale")))
    code, _, err = run(capsys, "--dry-run", "--checkpoints=*", "--", "true")
    assert (code, "stale" in err) == (0, True)


def test_without_creation_times_a_touch_counts_but_costs_no_file(beside_logs, monkeypatch):
    monkeypatch.setattr(search, "_created_ns", lambda _: 0)
    decide("start")
    save("10", 3)
    save("20", 2)
    assert "has a higher number" in decide("preemption")[1]
    assert (decide("start")[0], kept()) == ("10", ["20 2"])


def test_a_checkpoint_that_grows_or_is_open_is_being_written(monkeypatch):
    save("c/weights")
    monkeypatch.setattr(time, "sleep", lambda _: None)
    assert not being_written("?", ["/dev/null", str(Path("c/slurm-7.log").absolute())])
    assert being_written("?", [str(Path("c/weights").resolve())])
    monkeypatch.setattr(time, "sleep", lambda _: save("c/weights", 101))
    assert being_written("?", [])


@pytest.fixture
def allocation(capsys, monkeypatch, tmp_path):
    """Run the script of a program in bash. Returns: the exit code, the log, and the requeues."""

    def start(program, *options, arguments=(), **more):
        shutil.rmtree("bin", ignore_errors=True)
        Path("work").write_text(program)
        with monkeypatch.context() as patch:
            patch.setattr("sys.executable", "python")
            common = ["--dry-run", "--log-dir=.", "--checkpoints=*.chk", "--signal-seconds=8"]
            text = run(capsys, *common, *options, "--", "bash", "work", *arguments)[1]
        return script_run(monkeypatch, tmp_path, 'exec "${@:4}"', text=text, **more)

    return start


@pytest.mark.promise
@pytest.mark.parametrize(
    "options, newest", [([], "2.chk"), (["--checkpoint-order=time"], "1.chk")], ids=["auto", "time"]
)
def test_the_checkpoint_order_decides_from_which_the_program_restarts(allocation, options, newest):
    save("2.chk", at=100)
    save("1.chk", at=200)
    code, log, _ = allocation('echo "$1" > resumed', "--restart-args={checkpoint}", *options)
    assert code == 0, log
    assert Path(Path("resumed").read_text().strip()).name == newest


WORKS = "touch bin/ready; while :; do sleep 0.1; done"
PYTHON = (
    f"{shlex.quote(sys.executable)} -c 'import time\n"
    'try: open("bin/ready", "w"); time.sleep(100)\nfinally: open("1.chk", "w")\'; exit'
)
STOPS = {
    "no signal": (f"touch 1.chk; trap 'rm 1.chk' USR1; {WORKS}", "", 0, True),
    "ignores TERM": (f"touch 1.chk; trap '' TERM; {WORKS}", "", 0, True),
    "0 after TERM": (f"touch 1.chk; trap 'exit 0' TERM; {WORKS}", "", 0, True),
    "saves with 0": (f"trap 'touch 1.chk; exit 0' USR2; {WORKS}", "sigusr2", 0, True),
    "saves with 1": (f"trap 'touch 1.chk; exit 1' TERM; {WORKS}", "TERM", 0, True),
    "saves and runs on": (f"trap 'touch 1.chk' HUP; {WORKS}", "HUP", 0, True),
    "behind a shell": (PYTHON, "INT", 0, True),
    "behind a trap on EXIT": (
        f"trap : EXIT; (trap 'touch 1.chk; exit' USR2; {WORKS}); exit",
        "USR2",
        0,
        True,
    ),
    "never saves": (WORKS, "", 2, False),
    "finishes": ("touch 1.chk bin/ready; until [ -e bin/struck ]; do :; done", "", 0, True),
}


@pytest.mark.parametrize("case", STOPS)
def test_a_time_limit(allocation, case):
    program, name, code, is_requeued = STOPS[case]
    end_time = str(int(time.time()) + 60)
    options = [f"--save-signal={name}"] if name else []
    outcome = allocation(program, *options, strike=signal.SIGUSR1, end_time=end_time)
    assert (outcome[0], bool(outcome[2])) == (code, is_requeued), outcome[1]


WRITES_SLOWLY = """
write() { exec 3>1.chk; until grep -q waiting log; do sleep 0.1; done; echo whole >&3; exec 3>&-; }
"""


@pytest.mark.promise
@pytest.mark.parametrize("start", ["write &", "trap 'write &' USR2;"])
def test_the_kill_waits_for_a_checkpoint_that_is_open(allocation, start):
    """The file does not change meanwhile, as when a program gathers its state."""
    options_of_slurm = {"strike": signal.SIGUSR1, "end_time": str(int(time.time()) + 300)}
    options = ["--save-signal=USR2"] if "USR2" in start else []
    Path("site.sh").write_text("exec >log")
    program = f"{WRITES_SLOWLY}{start} {WORKS}"
    outcome = allocation(program, "--site=site.sh", *options, **options_of_slurm)
    assert (outcome[2], Path("1.chk").read_text()) == ("requeue 41\n", "whole\n")


@pytest.mark.promise
def test_a_program_that_needs_a_minute_to_save_gets_it(allocation):
    """It has no file open meanwhile, so only --signal-seconds protects it."""
    program = f"trap 'read -t 60 <> <(:); touch 1.chk; exit' USR2; {WORKS}"
    options = ["--save-signal=USR2", "--signal-seconds=120"]
    assert allocation(program, *options, strike=signal.SIGUSR1)[::2] == (0, "requeue 41\n")
    assert Path("1.chk").exists()


@pytest.mark.promise
def test_a_task_stops_on_a_file_and_its_value_stays_text(allocation):
    program = 'touch bin/ready; until [[ -e STOP-$1 ]]; do sleep 0.1; done; touch "$1.chk"'
    value = "a $(touch canary)"
    options = [
        f"--sweep=case={value},b",
        "--checkpoints={case}*.chk",
        "--save-command=touch STOP-{case}",
        "--fill-command",
    ]
    more = {"strike": signal.SIGUSR1, "SLURM_ARRAY_TASK_ID": "0", "arguments": ["{case}"]}
    assert allocation(program, *options, **more)[::2] == (0, "requeue 41\n")
    assert (Path(f"{value}.chk").exists(), Path("canary").exists()) == (True, False)


@pytest.mark.promise
@pytest.mark.parametrize("code", [0, 143])
def test_a_preemption_that_only_slurm_tells_of_is_no_end_and_no_failure(allocation, code):
    save("1.chk")
    save("2.chk")
    account = (
        "   StartTime=2027-01-04T10:00:00\n   PreemptEligibleTime=1 PreemptTime=2027-01-04T11:00:00"
    )
    outcome = allocation(f"exit {code}", "--restart-args={checkpoint}", job_account=account)
    assert (outcome[2], outcome[1].count("restarting from")) == ("requeue 41\n", 1)


@pytest.mark.promise
@pytest.mark.parametrize("failures, is_requeued", [(12, False), (999, True)])
def test_0_is_complete_only_if_the_controller_answers(allocation, failures, is_requeued):
    code, log, requeued = allocation("touch 1.chk", fails=failures)
    assert (code, bool(requeued)) == (0, is_requeued), log


def test_a_search_ends_in_time_and_the_job_is_requeued(beside_logs, monkeypatch):
    monkeypatch.setattr(supervise, "SEARCH_S", (0.01, 0.01))
    monkeypatch.setattr(os, "scandir", lambda _: signal.pause())
    outcome, log = decide("time-limit")
    assert (outcome, "could not be listed" in log) == ("", True)


@pytest.mark.promise
def test_a_passing_error_costs_no_epoch(allocation):
    save("best.chk", 3)
    save("last.chk", 90)
    program = "[[ -e was-busy ]] || { touch was-busy; exit 1; }; cat $1 > resumed"
    assert allocation(program, "--restart-args={checkpoint}")[0] == 0
    assert Path("resumed").read_text() == "last.chk 90"


def test_a_job_does_not_fall_back_to_a_directory_named_best(allocation):
    save("best/model.chk", 3)
    save("last/model.chk", 90)
    options = "--checkpoints=*/model.chk", "--restart-args={checkpoint}"
    assert allocation("echo $1 >> tried; exit 1", *options)[0]
    assert {Path(path).parent.name for path in Path("tried").read_text().split()} == {"last"}


def test_a_task_falls_back_and_its_names_stay_text(allocation, tmp_path):
    names = [f"""[b]/-it's "$x" `touch canary`\n{{task}} {step}""" for step in (1, 2)]
    for name in (*names, "b/other"):
        save(name)
    options = ["--sweep=lr=a,[b]", "--checkpoints={lr}/*", "--restart-args=x={checkpoint} '$y *'"]
    program = 'printf "%s|" "$@" "$HPCAI_CHECKPOINT_PATTERN" > words; [[ $2 == *1 ]]'
    assert allocation(program, *options, SLURM_ARRAY_TASK_ID="1")[::2] == (0, "")
    assert Path("words").read_text() == f"--lr=[b]|x={tmp_path / names[0]}|$y *|[[]b]/*|"
    assert [os.path.getmtime(name) for name in names] == [100, 100]
    assert not [*tmp_path.glob("canary"), *tmp_path.glob(".slurm*")]


@pytest.mark.parametrize(
    "words, more, code, launches",
    [
        ("{checkpoint}", {}, 3, 4),
        ("--resume", {}, 3, 2),
        ("{checkpoint}", {"state": "COMPLETING"}, 85, 1),
        ("{checkpoint}", {"ping": "exit 1"}, 0, 1),
    ],
    ids=["fails", "no placeholder", "preempted", "lost node"],
)
def test_a_restart_that_dies(allocation, words, more, code, launches):
    save("1.chk")
    save("2.chk")
    outcome = allocation("exit 3", f"--restart-args={words}", **more)
    assert (outcome[0], outcome[1].count("restarting from")) == (code, launches), outcome[1]


@pytest.mark.parametrize(
    "line, message",
    [
        ("--save-signal=USR2 -- true", "expected a pattern"),
        ("--checkpoint-order=time -- true", "expected a pattern"),
        ("--fill-command -- true", "expected a sweep"),
        ("--fill-command --sweep=lr=1,2 -- --epochs=1", "expected a program"),
        ("--checkpoints= -- true", "expected a pattern"),
        ("--checkpoints=a -- --epochs=1", "expected a program"),
        ("--done-when=a -- --epochs=1", "expected a program"),
        ("--done-when=. -- true", "expected one file"),
        ("--done-when=*.done -- true", "expected one file"),
        ("--done-when= -- true", "expected a value"),
        ("--done-when=a --sweep=a=1,2 -- true", "differs between the tasks"),
        ("--checkpoints=a --save-signal=KILL -- true", "USR2"),
        ("--checkpoints=a --restart-args=it's -- true", "close its quotes"),
        ("--checkpoints=a -- true {checkpoint}", "in --restart-args"),
        ("--checkpoints={a} --sweep=a=1,2 --sweep=b=1,2 -- true", "differs between the tasks"),
    ],
)
def test_mistakes_are_refused(capsys, line, message):
    code, _, err = run(capsys, "--dry-run", *line.split())
    assert code == 2
    assert message in err
