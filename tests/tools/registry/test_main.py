"""`python -m hpcai.registry` in this process: what its commands print, change and refuse."""

import getpass
import json
import os
import stat
import sys
import time
from pathlib import Path

import pytest

from hpcai import fit
from hpcai.data.language.stored_tokenizer import load_bundled_tokenizer
from hpcai.tools.export.cli import main as export
from hpcai.tools.registry import changes, history, pieces, policy
from hpcai.tools.registry.cli import main
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.signing import bundle
from hpcai.tools.registry.verifying import verified
from hpcai.train.reporting import provenance
from tests.support.registry.bundle import pair
from tests.support.registry.checkpoints import checkpoint
from tests.support.serve.trained import GPT, text, trained

TINY = {"hidden": "4", "steps": 2}


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    """Runs a command in tmp_path, and returns its output, or its error if it must fail."""
    monkeypatch.chdir(tmp_path)

    def run(*words, code=0):
        capsys.readouterr()
        actual = main(["--folder", "models", *map(str, words)])
        out, err = capsys.readouterr()
        assert actual == code, err
        return (err if code else out).rstrip("\n")

    return run


@pytest.fixture
def signed(command, tmp_path):
    """The folder of the files of ash/1, and the private and the public key."""
    private, public = pair(tmp_path)
    command("register", "ash", checkpoint(tmp_path / "run"), "--key", private)
    return Path(command("path", "ash")), private, public


def test_gc_deletes_what_writers_left_a_day_ago_and_nothing_newer(command, tmp_path):
    command("register", "ash", checkpoint(tmp_path / "run"))
    left = {}
    for hours in (23.9, 24.1):
        entry = Path("models", history.WRITING, history.unique_name())
        folder = Path("models/versions", history.unique_name())
        folder.mkdir()
        left[hours] = [entry, folder / "half", folder]
        for path in left[hours]:
            path.touch()
            os.utime(path, (time.time() - hours * 3600,) * 2)
    assert command("gc") == "0 versions removed"
    assert [path.exists() for path in left[23.9]] == [True] * 3
    assert [path.exists() for path in left[24.1]] == [False] * 3
    assert "is what was registered" in command("verify", "ash")


def test_gc_keeps_an_old_folder_in_which_a_file_is_still_written(command, tmp_path):
    command("register", "ash", checkpoint(tmp_path / "run"))
    folder = Path("models/versions", history.unique_name())
    (folder / "model").mkdir(parents=True)
    (folder / "model/shard").touch()
    for path in (folder, folder / "model"):
        os.utime(path, (0, 0))
    command("gc")
    assert (folder / "model/shard").exists()


def test_a_rollback_passes_over_a_version_that_is_in_production_again(command, tmp_path):
    run = checkpoint(tmp_path / "run")
    changes.require(Registry("models"), "production", [])
    for number in (1, 2):
        command("register", "ash", run)
        command("promote", f"ash/{number}", "production")
    command("promote", "ash/2", "archived")
    command("promote", "ash/2", "production")
    assert command("rollback", "ash") == "ash/1 is in production again"
    assert "no version that was in production before" in command("rollback", "ash", code=2)


def test_verify_says_whether_it_checked_the_signature(command, signed):
    folder, _, public = signed
    assert command("verify", "ash") == f"ash/1 is what was registered: {folder}"
    assert command("verify", "ash", "--public-key", public) == f"ash/1 is what was signed: {folder}"
    (folder / "more").touch()
    assert "more was added" in command("verify", "ash", code=1)


def test_a_signature_must_be_of_exactly_the_versions_files(command, signed):
    folder, private, public = signed
    files = {path.name: pieces.digest(path.read_bytes()) for path in sorted(folder.iterdir())}
    without = {name: digest for name, digest in files.items() if name != pieces.FILE}
    for listed, message in (
        (without, "is signed without pieces.json"),
        ({pieces.FILE: files[pieces.FILE]}, "its signature is of other files"),
    ):
        folder.with_name("model.sig").write_bytes(bundle.sign(listed, "ash", private)[0])
        assert message in command("verify", "ash", "--public-key", public, code=1)


def test_a_bundle_of_another_kind_is_refused(command, signed):
    folder, _, public = signed
    path = folder.with_name("model.sig")
    good = json.loads(path.read_text())
    for change, message in (
        ({"mediaType": "other"}, "not made with a key alone, or is of another version"),
        ({"verificationMaterial": {"certificate": {}, "tlogEntries": []}}, "no entry of its log"),
        (
            {"dsseEnvelope": good["dsseEnvelope"] | {"payloadType": "text/plain"}},
            "got one of 'text/plain'",
        ),
    ):
        path.write_text(json.dumps(good | change))
        assert message in command("verify", "ash", "--public-key", public, code=1)


