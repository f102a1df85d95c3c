"""Which tests `make check` runs after a change."""

import subprocess

import pytest

from tests.support import touched


@pytest.mark.parametrize(
    "path, expected",
    [
        ("hpcai/optim/clip.py", "tests/optim"),
        ("hpcai/comm/calls/arrays.py", "tests/comm"),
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
