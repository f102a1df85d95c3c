"""The provenance that a checkpoint records."""

import getpass
import os
import subprocess
from unittest import mock

import pytest

from hpcai.checkpoint import finding, format
from hpcai.comm import threads
from hpcai.train.loop import fit
from hpcai.train.options import parser
from hpcai.train.reporting import provenance

pytestmark = pytest.mark.usefixtures("clean_environment")


def train(folder, *flags, ranks=1):
    chosen = parser.parse(["--hidden", "4", "--run-dir", str(folder), *flags])
    threads.run(ranks, lambda comm: fit(chosen, comm))
    newest = finding.newest(str(folder))
    return newest.path, newest.meta


def test_a_checkpoint_names_options_and_parents(tmp_path):
    first, meta = train(tmp_path / "first", "--steps", "2", "--lr", "0.25", ranks=2)
    assert meta["parents"] == []
    provenance = meta["provenance"]
    assert parser.from_values(provenance["options"]) == parser.parse(
        [
            "--hidden=4",
            f"--run-dir={tmp_path / 'first'}",
            "--steps=2",
            "--lr=0.25",
            "--resume=never",
        ]
    )
    assert {"hpcai", "python", "numpy", "kernels"} <= provenance["versions"].keys()
    begun = {"relation": "weights", "digest": format.digest(first), "path": first}
    second, meta = train(tmp_path / "second", "--steps", "1", "--weights", first)
    assert meta["parents"] == [begun]
    for steps in ("2", "3"):
        resumed = {"relation": "resume", "digest": format.digest(second), "path": second}
        second, meta = train(tmp_path / "second", "--steps", steps, "--resume", "auto")
        assert meta["parents"] == [begun, resumed]


def test_the_codes_commit_and_its_changes(tmp_path, monkeypatch):
    def git(*arguments):
        subprocess.run(
            ["git", "-c", "user.name=a", "-c", "user.email=a@b", *arguments],
            check=True,
            capture_output=True,
        )

    def code():
        provenance.surroundings.cache_clear()
        return provenance.surroundings()["code"]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    assert code() is None
    git("init", "-q")
    (tmp_path / "mine.py").write_text("one = 1\n")
    git("add", ".")
    git("commit", "-qm", "One")
    clean = code()
    assert len(clean["commit"]) == 40
    assert clean["changes"] == ""
    (tmp_path / "mine.py").write_text("one = 2\n")
    assert code()["commit"] == clean["commit"]
    assert len(code()["changes"]) == 64
    edited = code()
    git("add", ".")
    assert code() == edited, "staged changes count too"
    (tmp_path / "mine.py").unlink()
    assert code()["changes"] not in ("", edited["changes"])
    provenance.surroundings.cache_clear()


def test_a_user_without_a_name_is_recorded_by_number(monkeypatch):
    monkeypatch.setattr(getpass, "getuser", mock.Mock(side_effect=KeyError("uid not found")))
    assert provenance._user() == str(os.getuid())
