"""The private folder on a node's disk, and its locks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hpcai.common import node_disk

NAME = f"hpcai-{os.geteuid()}"


def test_the_folder_is_private_whatever_the_umask(tmp_path):
    before = os.umask(0)
    try:
        folder = node_disk.private_folder(tmp_path / "new")
    finally:
        os.umask(before)
    assert (folder, folder.stat().st_mode & 0o777) == (tmp_path / "new" / NAME, 0o700)
    assert node_disk.private_folder(tmp_path / "new") == folder


@pytest.mark.parametrize(
    "fault", ["link", "file", "open", "open parent", "owner", "owner of parent"]
)
def test_a_folder_that_others_could_fill_is_not_used(tmp_path, monkeypatch, fault):
    parent = tmp_path / "disk"
    folder = node_disk.private_folder(parent)
    if fault == "link":
        folder.symlink_to(folder.rename(tmp_path / "elsewhere"))
    elif fault == "file":
        folder.rmdir()
        folder.touch(0o600)
    elif fault.startswith("open"):
        (folder if fault == "open" else parent).chmod(0o777)
    elif os.geteuid():
        pytest.skip("giving a folder away needs root")
    else:
        os.chown(folder if fault == "owner" else parent, 12345, -1)
    with pytest.raises(PermissionError, match=str(parent)):
        node_disk.private_folder(parent)
    monkeypatch.setenv("TMPDIR", str(parent))
    assert node_disk.scratch_folder() == Path("/tmp", NAME)


def test_the_file_system_of_a_path(tmp_path):
    mounts = tmp_path / "mounts"
    mounts.write_text(
        "/dev/a / ext4 rw 0 0\n"
        "x /my\\040home autofs rw 0 0\n"
        "10.0.0.1:/h /my\\040home lustre rw 0 0\n"
    )
    assert node_disk.file_system(Path("/my home/env"), mounts) == "lustre"
    assert node_disk.file_system(Path("/my homework"), mounts) == "ext4"
    assert node_disk.file_system(Path("/"), tmp_path / "absent") == ""


def test_the_nearest_mount_decides_whether_a_folder_is_shared(tmp_path):
    mounts = tmp_path / "mounts"
    mounts.write_text(
        "a / ext4 rw 0 0\n"
        "b /my\\040work lustre rw 0 0\n"
        "c /my\\040work/ssd xfs rw 0 0\n"
        "d /homes nfs4 rw 0 0\n"
    )
    folders = ["/my work/x", "/homes", "/my work/ssd/x", "/homes2", "/"]
    assert [node_disk.is_shared(Path(folder), mounts) for folder in folders] == [
        True,
        True,
        False,
        False,
        False,
    ]


def test_a_shared_tmpdir_is_passed_over(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(node_disk, "is_shared", lambda folder: folder == tmp_path)
    assert node_disk.scratch_folder() == Path("/tmp", NAME)


def test_a_killed_holder_releases_its_lock(tmp_path):
    lock = tmp_path / "lock"
    program = (
        "import sys\n"
        "from hpcai.common import node_disk\n"
        "with node_disk.locked(sys.argv[1], 0): print(flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, lock], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        holder.stdout.readline()
        with node_disk.locked(lock, 0.1) as is_held:
            assert not is_held
        holder.kill()
    with node_disk.locked(lock, 0) as is_held:
        assert is_held
