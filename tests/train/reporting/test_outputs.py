"""Outputs that cannot be written are refused before the first step, even if only the run's end
opens them.
"""

import os

import pytest

from hpcai.comm import threads
from hpcai.errors import HpcaiError, UsageError
from hpcai.tools.export.gpt2 import bytes_tokenizer
from hpcai.train import loop
from hpcai.train.loop import fit
from hpcai.train.options import parser
from hpcai.train.reporting import outputs
from hpcai.train.settings import TrainingSettings

pytestmark = pytest.mark.usefixtures("clean_environment")


def require_writable(options):
    outputs.require_writable(TrainingSettings.of(options))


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
        "two of the run's files would be",
    ),
    "metrics are the summary": (
        ["--metrics-file", "run/summary.json"],
        "y",
        file,
        "summary.json; give --metrics-file",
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


@pytest.mark.parametrize("flag", ["--metrics-file", "--trace-file"])
def test_an_output_that_is_the_file_of_the_data_is_refused(tmp_path, monkeypatch, flag):
    monkeypatch.chdir(tmp_path)
    rows = "".join(f'{{"x": {i}, "label": {i % 2}}}\n' for i in range(100))
    (tmp_path / "rows.jsonl").write_text(rows)
    flags = f"--data rows.jsonl --label-column label --batch 8 --steps 2 --run-dir run {flag}"
    options = parser.parse([*flags.split(), str(tmp_path / "rows.jsonl")])
    with pytest.raises(UsageError, match=f"{flag} .* is the file of --data"):
        threads.run(1, lambda comm: fit(options, comm))
    assert (tmp_path / "rows.jsonl").read_text() == rows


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
