"""What version 0.6 stored under a literal $USER is still found through a --config file."""

import errno
from pathlib import Path

import pytest

import hpcai
from hpcai.checkpoint import naming
from hpcai.checkpoint.local import LocalStore
from hpcai.errors import UsageError
from hpcai.submit import sweep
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


def test_a_stored_run_continues(capsys):
    def fit(run_dir, steps):
        options = {"hidden": (4,), "steps": steps, "run_dir": run_dir, "resume": "auto"}
        hpcai.run_threads(1, lambda comm: hpcai.fit("mlp", "digits", comm, **options))

    fit("runs/$USER/a", 4)
    fit(read("run_dir: runs/$USER/a").run_dir, 6)
    assert LocalStore(Path("runs/$USER/a/checkpoints")).names() == [STEP, naming.name_of(6)]
    assert "To use runs/ann/a, move them there" in capsys.readouterr().err


@pytest.mark.parametrize(
    "path", ["r/$USER", "r/${USER}", "~/$USER", "$UNSET/a", "$UNSET/$USER", "${UNSET:-r}/a"]
)
@pytest.mark.parametrize(
    "option, below",
    [("run_dir", "checkpoints"), ("checkpoint_dir", "."), ("resume", "."), ("weights", ".")],
)
def test_a_path_with_a_run_stays_literal(path, option, below):
    options = read(f"{option}: {path}", f"{path}/{below}/{STEP}")
    assert getattr(options, option) == str(Path(path).expanduser())


@pytest.mark.parametrize(
    "folders, expected",
    [
        pytest.param(["$USER/logs"], "ann", id="no_run"),
        pytest.param([f"$USER/checkpoints/{STEP}", "ann/logs"], "$USER", id="failed_start"),
        pytest.param([f"$USER/checkpoints/{STEP}", f"ann/checkpoints/{STEP}"], "ann", id="both"),
        pytest.param([f"$USER/previous-1/checkpoints/{STEP}"], "$USER", id="started_afresh"),
    ],
)
def test_checkpoints_decide(capsys, folders, expected):
    assert read("run_dir: $USER", *folders).run_dir == expected
    assert "0.6" in capsys.readouterr().err


def test_the_run_dir_stays_with_its_checkpoint_dir():
    Path("$USER").mkdir()
    Path("$USER/metrics.jsonl").touch()
    assert read("run_dir: $USER\ncheckpoint_dir: c").run_dir == "$USER"


def test_inputs_that_exist_only_literally_are_found():
    Path("$USER").mkdir()
    Path("$USER/a.csv").touch()
    Path("$USER/own.py").touch()
    options = read("data: csv:$USER/a.csv\nmodel: $USER/own.py:make")
    assert (options.data, options.model) == ("csv:$USER/a.csv", "$USER/own.py:make")


def test_a_submitted_sweep_continues():
    read("run_dir: $USER", f"$USER/lr=0.1/checkpoints/{STEP}")
    runs = sweep.runs(["--config", "job.yaml"], ["lr=0.1,0.2"])
    assert [Path(options.run_dir).parts[0] for _, options in runs] == ["$USER", "$USER"]


@pytest.mark.slow
def test_a_url_with_a_run_stays_literal(tmp_path):
    fsspec = pytest.importorskip("fsspec")
    url = f"memory://{tmp_path}/$USER"
    assert read(f"checkpoint_dir: {url}").checkpoint_dir == f"memory://{tmp_path}/ann"
    fsspec.filesystem("memory").pipe_file(f"{url}/{STEP}/{naming.MANIFEST}", b"{}")
    assert read(f"checkpoint_dir: {url}").checkpoint_dir == url


def test_an_error_does_not_start_a_run_anew(monkeypatch):
    def names(store):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(LocalStore, "names", names)
    with pytest.raises(UsageError, match="cannot tell whether a run is stored"):
        read("run_dir: $USER", f"$USER/checkpoints/{STEP}")
