"""The order in which `make rest` runs its rows, what it records, and the check of that record."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import command, record, release_check, rest, stale
from tests.support.record import Row

PASSES = "def test_it(): ...\n"
A, B, C = FILES = [f"tests/{package}/test_it.py" for package in "abc"]

MAKEFILE = """
good:
\ttrue

notes:
\t$(OTHER_PYTHON) -m tests.support.record

bad:
\tfalse

endless:
\tsh -c 'echo $$$$ > build/pid; exec sleep 600'

interrupts:
\tsh -c 'echo $$$$ > build/pid; kill -INT $(QUEUE); exec sleep 600'
"""


class Project:
    """A repository with three test files and five parts."""

    def __init__(self, root):
        self.root = root
        self.git("init -q")
        parts = "PARTS := good notes bad \\\n endless interrupts\n"
        self.edit({"Makefile": f"include {record.PARTS_FILE}"})
        self.edit({record.PARTS_FILE: parts + MAKEFILE})
        self.edit({record.RECORD: "head\n", ".gitignore": "build\n__pycache__\n"})
        self.edit({f"hpcai/{package}/__init__.py": "" for package in "abc"})
        self.first = self.commit(dict.fromkeys(FILES, PASSES))

    def git(self, words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        return subprocess.check_output(["git", "-C", self.root, *identity, *words.split()])

    def edit(self, texts):
        for name, text in texts.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def commit(self, texts):
        self.edit(texts)
        self.git("add -A")
        self.git("commit -q --no-gpg-sign -m change")
        return self.git("rev-parse --short=8 HEAD").decode().strip()

    def note(self, *rows):
        for row in rows:
            record.write(row, self.root)

    def rows(self):
        return {row.name: row for row in record.read(self.root)}

    def order(self):
        names = [row.name for row in rest.in_order(record.read(self.root), self.root)]
        return [name for name in names if name in (*FILES, "good")]

    def run(self, *names, seconds=300):
        return rest.run([self.rows()[name] for name in names], seconds, 2, self.root)

    def sleeper_lives(self):
        return bool(command.command_line(int((self.root / "build/pid").read_text())))


@pytest.fixture
def project(tmp_path, monkeypatch):
    for name in ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"):  # which git sets for its hooks
        monkeypatch.delenv(name, raising=False)
    return Project(tmp_path)


def test_what_has_changed_comes_first_and_then_what_passed_longest_ago(project):
    second = project.commit({"notes": "1"})
    project.note(Row(A, second), Row(B, project.first), Row(C, second))
    project.commit({"notes": "2"})
    assert project.order() == ["good", B, A, C]
    project.edit({"hpcai/c/new.py": ""})
    assert project.order() == [C, "good", B, A]
    project.commit({})
    project.note(Row(A, project.commit({"notes": "3"})))
    project.commit({"hpcai/a/new.py": ""})
    assert project.order() == [A, C, "good", B]


def test_a_change_also_brings_forward_what_has_never_passed(project):
    project.note(Row(A, project.first))
    project.commit({"hpcai/c/new.py": ""})
    assert project.order() == [C, B, "good", A]


def test_on_the_same_files_a_passed_row_is_left_out_and_a_failed_one_comes_last(project):
    project.note(Row(A, failed=project.first), Row(B, project.first), Row(C, "0123abcd"))
    project.commit({"docs/limits.md": "a table of the record"})
    assert project.order() == [C, "good", A]


def test_the_queue_goes_on_after_a_failure_which_keeps_the_last_green_commit(project, capsys):
    project.note(Row("bad", "0123abcd", 7), Row("good", failed="0123abcd"))
    assert project.run("bad", "good") == 1
    bad, good = project.rows()["bad"], project.rows()["good"]
    assert bad == Row("bad", "0123abcd", 7, failed=project.first)
    assert (good.commit, good.failed) == (project.first, "")
    assert capsys.readouterr().out.endswith(
        "1 passed, 0 skipped, 1 failed, 0 left for later\nFAILED bad\n"
    )


def test_a_run_on_files_that_are_not_committed_is_not_recorded(project, capsys):
    project.edit({A: ""})
    assert project.run("good") == 0
    assert project.rows()["good"] == Row("good")
    assert f"not recorded: {A} differs" in capsys.readouterr().out


def test_no_option_of_the_caller_lets_a_row_pass(project, monkeypatch):
    monkeypatch.setenv("MAKEFLAGS", "--ignore-errors")
    assert project.run("bad") == 1


def test_a_row_that_is_longer_than_the_budget_leaves_its_turn_to_others(project):
    project.note(Row("endless", seconds=600))
    assert project.run("endless", "good") == 0
    assert project.rows()["good"].commit
    assert not (project.root / "build/pid").exists()


@pytest.mark.slow
def test_the_budget_ends_a_row_and_the_record_learns_that_it_is_long(project):
    assert project.run("endless", "good", seconds=3) == 0
    endless = project.rows()["endless"]
    assert (endless.commit, endless.failed) == ("", "")
    assert endless.seconds >= 3
    assert not project.sleeper_lives()


@pytest.mark.slow
def test_an_interruption_keeps_the_results_and_leaves_no_process(project, monkeypatch):
    monkeypatch.setenv("QUEUE", str(os.getpid()))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    assert project.run("good", "interrupts", "bad") == 130
    assert not project.sleeper_lives()
    assert [row.name for row in project.rows().values() if row.commit or row.failed] == ["good"]


ON_RANKS = """
import pytest
from mpi4py import MPI

