"""The law that a removed, doubled, cut or rewritten file is noticed.

Each check takes write(folder, ids), which writes three shards of different content and returns the
path of the second.
"""

import os
import shutil
import warnings

import pytest

from hpcai.errors import DataError
from tests.data.loading import files

IDS = [[10, 11, 12], [20, 21, 22], [30, 31, 32]]
REORDERED = [IDS[0], IDS[1][::-1], IDS[2]]


def removed(write, folder, capsys, **options):
    path = write(folder, IDS)
    before = files.alone(folder, **options)
    path.unlink()
    require_no_resume(folder, before, options)
    if not before.feed.index.format.splits_by_folder:
        assert path.name in verified(folder, capsys, options)[1]


def doubled(write, folder, capsys, **options):
    path = write(folder, IDS)
    (folder / "spare").mkdir()
    copy = (
        folder / "spare" / path.name
        if path.suffix == ".npy"
        else path.with_name(f"spare-{path.name}")
    )
    shutil.copy(path, copy)
    assert str(copy) in verified(folder, capsys, options)[1]


def cut(write, folder, capsys, **options):
    path = write(folder, IDS)
    assert verified(folder, capsys, options)[0] == 0
    os.truncate(path, len(path.read_bytes().rstrip(b"\0")) * 3 // 4)
    code, printed = verified(folder, capsys, options)
    assert code == 1
    assert path.name in printed


def rewritten(write, folder, capsys, **options):
    path = write(folder, IDS)
    os.utime(path, (1, 1))  # the clock of files is coarse
    before = files.alone(folder, cache=False, skip_broken=True, **options)
    (other := folder / ".other").mkdir()
    path.write_bytes(write(other, REORDERED).read_bytes())
    with pytest.raises(DataError, match="was written again|could not be read"):
        list(before)
    require_no_resume(folder, before, options)


def only_touched_and_moved(write, folder, capsys, **options):
    (first := folder / "first").mkdir()
    path = write(first, IDS)
    before = files.alone(first, cache=False, **options)
    os.utime(path, (1, 1))
    list(before)
    files.alone(
        shutil.copytree(first, folder / "second", copy_function=shutil.copy), **options
    ).from_state(before.state())


def require_no_resume(folder, before, options):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "did not find")
        with pytest.raises(DataError, match="the files changed after|is broken"):
            files.alone(folder, **options).from_state(before.state())


def verified(folder, capsys, options):
    code = files.command(
        "verify", folder, *(f"--{name}={value}" for name, value in options.items())
    )
    return code, "".join(capsys.readouterr())


CHECKS = (removed, doubled, cut, rewritten, only_touched_and_moved)
