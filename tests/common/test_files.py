"""A file appears whole or not at all, and nothing is left beside it."""

import pytest

from hpcai.common import files


def test_a_file_takes_its_place_at_the_end(tmp_path):
    path = tmp_path / "page.html"
    path.write_text("before")
    with files.atomic_write(path) as one, files.atomic_write(path) as other:
        one.write_text("one")
        other.write_text("other")
        assert path.read_text() == "before"
        assert one.suffix == other.suffix == ".html"
    assert path.read_text() == "one"
    assert list(tmp_path.iterdir()) == [path]


def test_an_error_keeps_the_old_file(tmp_path):
    path = tmp_path / "page.html"
    path.write_text("before")
    with pytest.raises(KeyboardInterrupt), files.atomic_write(path) as beside:
        beside.write_text("half")
        raise KeyboardInterrupt
    assert path.read_text() == "before"
    assert list(tmp_path.iterdir()) == [path]
    with pytest.raises(FileNotFoundError), files.atomic_write(tmp_path / "nowhere" / "page.html"):
        raise AssertionError("the body runs without a file")