@pytest.mark.MARKER
def test_on_ranks():
    assert MPI.COMM_WORLD.size == 4
""".replace("MARKER", "mpi")  # else this file would be launched too


@pytest.mark.slow
@command.needs_mpirun
def test_a_file_runs_alone_and_on_ranks_and_its_tests_are_counted(project, monkeypatch):
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(record.ROOT))
    monkeypatch.setenv("PYTEST_PLUGINS", "tests.conftest")
    skips = "import pytest\npytest.importorskip('no_such_package')"
    commit = project.commit({A: ON_RANKS, B: skips, C: ON_RANKS + "def test_it(): 1 / 0"})
    assert project.run(*FILES) == 1
    a, b, c = map(project.rows().get, FILES)
    assert (a.commit, a.passed, a.skipped) == (commit, 1, 0)
    assert re.match(r"Python [\d.]+, [\w ]*MPI[\w ]* [\d.]+, mpi4py", a.versions)
    assert (b.was_skipped, b.versions) == (True, "")
    assert (c.commit, c.failed) == ("", commit)

    interrupts = f"import os, time\ndef test_b(): os.kill({os.getpid()}, 2); time.sleep(600)"
    commit = project.commit({A: "", B: f"def test_a(): 1 / 0\n{interrupts}"})
    signal.signal(signal.SIGINT, signal.default_int_handler)
    assert (project.run(A), project.run(B)) == (1, 130)
    assert project.rows()[A].failed == project.rows()[B].failed == commit


def test_the_check_names_what_does_not_count(project, capsys):
    project.note(*(Row(name, project.first) for name in project.rows()))
    assert release_check.check(project.root) == 0
    capsys.readouterr()

    later = project.commit({"hpcai/a/new.py": ""})
    project.note(*(Row(name, later) for name in ("notes", "endless")))
    project.note(Row(B, later, failed=later), Row("bad"), Row("interrupts", "0123abcd"))
    assert release_check.check(project.root) == 1
    assert capsys.readouterr().out.splitlines() == [
        f"{A}: stale, since hpcai/a/new.py has changed after {project.first}",
        f"{B}: failed on {later}",
        f"good: stale, since hpcai/a/new.py has changed after {project.first}",
        "bad: has never passed",
        "interrupts: passed on 0123abcd, which this clone's history lacks",
        "3 of 8 rows count, and 2 of these passed after the last change of any package. "
        "Run `make rest`.",
    ]


@pytest.mark.parametrize(
    "path, names",
    [
        (A, [A]),
        ("tests/a/helper.py", [A]),
        ("tests/support/b/helper.py", [B]),
        ("hpcai/c/deep/new.py", [C, "tests/test_pages.py", "good"]),
        ("hpcai/comm/ring.py", ["tests/test_pages.py", "good", "fuzz"]),
        ("tests/comm/calls/test_fuzz.py", ["fuzz"]),
        ("kernels/cpu/node/node.cpp", [*FILES, "tests/test_pages.py", "good", "fuzz"]),
        ("README.md", ["tests/test_pages.py"]),
        ("kernels/README.md", []),
        ("CHANGELOG.md", []),
    ],
)
def test_a_change_makes_the_rows_stale_that_test_it(project, path, names):
    rows = [Row(name, project.first) for name in (*FILES, "tests/test_pages.py", "good", "fuzz")]
    assert [row.name for row in rows if stale.first_change(row, [path], project.root)] == names


def test_a_part_is_stale_after_a_change_of_its_own_rule(project):
    text = (project.root / record.PARTS_FILE).read_text()
    project.edit({record.PARTS_FILE: text.replace("false", "true").replace("good:", "# A\ngood:")})
    changes = stale.changes_since(project.first, project.root)
    assert stale.first_change(Row("bad", project.first), changes, project.root)
    assert not stale.first_change(Row("good", project.first), changes, project.root)


def test_the_subjects_of_the_parts_exist():
    assert stale.SUBJECTS_OF_PARTS.keys() <= {row.name for row in record.read()}
    paths = " ".join(stale.SUBJECTS_OF_PARTS.values()).split()
    assert [path for path in paths if not (record.ROOT / path).exists()] == []


def test_a_part_records_only_the_versions_of_its_own_environment(
    project, tmp_path_factory, monkeypatch
):
    site = tmp_path_factory.mktemp("site")
    (site / "numba-0.1.dist-info").mkdir()
    (site / "numba-0.1.dist-info/METADATA").write_text("Name: numba\nVersion: 0.1\n")
    monkeypatch.setenv("OTHER_PYTHON", f"PYTHONPATH={site}:{record.ROOT} {sys.executable} -P")
    assert project.run("good", "notes") == 0
    assert project.rows()["good"].versions == ""
    assert project.rows()["notes"].versions.endswith(", numba 0.1")


def test_only_versions_with_passed_tests_count_as_tested():
    rows = [
        Row(A, "1", passed=1, versions="Open MPI 5.0.1, torch 2.13.0"),
        Row("versions", "1", passed=1, versions="torch 2.6.0, torch 2.13.0"),
        Row(B, "1", passed=1, versions="torch 2.7.0", failed="2"),
        Row(C, "1", skipped=1, versions="torch 2.8.0"),
    ]
    assert record.tested_with(rows) == {"Open MPI": ["5.0.1"], "torch": ["2.6.0", "2.13.0"]}


def test_a_verdict_is_no_version_and_ends_with_a_failure():
    row = Row("part", "1", passed=1, versions="Some Package 1.0, Some Package: differs from step 5")
    assert record.tested_with([row]) == {"Some Package": ["1.0"]}
    assert record.verdicts(row) == {"Some Package": "differs from step 5"}
    row.failed = "2"
    assert record.verdicts(row) == {}


@pytest.mark.parametrize(
    "lines, words", [("<<<<<<< HEAD", ":2: expected a row"), ("a\t\t0\t0\t0\t\t\n" * 2, "got two")]
)
def test_what_a_merge_has_left_is_named(project, lines, words):
    project.edit({record.RECORD: f"head\n{lines}"})
    with pytest.raises(SystemExit, match=words):
        project.rows()


def test_each_part_is_a_target():
    targets = (record.ROOT / "tests/support/release.mk").read_text()
    for row in record.read():
        if row.is_part:
            assert f"\n{row.name.removeprefix('with-openmpi-')}:" in targets