@pytest.mark.smoke
def test_reproduce_takes_overrides_and_names_a_parent_and_code_that_changed(command, monkeypatch):
    def set_commit(commit):
        monkeypatch.setattr(
            provenance,
            "surroundings",
            lambda: current | {"code": {"commit": commit, "changes": ""}},
        )

    current = provenance.surroundings()
    set_commit("abc")
    fit("mlp", "digits", run_dir="base", **TINY)
    fit("mlp", "digits", run_dir="run", weights="base", **TINY)
    command("register", "ash", "run")
    assert "ash/1 is reproduced" in command("reproduce", "ash")
    assert Path("runs/ash-1-again/checkpoints").is_dir()
    fit("mlp", "digits", run_dir="other", seed=1, **TINY)
    set_commit("def")
    message = command("reproduce", "ash", "weights=other", "--run-dir", "again", code=1)
    assert "--weights other (was" in message
    assert "from which it began" in message
    assert "the code: def (was abc)" in message


def test_a_version_without_options_or_with_noise_is_not_reproduced(command, tmp_path):
    command("register", "ash", checkpoint(tmp_path / "made"))
    assert "does not say with which options" in command("reproduce", "ash", code=2)
    fit("softmax", "digits", run_dir="run", steps=2, private="noise_multiplier=1,delta=1e-5")
    command("register", "elm", "run")
    assert "its noise was never stored" in command("reproduce", "elm", code=2)


def test_a_card_shows_texts_as_they_are_and_other_options_as_json(command):
    fit("mlp", "digits", run_dir="run", hidden="4,3", steps=2)
    command("register", "ash", "run")
    lines = command("show", "ash").splitlines()
    assert {"| hidden | [4, 3] |", "| model | mlp |"} <= {*lines}


def test_a_token_is_private_and_never_replaced_or_shown(command, tmp_path):
    assert (
        command("token", "ada")
        == "ada.token holds the token, which is secret; name ada.pub in the policy"
    )
    token = Path("ada.token").read_text().strip()
    assert stat.S_IMODE(os.stat("ada.token").st_mode) == 0o600
    assert "ada.token exists already" in command("token", "ada", code=2)
    assert Path("ada.token").read_text().strip() == token
    Path("policy.json").write_text(policy.EXAMPLE)
    command("--identity", "ada.token", "policy", "policy.json")
    message = command("--identity", token, "list", code=2)
    assert "expected a file as the identity, got a token" in message
    assert token not in message


def test_a_policy_has_a_largest_size_and_keys_of_known_curves(command, tmp_path):
    command("token", "ada")
    words = ("--identity", "ada.token", "policy", "policy.json")
    Path("policy.json").write_text(policy.EXAMPLE.ljust((1 << 20) + 1))
    assert "1,048,576 bytes at most" in command(*words, code=2)
    Path("policy.json").write_text(policy.EXAMPLE.ljust(1 << 20))
    command(*words)
    pair(tmp_path, "SECP256K1", "ada")
    assert "P-256" in command(*words, code=2)


def test_a_number_that_is_none_and_a_missing_report_are_refused(command, tmp_path):
    run = checkpoint(tmp_path / "run")
    for name in ("ash/0", "ash/-1", "ash/x", "ash/"):
        assert "number is an integer from 1" in command("register", name, run, code=2)
    assert command("register", "ash/1", run).startswith("ash/1 is registered")
    assert "report none.txt cannot be read" in command(
        "attest", "ash", "export", "none.txt", code=2
    )


def test_a_user_without_a_name_is_recorded_by_number(command, tmp_path, monkeypatch):
    monkeypatch.setattr(getpass, "getuser", lambda: {}["name"])
    command("register", "ash", checkpoint(tmp_path / "run"))
    assert Registry("models").find("ash").by.startswith(f"{os.getuid()}@")


def test_signing_names_the_package_that_it_lacks(command, monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives", None)
    assert "pip install cryptography" in command("token", "ada", code=2)
    assert not Path("ada.token").exists()


def test_a_folder_of_transformers_is_registered_only_as_a_checkpoint(command, tmp_path):
    pytest.importorskip("safetensors")
    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT)
    assert export([path, "--to", "hf", "--output", "folder"]) == 0
    assert "convert it with hpcai.export --from hf" in command("register", "ash", "folder", code=1)
    assert export(["folder", "--from", "hf", "--output", "back"]) == 0
    assert command("register", "ash", "back").startswith("ash/1 is registered")


def test_a_version_keeps_its_tokenizer(command, tmp_path):
    tokenizers = pytest.importorskip("tokenizers")
    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT)
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE({"a": 0, "b": 1, "ab": 2}, [("a", "b")]))
    tokenizer.save("run/tokenizer.json")
    command("register", "ash", path)
    Path("run/tokenizer.json").unlink()
    _, source = verified(Registry("models"), "ash")
    assert [*load_bundled_tokenizer(source, 256).encode("abba")] == [2, 1, 0]
