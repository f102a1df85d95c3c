"""Which tests `make check` and `make test-slow` run after a change, and how long checks are run."""

import re
import subprocess
import sys

import pytest

from tests.support import in_turn, touched


@pytest.mark.parametrize(
    "path, expected",
    [
        ("hpcai/optim/clip.py", "tests/optim"),
        ("hpcai/comm/calls/arrays.py", "tests/comm"),
        ("hpcai/checkpoint/format.py", "tests/checkpoint tests/released"),
        ("tests/support/run/resume.py", "tests/run"),
        ("tests/comm/calls/test_fuzz.py", "tests/comm/calls/test_fuzz.py"),
        ("kernels/cpu/codecs/wire.cpp", "tests/ops tests/compress tests/reduce"),
        ("docs/core/own-codec.md", "tests/test_pages.py::test_a_page_runs[docs/core/own-codec.md]"),
        ("docs/limits.md", ""),
    ],
)
def test_a_file_is_covered_by_the_tests_of_its_package(path, expected):
    assert touched.tests_of(path) == expected.split()


def test_each_kernel_lies_in_the_folder_of_a_subject():
    entries = (touched.ROOT / "kernels/cpu").iterdir()
    assert {path.name for path in entries} == touched.USERS_OF_KERNELS.keys()


def with_each_way(tests):
    return [tests, f"{tests} on 4 ranks", f"{tests} under Open MPI"]


@pytest.mark.parametrize(
    "paths, tests, long_checks",
    [
        ("docs/limits.md kernels/README.md tests/test_deleted.py", "", ""),
        ("hpcai/optim/clip.py hpcai/nn/table.py", "tests/nn tests/optim", ""),
        ("hpcai/comm/communicator.py tests/comm/calls/test_fuzz.py", "tests/comm", ""),
        ("tests/comm/calls/test_fuzz.py", "tests/comm/calls/test_fuzz.py", ""),
        ("hpcai/comm/algorithms/ring.py", "tests/comm", "fuzz"),
        ("kernels/cpu/node/node.cpp", "tests/comm", "tsan asan fuzz"),
        ("kernels/cpu/node/README.md", "tests/comm", ""),
        ("hpcai/tools/serve/server.py", "tests/tools/serve", "with-openmpi-serve-torture"),
    ],
)
def test_slow_tests_follow_the_package_and_long_checks_their_subject(paths, tests, long_checks):
    expected = [name for one in tests.split() for name in with_each_way(one)]
    assert list(touched.slow_commands(paths.split(), jobs=2)) == expected + long_checks.split()


def test_each_long_check_is_a_target_and_its_subjects_exist():
    makefile = (touched.ROOT / "tests/support/release.mk").read_text()
    for target, folders in touched.SUBJECTS.items():
        assert f"\n{target.removeprefix('with-openmpi-')}:" in makefile
        assert all((touched.ROOT / folder).is_dir() for folder in folders.split()), target


def test_checks_go_on_after_a_failure_and_each_has_a_verdict_and_a_log(tmp_path, capsys):
    commands = {"tests/a on 4 ranks": "echo broken >&2; exit 3", "last": "echo fine"}
    assert in_turn.run(commands, tmp_path) == 1
    first, last, total = capsys.readouterr().out.splitlines()
    log = tmp_path / "tests-a-on-4-ranks.log"
    assert first.endswith(f"FAILED, see {log}")
    assert log.read_text().endswith("\nbroken\n")
    assert re.fullmatch(r"last +\d+ s  passed", last)
    assert total == "1 of 2 passed"


@pytest.mark.parametrize("targets, code", [(["good"], 0), (["bad", "good"], 1), (["missing"], 1)])
def test_the_exit_code_tells_whether_all_targets_passed(tmp_path, monkeypatch, targets, code):
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    (tmp_path / "Makefile").write_text("good:\n\ttrue\nbad:\n\tfalse\n")
    command = [sys.executable, "-P", in_turn.__file__, "logs", *targets]
    assert subprocess.run(command, cwd=tmp_path, capture_output=True).returncode == code


def test_the_change_is_what_differs_from_the_base(tmp_path, monkeypatch):
    for name in ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"):  # which git sets for its hooks
        monkeypatch.delenv(name, raising=False)

    def git(words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        subprocess.run(["git", "-C", tmp_path, *identity, *words.split()], check=True)

    git("init -q")
    for name in ("first", "second"):
        (tmp_path / name).write_text(name)
        git("add -A")
        git(f"commit -q --no-gpg-sign -m {name}")
    assert touched.changed_files(None, tmp_path) == ["second"]
    git("mv first moved")
    (tmp_path / "new").touch()
    assert touched.changed_files(None, tmp_path) == ["first", "moved", "new"]
    assert touched.changed_files("HEAD~", tmp_path) == ["first", "moved", "second", "new"]
    with pytest.raises(SystemExit, match="expected a commit or a branch, got nothing"):
        touched.changed_files("nothing", tmp_path)
