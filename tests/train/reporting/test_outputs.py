"""Outputs that cannot be written are refused before the first step, even if only the run's end
opens them.
"""

import os
import shutil
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import sources
from hpcai.errors import HpcaiError, UsageError
from hpcai.tools.export.gpt2 import bytes_tokenizer
from hpcai.train import loop
from hpcai.train.loop import fit
from hpcai.train.options import parser
from hpcai.train.reporting import outputs
from hpcai.train.settings import TrainingSettings

pytestmark = pytest.mark.usefixtures("clean_environment")


def require_writable(options):
    outputs.require_writable(TrainingSettings.of(options), sources.digits())


def folder(path):
    path.mkdir(parents=True)


def fifo(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    os.mkfifo(path)


def circle(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(path)


def file(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("mine")


PLACES = {
    "trace is a folder": (
        ["--trace-file", "x"],
        "x",
        folder,
        "x is a folder, but must be a file to write",
    ),
    "trace is a FIFO": (["--trace-file", "x"], "x", fifo, "x is not a regular file"),
    "trace below a file": (["--trace-file", "x/t.json"], "x", file, "x"),
    "trace in a circle of links": (["--trace-file", "x"], "x", circle, "x"),
    "trace of a long name": (["--trace-file", "x" * 300], "y", file, "File name too long"),
    "trace where nothing can be": (["--trace-file", "/proc/t.json"], "y", file, "/proc/t.json"),
    "picture of the trace is a folder": (
        ["--plot", "--trace-file", "x.json"],
        "x.png",
        folder,
        "x.png is a folder",
    ),
    "picture of the loss is a folder": (["--plot"], "run/loss.png", folder, "loss.png is a folder"),
    "metrics are a folder": (["--metrics-file", "x"], "x", folder, "x is a folder"),
    "metrics are a FIFO": (["--metrics-file", "x"], "x", fifo, "x is not a regular file"),
    "metrics are a device": (
        ["--metrics-file", "/dev/zero"],
        "y",
        file,
        "/dev/zero is not a regular file",
    ),
    "summary is a folder": ([], "run/summary.json", folder, "summary.json is a folder"),
    "run is a file": ([], "run", file, "run is a file, but a folder is needed"),
    "run below a file": (["--run-dir", "x/run"], "x", file, "x"),
    "checkpoints are a file": (
        ["--checkpoint-dir", "x"],
        "x",
        file,
        "x is a file, but a folder is needed",
    ),
    "checkpoints in the run are a file": ([], "run/checkpoints", file, "checkpoints is a file"),
    "one file for two": (
        ["--metrics-file", "x", "--trace-file", "./x"],
        "y",
        file,
        "is the file of --trace-file",
    ),
    "metrics are the summary": (
        ["--metrics-file", "run/summary.json"],
        "y",
        file,
        "summary.json is the file of --run-dir",
    ),
}


def contents(root):
    return {
        path: path.read_bytes() if path.is_file() else None
        for path in root.rglob("*")
        if path.name != ".lock"
    }


@pytest.mark.slow
@pytest.mark.parametrize("case", PLACES)
def test_unwritable_outputs_are_refused_before_the_first_step(tmp_path, monkeypatch, case):
    flags, name, make, words = PLACES[case]
    if "--plot" in flags:
        pytest.importorskip("matplotlib")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(loop, "train_step", lambda *a: pytest.fail("a step was made"))
    make(tmp_path / name)
    before = {path: content for path, content in contents(tmp_path).items() if content is not None}
    options = parser.parse(["--run-dir", "run", "--hidden", "8", "--steps", "2", *flags])

    def program(comm):
        with pytest.raises((HpcaiError, OSError)) as caught:
            fit(options, comm)
        return str(caught.value)

    messages = threads.run(3, program)
    assert len(set(messages)) == 1
    assert words in messages[0]
    assert "\n" not in messages[0]
    assert {
        path: content for path, content in contents(tmp_path).items() if content is not None
    } == before


def test_a_trial_leaves_files_links_and_other_runs_as_they_are(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "m.jsonl").write_text("old\n")
    (tmp_path / "link").symlink_to("target.json")
    require_writable(
        parser.parse(["--run-dir", "run", "--metrics-file", "m.jsonl", "--trace-file", "link"])
    )
    assert (tmp_path / "m.jsonl").read_text() == "old\n"
    assert (tmp_path / "link").is_symlink()
    assert not (tmp_path / "target.json").exists()
    assert not (tmp_path / "run").exists()
    require_writable(parser.parse(["--run-dir", "run", "--metrics-file", os.devnull]))


def test_a_folder_that_is_read_only_is_refused(tmp_path, monkeypatch):
    if os.geteuid() == 0:
        pytest.skip("root writes everywhere")
    (tmp_path / "run").mkdir()
    (tmp_path / "run").chmod(0o500)
    with pytest.raises(UsageError, match="Permission"):
        require_writable(parser.parse(["--run-dir", str(tmp_path / "run")]))


TABLE = "a,label\n" + "".join(f"{i % 7}.5,{'xy'[i % 2]}\n" for i in range(40))
ROWS = "".join(f'{{"x": {i}.5, "label": {i % 2}}}\n' for i in range(40))
MODEL = """from hpcai import nn

def model(data):
    layer = nn.linear("out", outputs=data.outputs)
    return nn.sequential("mine", layer, inputs=data.shape, loss=nn.softmax_cross_entropy())
"""


def train(flags):
    options = parser.parse(["--steps=1", "--batch=8", "--run-dir=run", *flags.split()])
    return fit(options, threads.alone())


@pytest.fixture
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    texts = {
        "run.yaml": "lr: 0.01\n",
        "mine.py": MODEL,
        "one.csv": TABLE,
        "tables/train.csv": TABLE,
        "tables/test.csv": TABLE.replace(".5", ".25"),
        "rows/a.jsonl": ROWS,
        "far.jsonl": ROWS.replace(".5", ".25"),
        "events.jsonl": ROWS,
        "figure.png": "the user's",
        "job.key": "secret",
    }
    for name, text in texts.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    Path("rows/b.jsonl").symlink_to("../far.jsonl")
    Path("soft").symlink_to("tables/test.csv")
    Path("hard").hardlink_to("mine.py")
    monkeypatch.setenv("HPCAI_JOB_KEY_FILE", "job.key")
    monkeypatch.setattr("sys.dont_write_bytecode", True)  # for mine.py
    return tmp_path


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ("--config run.yaml --metrics-file rows/../run.yaml", "is the file of --config"),
        ("--data one.csv --model mine.py:model --metrics-file mine.py", "is the file of"),
        ("--data one.csv --model mine.py:model --trace-file hard", "is the file of"),
        ("--metrics-file job.key", "HPCAI_JOB_KEY_FILE"),
        ("--data one.csv --trace-file one.csv", "is the file of --data"),
        ("--data csv:tables --metrics-file tables/test.csv", "is the file of --data"),
        ("--data tables/*.csv --metrics-file soft", "is the file of --data"),
        ("--data csv:tables --metrics-file tables/new.jsonl", "among the files of the data"),
        ("--data data-files:rows --metrics-file far.jsonl", "is the file of --data"),
        ("--data data-files:rows/*.jsonl --metrics-file rows/c.jsonl", "among the files"),
        ("--data events.jsonl --run-dir .", "is the file of --data"),
        ("--trace-file figure.json --plot", "figure.png exists, and hpcai has not written it"),
    ],
)
def test_an_output_that_is_or_would_become_an_input_is_refused(inputs, flags, words):
    if "--plot" in flags:
        pytest.importorskip("matplotlib")
    if "--data" in flags:
        flags += " --label-column label"
    before = contents(inputs)
    with pytest.raises(UsageError, match=words):
        train(flags)
    assert {path: content for path, content in contents(inputs).items() if content} == {
        path: content for path, content in before.items() if content
    }


@pytest.mark.parametrize(
    ("url", "output"),
    [
        ("file://{}/rows", "far.jsonl"),
        ("local://{}/rows", "rows/c.jsonl"),
        ("simplecache::file://{}/rows/a.jsonl", "rows/a.jsonl"),
        ("zip://a.jsonl::rows.zip", "rows.zip"),
        ("simplecache::tar://*a.jsonl::file://{}/rows.tar", "rows.tar"),
    ],
)
def test_an_output_that_a_url_reads_is_refused(inputs, url, output):
    pytest.importorskip("fsspec")
    for kind in ("zip", "tar"):
        shutil.make_archive("rows", kind, "rows", "a.jsonl")
    with pytest.raises(UsageError, match="the file of --data|among the files"):
        train(f"--data data-files:{url.format(inputs)} --label-column label --trace-file {output}")


@pytest.mark.parametrize("option", ["--weights", "--teacher", "--resume"])
def test_an_output_that_is_a_file_of_another_model_is_refused(inputs, option):
    train("--model softmax --run-dir old")
    manifest = next(Path("old/checkpoints").glob("*/manifest.json"))
    with pytest.raises(UsageError, match=f"is the file of {option}"):
        train(f"--model softmax {option} old --trace-file {manifest}")


@pytest.mark.parametrize(
    "flags",
    [
        "--data data-files:rows --run-dir rows/run",
        "--data data-files:rows/*.jsonl --metrics-file rows/logs/m.jsonl",
        "--data csv:tables --metrics-file tables/m.log --trace-file t.json --plot",
    ],
)
def test_outputs_that_are_no_samples_may_lie_among_the_data(inputs, flags):
    if "--plot" in flags:
        pytest.importorskip("matplotlib")
    first, second = (train(f"--label-column label --model softmax {flags}") for _ in range(2))
    assert first["test_loss"] == second["test_loss"]


def test_a_private_run_stays_private(inputs):
    train("--model softmax")
    modes = {"run/summary.json": 0o600, "run/metrics.jsonl": 0o640, "run/checkpoints": 0o700}
    modes["run/events.jsonl"] = 0o600
    for name, mode in modes.items():
        Path(name).chmod(mode)
    train("--model softmax --resume auto --steps 2")
    assert {name: Path(name).stat().st_mode & 0o777 for name in modes} == modes
    train("--model softmax")
    assert {name: Path(name).stat().st_mode & 0o777 for name in modes} == modes
    assert Path("run/previous-1/checkpoints").stat().st_mode & 0o777 == 0o700


def test_saved_parameters_keep_mode_and_link_and_spare_the_data(inputs):
    x = np.random.default_rng(0).normal(size=(40, 3))
    np.savez("data.npz", x=x, y=x[:, 0] > 0)
    trained = hpcai.fit("softmax", "data.npz", comm=threads.alone(), steps=1, batch=8)
    Path("private").touch(0o600)
    Path("weights.npz").symlink_to("private")
    trained.save("weights.npz")
    assert Path("private").stat().st_mode & 0o777 == 0o600
    assert np.load("private").keys() == trained.parameters.keys()
    with pytest.raises(UsageError, match="is the file of data"):
        trained.save("data.npz")


@pytest.mark.slow
def test_another_tokenizer_in_the_checkpoint_folder_is_moved_aside(tmp_path, monkeypatch):
    pytest.importorskip("tokenizers")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text.txt").write_text("the quick brown fox " * 200)
    (tmp_path / "given.json").write_bytes(bytes_tokenizer())
    (tmp_path / "models").mkdir()
    (tmp_path / "models/tokenizer.json").write_text("of the user")
    flags = (
        "--model gpt --layers 1 --width 8 --heads 2 --context 8 --batch 2 --steps 1 "
        "--data text:text.txt --tokenizer given.json --run-dir run --checkpoint-dir models"
    )
    threads.run(1, lambda comm: fit(parser.parse(flags.split()), comm))
    assert (tmp_path / "models/previous-1/tokenizer.json").read_text() == "of the user"
    assert (tmp_path / "models/tokenizer.json").read_bytes() == bytes_tokenizer()
