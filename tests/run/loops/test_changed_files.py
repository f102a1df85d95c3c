"""Files that are added, removed or renamed between two starts are trained once, or named."""

import os
import tempfile
from pathlib import Path

import pytest

from hpcai.errors import CheckpointError
from tests.support.run.loops import start, store_no_contents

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
@pytest.mark.parametrize("leave_at", [4, 5])
@pytest.mark.parametrize("names", ["0aceg", "abceg", "acdeg", "abcdeg"])
def test_an_inserted_file_is_named_and_none_is_trained_twice(train, capsys, names, leave_at, kind):
    train("aceg", leave_at, path_of=PATHS[kind])
    new = "".join(name for name in names if name not in "aceg")
    try:
        trained = train(names, path_of=PATHS[kind], ranks=2)
    except CheckpointError as error:
        told = str(error)
    else:
        told = capsys.readouterr().err
        assert trained == twice("aceg")
    assert f"{new[0]}.npy" in told
    if names[0] == "a" or leave_at == 4:  # else the new file was trained before the error
        assert train("aceg" + new, path_of=PATHS[kind]) == twice("aceg" + new)


@pytest.mark.parametrize("names", ["ceg", "aCeg", "ACEg"])
def test_finished_files_may_be_renamed_and_the_first_ones_left_out(train, names):
    train("aceg", 4)
    assert train(names) == twice("aceg")


def test_a_removed_file_is_named(train, tmp_path):
    train("aceg", 4)
    (tmp_path / "c.npy").unlink()
    with pytest.raises(CheckpointError, match=r"expected the file \S*c\.npy"):
        train("aeg")


def test_temporary_copies_are_known_by_their_content(train):
    train("ace", 4, path_of=temporary)
    with pytest.raises(CheckpointError, match="put new files last"):
        train("abce", path_of=temporary)
    assert train("acef", path_of=temporary) == twice("acef")


@pytest.mark.parametrize("loop", [counted_passes, uncounted_passes])
def test_an_inserted_file_is_refused_in_any_pass(train, loop):
    train("ace", 8, loop)
    with pytest.raises(CheckpointError, match=r"b\.npy"):
        train("abce", None, loop)


@pytest.mark.parametrize("leave_at", range(11))
def test_a_program_that_leaves_out_finished_files_makes_its_next_pass(train, leave_at):
    def loop(run, make, files):
        for path in [*files, *files][run.step // 2 :]:
            for _ in run.batches([0, 1]):
                make(files[path])

    train("abcdef", leave_at, loop)
    assert train("abcdef", None, loop) == twice(2 * "abcdef")


@pytest.mark.parametrize("leave_at", [4, 5])
@pytest.mark.parametrize("loop, named", [(steps, r"got \S*b\.npy"), (epochs, r"1, \S*b\.npy")])
def test_loops_that_count_refuse_an_inserted_file(train, loop, named, leave_at):
    train("aceg", leave_at, loop)
    with pytest.raises(CheckpointError, match=named):
        train("abceg", None, loop)
    assert train("acegb", None, loop) == twice("acegb")


def test_a_checkpoint_without_contents_notices_an_inserted_file(train, monkeypatch):
    with monkeypatch.context() as patch:
        store_no_contents(patch)
        train("ace", 4)
    with pytest.raises(CheckpointError, match=r"b\.npy"):
        train("abce")


def test_files_that_each_start_makes_anew_resume_by_their_order(train):
    train("ace", 2)
    assert train("xyz") == "aacyzz"


def test_a_file_may_join_the_rest_of_a_later_pass(train):
    train("bdfh", 10, counted_passes)
    assert train("bdfgh", None, counted_passes) == twice("bdfhbdfgh")
