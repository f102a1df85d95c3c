"""hpcai submit --checkpoints: the search, the decisions, and the script under Slurm's stand-ins."""

import os
import shlex
import shutil
import signal
import sys
import time
from pathlib import Path

import pytest

from hpcai.submit import pattern, restart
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
        Path(name).write_text("whole")
        os.utime(name, (at, at))


SEARCHES = {
    "times": ("*", {"b": 1, "a": 2}, "b a"),
    "equal times": ("*", {"s10": 1, "s9": 1}, "s9 s10"),
    "directories": ("*", {"a/deep/x": 3, "a/y": 1, "b/x": 2}, "b a"),
    "links": ("*", {"s1": 1, "s2": 2, "last": "s2", "dangling": "s0"}, "s1 s2"),
    "only a link": ("last", {"s1": 1, "last": "s1"}, "last"),
    "dated": ("**/c", {"2/3/c": 1, "3/1/c": 2, "0": "3"}, "2/3/c 3/1/c"),
    "logs": ("*", {"c": 1, "slurm-7.log": 2, "logs/.pbs-7.pattern": 2}, "c"),
    "brackets": ("a[1]", {"a[1]": 1}, "a[1]"),
}


@pytest.mark.parametrize("case", SEARCHES)
def test_checkpoints_are_ordered(case):
    glob, files, expected = SEARCHES[case]
    for name, at in files.items():
        save(name, at)
    assert [os.path.relpath(one.path) for one in pattern.find(glob)] == expected.split()


HISTORIES = {
    "in place": "start a@1 time-limit start=a a@2 time-limit start=a time-limit=ends",
    "a slow clock": "a@9 start=a b@1 time-limit start=b preemption start=b",
    "never saves": "start time-limit=ends",
    "preempted twice": "start preemption start preemption=ends",
    "preempted now and then": "start preemption start a@1 preemption start=a preemption",
    "requeued by the scheduler": "start a@1 start=a start=a start=ends",
    "old checkpoints": "a@1 start=a time-limit=ends",
    "cut": "a@1 b@2 start=b failure=a preemption start=a time-limit=ends",
    "cut and rewritten": "a@1 b@2 start=b failure=a b@3 time-limit start=b",
    "always cut": "a@1 start=a b@2 start=b failure=a c@3 start=c failure=ends",
    "all fail": "a@1 b@2 c@3 d@4 start=d failure=c failure=b failure",
    "the only one fails": "a@1 start=a failure",
    "fails after saving": "a@1 b@2 start=b c@3 failure",
    "fails at first": "start failure",
    "purged": "a@1 start=a -a start=ends",
    "the newest is deleted": "a@1 b@2 start=b -b time-limit=ends",
}
"""FILE@TIME saves, -FILE deletes, and EVENT=FILE must resume from that file."""


@pytest.mark.parametrize("case", HISTORIES)
def test_decisions(case):
    for word in HISTORIES[case].split():
        if "@" in word:
            save(word[0], int(word[2:]))
        elif word.startswith("-"):
            os.remove(word[1:])
        else:
            event, _, expected = word.partition("=")
            lines = restart.statements(event, "record", "?", "{checkpoint}")
            outcome = [line.rstrip("')")[-1] for line in lines if line.startswith("resume=")]
            outcome += ["ends" for line in lines if line.endswith("exit 2")]
            assert outcome == expected.split(), (word, lines)


def test_a_program_that_rewrites_its_checkpoints_gets_a_warning():
    for at in (1, 2):
        restart.statements("start", "record", "?")
        for name in "abc":
            save(name, at)
        assert ("overwritten" in str(restart.statements("time-limit", "record", "?"))) == (at == 2)


def test_the_kill_waits_for_a_checkpoint_that_grows(monkeypatch):
    times = [3, 3, 2, 1]
    monkeypatch.setattr(time, "sleep", lambda _: save("a", times.pop()))
    restart.statements("settle", "", "?")
    assert not times


@pytest.fixture
def allocation(capsys, monkeypatch, tmp_path):
    """Run the script of a program in bash. Returns: the exit code, the log, and the requeues."""

    def start(program, *options, **more):
        shutil.rmtree("bin", ignore_errors=True)
        Path("work").write_text(program)
        with monkeypatch.context() as patch:
            patch.setattr("sys.executable", "python")
            common = ["--dry-run", "--log-dir=.", "--checkpoints=*.chk", "--signal-seconds=8"]
            text = run(capsys, *common, *options, "--", "bash", "work")[1]
        return script_run(monkeypatch, tmp_path, 'exec "${@:4}"', text=text, **more)

    return start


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
    "finishes": ("touch 1.chk bin/ready; until [ -e bin/struck ]; do :; done", "", 0, False),
}


@pytest.mark.parametrize("case", STOPS)
def test_a_time_limit(allocation, case):
    program, name, code, is_requeued = STOPS[case]
    state = f"$([[ $* == *%e ]] && echo {int(time.time()) + 60} || echo RUNNING)"
    options = [f"--save-signal={name}"] if name else []
    outcome = allocation(program, *options, strike=signal.SIGUSR1, state=state)
    assert (outcome[0], bool(outcome[2])) == (code, is_requeued), outcome[1]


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
        ("{checkpoint}", {}, 3, 2),
        ("--resume", {}, 3, 1),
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
        ("--checkpoints= -- true", "expected a pattern"),
        ("--checkpoints=a -- --epochs=1", "expected a program"),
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
