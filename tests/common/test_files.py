"""A file appears whole or not at all, and nothing is left beside it."""

import os
import struct

import pytest

from hpcai.common import files
from hpcai.errors import UsageError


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


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o444, 0o775])
def test_a_rewritten_file_keeps_its_mode_and_is_private_meanwhile(tmp_path, mode):
    path = tmp_path / "patients.csv"
    path.touch()
    path.chmod(mode)
    with files.atomic_write(path) as temporary:
        assert temporary.stat().st_mode & 0o077 == 0
    assert path.stat().st_mode & 0o777 == mode


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may choose any group")
def test_a_rewritten_file_keeps_its_group_or_gives_no_group_its_rights(tmp_path, monkeypatch):
    path = tmp_path / "patients.csv"
    path.touch(0o640)
    os.chown(path, 4321, 1234)
    files.write_durably(path, "new")
    assert (path.stat().st_uid, path.stat().st_gid) == (4321, 1234)
    monkeypatch.setattr(os, "chown", lambda *_: None)
    files.write_durably(path, "newer")
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_rewritten_file_keeps_its_acl_and_inherits_none(tmp_path):
    # Linux's format: a version, then tag, rights and id of owner, a user, group, mask and others.
    entries = [(1, 6, -1), (2, 4, os.getuid()), (4, 0, -1), (16, 4, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    access, default, _ = files.ACLS
    shared, plain = tmp_path / "shared", tmp_path / "plain"
    shared.touch()
    plain.touch()
    try:
        os.setxattr(shared, access, acl)
    except OSError:
        pytest.skip("the file system has no ACLs")
    files.write_durably(shared, "new")
    assert os.getxattr(shared, access) == acl
    os.setxattr(tmp_path, default, acl)
    files.write_durably(plain, "new")
    assert access not in os.listxattr(plain)


def test_an_output_that_is_an_imported_module_is_refused():
    with pytest.raises(UsageError, match="is the file of the program"):
        files.require_distinct([("--output", files.__file__)])


def test_a_result_does_not_replace_a_file_that_has_appeared_meanwhile(tmp_path):
    (tmp_path / "finished").write_text("new")
    (tmp_path / "model.onnx").write_text("other")
    with pytest.raises(OSError, match="The finished result is in"):
        files.publish(tmp_path / "finished", tmp_path / "model.onnx")
    assert (tmp_path / "model.onnx").read_text() == "other"
