import os
import random
import shutil

import pytest

from hpcai import run_threads
from hpcai.checkpoint.format import BrokenCheckpoint
from hpcai.errors import CheckpointError
from hpcai.tools.registry import changes, pieces
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.verifying import verified
from tests.support.registry.bundle import pair
from tests.support.registry.checkpoints import checkpoint


@pytest.fixture
def signed(tmp_path, monkeypatch):
    """A registry with a signed version, the folder of its files, and the public key.

    Pieces are short, so that there are many.
    """
    monkeypatch.setattr(pieces, "PIECE_BYTES", 1000)
    monkeypatch.setattr("hpcai.tools.registry.copying.PIECE_BYTES", 1000)
    private, public = pair(tmp_path)
    registry = Registry(tmp_path / "models")
    version = changes.register(registry, "ash", checkpoint(tmp_path / "run"), private)
    return registry, registry.folder / "versions" / version.folder / "model", public


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_ranks_divide_the_check_and_all_read_checked_bytes(signed, ranks):
    registry, folder, public = signed
    outcomes = run_threads(
        ranks, lambda comm: verified(registry, "ash", public, comm)[1].read_full("params", 0)
    )
    assert all((outcome == outcomes[0]).all() for outcome in outcomes)
    shard = next(folder.glob("*.safetensors"))
    raw = bytearray(shard.read_bytes())
    raw[-1] ^= 1
    shard.write_bytes(raw)

    def refused(comm):
        with pytest.raises(CheckpointError, match="not what was registered"):
            verified(registry, "ash", public, comm)
        return True

    assert run_threads(ranks, refused) == [True] * ranks


def test_each_changed_byte_is_noticed(signed):
    registry, folder, public = signed
    draw = random.Random(0)
    files = sorted(folder.iterdir())
    for i in range(int(os.environ.get("HPCAI_TORTURE", 100))):
        file = files[i % len(files)]
        raw = file.read_bytes()
        at = draw.randrange(len(raw))
        bit = 1 << draw.randrange(8)
        file.write_bytes(raw[:at] + bytes([raw[at] ^ bit]) + raw[at + 1 :])
        with pytest.raises(CheckpointError, match=r"not what was registered"):
            verified(registry, "ash", public if i % 2 else None)
        file.write_bytes(raw)
    verified(registry, "ash", public)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda shard: (shard.parent / "more").write_text(""), "more was added"),
        (lambda shard: shard.unlink(), "is missing"),
        (lambda shard: shard.rename(shard.with_name("z.safetensors")), "is missing"),
        (
            lambda shard: (
                shard.rename(shard.parents[1] / "x"),
                shard.symlink_to(shard.parents[1] / "x"),
            ),
            "not a regular file",
        ),
        (lambda shard: (shard.unlink(), shard.mkdir()), "not a regular file"),
        (lambda shard: shard.write_bytes(shard.read_bytes() + b"\0"), "another size"),
        (lambda shard: (shard.parent / "pieces.json").unlink(), "pieces.json"),
        (lambda shard: (shard.parent / "pieces.json").write_text("{}"), "pieces.json"),
        (lambda shard: shard.parent.with_name("model.sig").unlink(), "not signed"),
        (lambda shard: shutil.rmtree(shard.parent), "pieces.json"),
    ],
)
def test_other_files_than_those_that_were_signed_are_refused(signed, change, message):
    registry, folder, public = signed
    change(next(folder.glob("*.safetensors")))
    with pytest.raises(CheckpointError, match=message):
        verified(registry, "ash", public)


def test_later_reads_are_checked_again(signed):
    registry, folder, public = signed
    _, source = verified(registry, "ash", public)
    shard = next(folder.glob("*.safetensors"))
    raw = shard.read_bytes()
    shard.write_bytes(bytes(len(raw)))
    with pytest.raises(BrokenCheckpoint, match="differs from what was registered"):
        source.read_full("params", 0)
    shard.write_bytes(raw)
    source.read_full("params", 0)


def test_a_key_that_did_not_sign_takes_nothing(signed, tmp_path):
    registry, _, _ = signed
    with pytest.raises(CheckpointError, match="another key"):
        verified(registry, "ash", pair(tmp_path, name="stranger")[1])
    changes.register(registry, "ash", checkpoint(tmp_path / "second", 1))
    with pytest.raises(CheckpointError, match="not signed"):
        verified(registry, "ash", pair(tmp_path, name="stranger")[1])


def test_the_package_signs_versions_too(signed):
    signing = pytest.importorskip("model_signing")
    registry, folder, public = signed
    signing.verifying.Config().use_elliptic_key_verifier(public_key=public).verify(
        folder, folder.with_name("model.sig")
    )
    signer = signing.signing.Config().use_elliptic_key_signer(
        private_key=public.replace(".pub", ".pem")
    )
    signer.sign(folder, folder.with_name("model.sig"))
    verified(registry, "ash", public)
