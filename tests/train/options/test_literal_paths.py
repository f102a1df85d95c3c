"""A path of a --config file that also exists with $USER in its name is refused as ambiguous."""

import errno
from pathlib import Path

import pytest

from hpcai.checkpoint import naming, storage
from hpcai.errors import UsageError
from hpcai.train.options import parser

STEP = naming.name_of(4)


@pytest.fixture(autouse=True)
def as_ann(clean_environment, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("USER", "ann")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("UNSET", raising=False)


def read(text, *folders):
    """Make the folders, and return the options of a file with this text."""
    for folder in folders:
        Path(folder).expanduser().mkdir(parents=True)
    Path("job.yaml").write_text(text)
    return parser.parse(["--config", "job.yaml"])


@pytest.mark.parametrize("path", ["r/$USER", "r/${USER}", "~/$USER", "$UNSET/a", "$UNSET/$USER"])
@pytest.mark.parametrize("option", ["run_dir", "checkpoint_dir", "resume", "weights"])
def test_a_path_that_exists_literally_is_refused(path, option):
    with pytest.raises(UsageError, match="also exists with that very name"):
        read(f"{option}: {path}", path)


@pytest.mark.parametrize("line", ["data: csv:$USER/a.py", "model: $USER/a.py:make"])
def test_an_input_that_exists_literally_is_refused(line):
    with pytest.raises(UsageError, match=r"\$USER/a.py also exists"):
        read(line, "$USER/a.py")


def test_a_flag_gives_the_literal_path():
    Path("$USER").mkdir()
    Path("job.yaml").write_text("run_dir: $USER")
    assert parser.parse(["--config", "job.yaml", "--run-dir", "$USER"]).run_dir == "$USER"


@pytest.mark.slow
def test_a_url_that_has_checkpoints_literally_is_refused(tmp_path):
    fsspec = pytest.importorskip("fsspec")
    url = f"memory://{tmp_path}/$USER"
    assert read(f"checkpoint_dir: {url}").checkpoint_dir == f"memory://{tmp_path}/ann"
    fsspec.filesystem("memory").pipe_file(f"{url}/{STEP}/{naming.MANIFEST}", b"{}")
    with pytest.raises(UsageError, match="also exists with that very name"):
        read(f"checkpoint_dir: {url}")


def test_a_url_that_cannot_be_listed_does_not_start_a_run_anew(monkeypatch):
    def open_store(url):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(storage, "open_store", open_store)
    with pytest.raises(UsageError, match="cannot tell whether a run is stored"):
        read("checkpoint_dir: memory://runs/$USER")
