"""Files that are added, removed or renamed between two starts are trained once, or named."""

import os
import tempfile
from pathlib import Path

import pytest

from hpcai.errors import CheckpointError
from hpcai.run.program import LoopProgram
from tests.support.run.loops import start

PATHS = {
    "str": lambda folder, name: f"{folder}/{name}.npy",
    "Path": lambda folder, name: folder / f"{name}.npy",
    "directories": lambda folder, name: folder / f"{name}.npy" / "data",
    "bare": lambda folder, name: f"{name}.npy",
}


def temporary(folder, name):
    with tempfile.NamedTemporaryFile(dir=folder) as file:
        return file.name


def batches(run, make, files):
    for path in files:
        for _ in run.batches([0, 1]):
            make(files[path])


def steps(run, make, files):
    total = 0
    for path in files:
        total += 2
        for _ in run.steps(total):
            make(files[path])


def epochs(run, make, files):
    for path in run.epochs(files):
        for _ in run.batches([0, 1]):
            make(files[path])


def counted_passes(run, make, files):
    for _epoch in range(2):
        batches(run, make, files)


def uncounted_passes(run, make, files):
    for _ in (None, None):
        batches(run, make, files)


@pytest.fixture
def train(tmp_path):
    """Start a loop over files of two batches. The file C is the file c under another name."""

    def train(names, leave_at=None, loop=batches, path_of=PATHS["str"], ranks=1):
        files = {path_of(tmp_path, name): name.lower() for name in names}
        for path in filter(os.path.isabs, files):
            Path(path).parent.mkdir(exist_ok=True)
            Path(path).write_text(files[path])
        made = start(tmp_path / "run", lambda run, make: loop(run, make, files), ranks, leave_at)
        return "".join(made)

    return train


def twice(names):
    return "".join(2 * name for name in names)


@pytest.mark.parametrize("kind", PATHS)
@pytest.mark.parametrize("names", ["0aceg", "abceg", "acdeg", "01abcdeg"])
def test_an_inserted_file_is_named_and_trained_once_it_is_last(train, capsys, kind, names):
    train("aceg", 4, path_of=PATHS[kind])
    train(names, 6, path_of=PATHS[kind], ranks=2)
    capsys.readouterr()
    assert train(names + "z", path_of=PATHS[kind]) == twice("acegz")
    new = "".join(name for name in names if name not in "aceg")
    warnings = capsys.readouterr().err
    assert all(f"{name}.npy" in warnings for name in new)
    assert train("acegz" + new, path_of=PATHS[kind]) == twice("acegz" + new)


@pytest.mark.parametrize("kind", PATHS)
def test_a_file_before_those_of_an_ended_loop_repeats_none(train, kind):
    train("ace", path_of=PATHS[kind])
    for _ in range(2):
        with pytest.raises(CheckpointError, match=r"expected .*a\.npy.* got .*0\.npy"):
            train("0ace", path_of=PATHS[kind])
    assert train("ace0", path_of=PATHS[kind]) == twice("ace0")


@pytest.mark.parametrize("leave_at", [4, 5])
@pytest.mark.parametrize("names", ["ceg", "aeg", "aCeg", "aeCg", "aegC", "aEcg", "caeg"])
def test_finished_files_may_be_removed_or_renamed(train, names, leave_at):
    train("aceg", leave_at)
    train(names, 6)
    assert train(names) == twice("aceg")


def test_the_unfinished_file_is_missed_by_name(train):
    train("aceg", 4)
    with pytest.raises(CheckpointError, match=r"expected .*e\.npy"):
        train("acg")


def test_temporary_copies_are_known_by_their_content(train):
    train("ace", 4, path_of=temporary)
    with pytest.raises(CheckpointError, match="put new files last"):
        train("0ace", path_of=temporary)
    assert train("abcdef", path_of=temporary) == twice("acef")


@pytest.mark.parametrize("loop", [counted_passes, uncounted_passes])
def test_an_inserted_file_joins_the_next_pass(train, loop):
    train("ace", 4, loop)
    train("abce", 10, loop)
    assert train("abce", None, loop) == twice("aceabce")


@pytest.mark.parametrize("leave_at", range(11))
def test_a_program_that_leaves_out_finished_files_makes_its_next_pass(train, leave_at):
    def loop(run, make, files):
        for path in [*files, *files][run.step // 2 :]:
            for _ in run.batches([0, 1]):
                make(files[path])

    train("abcdef", leave_at, loop)
    assert train("abcdef", None, loop) == twice(2 * "abcdef")


@pytest.mark.parametrize("kind", ["str", "bare"])
@pytest.mark.parametrize("leave_at", [4, 5])
@pytest.mark.parametrize("loop, named", [(steps, r"e\.npy.*c\.npy"), (epochs, r"1, \S*b\.npy")])
def test_loops_that_count_refuse_an_inserted_file(train, loop, named, leave_at, kind):
    train("aceg", leave_at, loop, PATHS[kind])
    with pytest.raises(CheckpointError, match=named):
        train("abceg", None, loop, PATHS[kind])
    assert train("acegb", None, loop, PATHS[kind]) == twice("acegb")


def test_a_checkpoint_without_contents_notices_an_inserted_file(train, monkeypatch):
    about = LoopProgram._about
    with monkeypatch.context() as patch:
        patch.setattr(LoopProgram, "_about", lambda self: about(self) | {"contents": None})
        train("ace", 4)
    assert train("0abce") == twice("ace")


def test_enumerate_resumes_files_of_other_names_and_contents(train, capsys):
    def numbered(run, make, files):
        for _number, path in enumerate(files):
            for _ in run.batches([0, 1]):
                make(files[path])

    train("ace", 2)
    with pytest.raises(CheckpointError):
        train("xyz")
    assert "enumerate" in capsys.readouterr().err
    assert train("xyz", None, numbered) == "aacyzz"
