"""The resume check changes no file that it has not made, but libraries keep their caches."""

import importlib.util
import os
import shutil
from pathlib import Path

import pytest

from hpcai.common import patches

torch = pytest.importorskip("torch")
check_files = pytest.importorskip("hpcai.torch.resume_check.check_files")

pytestmark = [pytest.mark.slow, pytest.mark.promise]

CHANGES = {
    "write": "old.write_text('new')",
    "append": "open(old, 'a')",
    "update": "open(old, 'r+')",
    "truncate": "os.truncate(old, 0)",
    "delete": "shutil.rmtree(old.parent)",
    "rename": "old.rename(new)",
    "rename_directory": "old.parent.rename(old.parent.with_name('moved'))",
    "replace": "new.touch(); new.replace(old)",
    "copy": "new.touch(); shutil.copy(new, old)",
    "symbolic_link": "new.symlink_to(old); open(new, 'w')",
    "torch": "torch.save({}, old)",
}
if importlib.util.find_spec("h5py"):
    CHANGES["hdf5"] = "import h5py; h5py.File(old, 'w')"

LIBRARY = "huggingface_hub.file_download"


class RefusedChange(Exception):
    pass


def refuse(path):
    raise RefusedChange(path)


@pytest.fixture
def watched(tmp_path, monkeypatch):
    """Yield the check's files, and a function that runs code of a module while they are watched."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "scratch"))
    monkeypatch.setenv("HF_DATASETS_CACHE", str(tmp_path / "work"))
    (tmp_path / "check").mkdir()
    files = check_files.CheckFiles(tmp_path / "check", 0, 1, refuse)
    files.clear_journals()

    def run(code, old, module="__main__"):
        names = {"__name__": module, "os": os, "shutil": shutil, "torch": torch}
        files._thread.is_unwatched = False
        try:
            exec(code, names | {"old": old, "new": old.with_name("new")})
        finally:
            files._thread.is_unwatched = True

    files._thread.is_unwatched = True
    files.watch()
    yield files, run
    files._handlers.clear()  # an audit hook cannot be removed
    patches.undo("files of the resume check")


def real_file(folder: Path) -> Path:
    folder.mkdir(parents=True)
    (folder / "last.pt").write_text("real")
    return folder / "last.pt"


@pytest.mark.parametrize("place", ["runs", "scratch/runs", "work/runs", "home/.cache/runs"])
def test_a_real_runs_file_is_refused_in_any_place(watched, tmp_path, place):
    _, run = watched
    for name, code in CHANGES.items():
        old = real_file(tmp_path / place / name)
        with pytest.raises(RefusedChange):
            run(code, old)
        assert old.read_text() == "real", name


def test_a_write_through_a_hard_link_goes_into_a_copy(watched, tmp_path):
    _, run = watched
    old = real_file(tmp_path / "scratch/runs")
    run("os.link(old, new); new.write_text('new')", old)
    assert old.read_text() == "real"


def test_a_library_may_change_its_cache_and_nothing_else(watched, tmp_path):
    files, run = watched
    cached = real_file(tmp_path / "scratch/huggingface/hub")
    run("old.write_text('new'); new.touch()", cached, LIBRARY)
    with pytest.raises(RefusedChange):
        run(CHANGES["write"], real_file(tmp_path / "runs"), LIBRARY)
    saved = real_file(tmp_path / "scratch/runs")
    run("new.touch()", saved)

    files.delete_own()

    assert cached.read_text() == "new"
    assert cached.with_name("new").exists()
    assert not saved.with_name("new").exists()
