"""The request for encryption, and the job's key."""

import os
import sys
from unittest.mock import Mock

import pytest

from hpcai.comm.launch import identity
from hpcai.errors import UsageError
from hpcai.train.options import parser


@pytest.fixture(autouse=True)
def fresh(monkeypatch, tmp_path, clean_environment):
    monkeypatch.setattr(identity, "choice", identity._Choice())
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


def test_the_default_key_is_made_once_and_a_named_key_never(monkeypatch, tmp_path):
    identity.make_default_key()
    key = identity.read_key(identity.key_file())
    identity.make_default_key()
    assert (
        len(key),
        identity.read_key(tmp_path / "hpcai" / "job.key"),
        os.listdir(tmp_path / "hpcai"),
    ) == (64, key, ["job.key"])
    monkeypatch.setenv("HPCAI_JOB_KEY_FILE", str(tmp_path / "named"))
    identity.make_default_key()
    with pytest.raises(UsageError, match="named cannot be read"):
        identity.read_key(identity.key_file())


@pytest.mark.parametrize(
    "content, mode, message",
    [
        ("x" * 31 + "\n", 0o600, "32 to 4096 bytes .* got 31"),
        ("x" * 10**6, 0o600, "got more"),
        ("x" * 32, 0o640, "got mode 640: chmod 600"),
        (None, 0o600, "not a regular file"),
    ],
    ids=["short", "long", "shared", "pipe"],
)
def test_a_bad_key_is_refused(content, mode, message, tmp_path):
    path = tmp_path / "key"
    os.mkfifo(path) if content is None else path.write_text(content)
    path.chmod(mode)
    with pytest.raises(UsageError, match=message):
        identity.read_key(path)


def test_encryption_cannot_begin_after_the_ranks_have_connected_without_it(monkeypatch):
    identity.choice.plain = True
    identity.ask(False)
    with pytest.raises(UsageError, match=r"begin with hpcai.init\(encrypt=True\)"):
        identity.ask(True)
    monkeypatch.setenv("HPCAI_ENCRYPT", "1")
    with pytest.raises(UsageError, match="after the ranks had connected"):
        identity.ask(False)


def test_nothing_switches_encryption_off_by_mistake(monkeypatch):
    monkeypatch.setenv("HPCAI_ENCRYPT", "yes")
    with pytest.raises(UsageError, match="expected 0 or 1"):
        identity.encrypts()
    monkeypatch.setenv("HPCAI_ENCRYPT", "1")
    identity.ask(False)
    assert identity.encrypts()


def test_a_key_in_place_of_true_is_not_shown():
    with pytest.raises(UsageError, match="encrypt is str; expected True or False") as refusal:
        identity.ask("secret")
    assert "secret" not in str(refusal.value)


def test_the_flag_changes_no_option_and_no_file_can_seem_to_set_it(tmp_path):
    assert parser.parse(["--encrypt"]) == parser.parse([])
    (tmp_path / "a.yaml").write_text("encrypt: true")
    for arguments in (
        ["--encrypt=true"],
        ["--encrypt", "false"],
        ["--encryp"],
        ["--config", str(tmp_path / "a.yaml")],
    ):
        with pytest.raises(UsageError):
            parser.parse(arguments)


def test_new_ranks_get_the_path_of_the_key():
    assert identity.with_encryption_env(["python"]) == ["python"]
    identity.ask()
    assert identity.with_encryption_env(["python"]) == [
        "env",
        "HPCAI_ENCRYPT=1",
        f"HPCAI_JOB_KEY_FILE={identity.key_file()}",
        "python",
    ]


@pytest.mark.parametrize("length", [32, 4096])
def test_the_shortest_and_the_longest_key_are_read_without_their_line_end(length, tmp_path):
    path = tmp_path / "key"
    path.touch(0o600)
    path.write_bytes(b"x" * length + b"\r\n")
    assert identity.read_key(path) == b"x" * length


def test_a_key_of_one_byte_more_is_refused(tmp_path):
    path = tmp_path / "key"
    path.touch(0o600)
    path.write_bytes(b"x" * 4097)
    with pytest.raises(UsageError, match="got more"):
        identity.read_key(path)


def test_without_the_package_cryptography_the_refusal_names_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography", None)
    with pytest.raises(UsageError, match="pip install cryptography"):
        identity.issue(b"k" * 32)


def test_a_new_key_is_whole_on_disk_before_it_has_its_name(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "new"))
    path = identity.key_file()
    synced = []
    monkeypatch.setattr(
        os, "fsync", lambda fd: synced.append((os.fstat(fd).st_size, path.exists()))
    )
    for _ in range(2):
        identity.make_default_key()
        path.unlink()
    assert synced == [(65, False)] * 2
    assert path.parent.stat().st_mode & 0o777 == 0o700


def test_an_open_channel_of_another_library_refuses_the_request(monkeypatch):
    check = Mock(side_effect=identity.refusal("gloo", "close it"))
    monkeypatch.setattr(identity, "clear_channel_checks", [check])
    with pytest.raises(UsageError, match="gloo would send data unencrypted"):
        identity.ask()
    assert not identity.encrypts()
