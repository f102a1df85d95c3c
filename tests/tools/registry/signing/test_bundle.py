"""The judge is the package `model-signing`, by those who wrote the standard, and the standard's own
vectors.
"""

import base64
import hashlib
import json
from pathlib import Path

import pytest

from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.registry.signing import bundle, keys
from tests.support.registry.bundle import pair

pytest.importorskip("cryptography")
VECTORS = Path(__file__).parents[5] / "shared/data/specs/oms-v1.0"
CURVES = ("SECP256R1", "SECP384R1", "SECP521R1")


def model(folder):
    """A folder of three files, and their digests."""
    model_folder = folder / "model"
    model_folder.mkdir()
    files = {"b.bin": b"weights" * 1000, "a.json": b"{}", "B.txt": b""}
    for name, content in files.items():
        (model_folder / name).write_bytes(content)
    return model_folder, {
        name: hashlib.sha256(content).hexdigest() for name, content in files.items()
    }


@pytest.mark.parametrize("curve", CURVES)
def test_hpcai_and_model_signing_verify_each_others_signatures(tmp_path, curve):
    signing = pytest.importorskip("model_signing")
    (private, public), (folder, files) = pair(tmp_path, curve), model(tmp_path)
    raw, fingerprint = bundle.sign(files, "model", private)
    (tmp_path / "ours.sig").write_bytes(raw)
    judge = signing.verifying.Config().use_elliptic_key_verifier(public_key=public)
    judge.verify(folder, tmp_path / "ours.sig")
    signing.signing.Config().use_elliptic_key_signer(private_key=private).sign(
        folder, tmp_path / "theirs.sig"
    )
    theirs = (tmp_path / "theirs.sig").read_bytes()
    assert bundle.verify(theirs, public).files == bundle.verify(raw, public).files == files
    assert (
        fingerprint
        == keys.fingerprint(public)
        == json.loads(theirs)["verificationMaterial"]["publicKey"]["hint"]
    )
    (folder / "a.json").write_text("[]")
    with pytest.raises(ValueError, match="mismatch"):
        judge.verify(folder, tmp_path / "ours.sig")


@pytest.mark.skipif(not VECTORS.is_dir(), reason="the standard's test vectors are not here")
def test_the_vectors_of_the_standard():
    def judged(name):
        for path in sorted((VECTORS / name).glob("*.json")):
            try:
                bundle.require_form(path.read_bytes())
                yield path.name, True
            except CheckpointError:
                yield path.name, False

    for name, valid in (("valid", True), ("invalid", False), ("invalid-payload", False)):
        fields = dict(judged(name))
        assert fields
        assert set(fields.values()) == {valid}, fields


@pytest.mark.skipif(not VECTORS.is_dir(), reason="the standard's schemas are not here")
def test_bundles_fit_the_schemas_of_the_standard(tmp_path):
    jsonschema = pytest.importorskip("jsonschema")
    referencing = pytest.importorskip("referencing")
    schemas = {
        path.name.partition(".")[0]: json.loads(path.read_text())
        for path in VECTORS.glob("*.schema.json")
    }
    known = referencing.Registry().with_resources(
        (schema["$id"], referencing.Resource.from_contents(schema)) for schema in schemas.values()
    )
    raw, _ = bundle.sign(model(tmp_path)[1], "model", pair(tmp_path)[0])
    fields = json.loads(raw)
    for name, value in (
        ("bundle", fields),
        ("statement", json.loads(base64.b64decode(fields["dsseEnvelope"]["payload"]))),
    ):
        jsonschema.Draft202012Validator(schemas[name], registry=known).validate(value)


def test_other_keys_and_changed_statements_are_refused(tmp_path):
    (private, public), (_, files) = pair(tmp_path), model(tmp_path)
    _, stranger = pair(tmp_path, name="stranger")
    raw, _ = bundle.sign(files, "model", private)
    with pytest.raises(CheckpointError, match="another key"):
        bundle.verify(raw, stranger)
    fields = json.loads(raw)
    fields["verificationMaterial"]["publicKey"]["hint"] = keys.fingerprint(stranger)
    with pytest.raises(CheckpointError, match="does not match the key"):
        bundle.verify(json.dumps(fields).encode(), stranger)
    fields = json.loads(raw)
    payload = base64.b64decode(fields["dsseEnvelope"]["payload"]).replace(b"b.bin", b"c.bin")
    fields["dsseEnvelope"]["payload"] = base64.b64encode(payload).decode()
    with pytest.raises(CheckpointError, match="does not match the key"):
        bundle.verify(json.dumps(fields).encode(), public)


@pytest.mark.parametrize(
    "change",
    [
        lambda text: text["predicate"]["resources"].pop(),
        lambda text: text["predicate"]["resources"].append(text["predicate"]["resources"][0]),
        lambda text: text["predicate"]["resources"][0].update(digest="zz"),
        lambda text: text["predicate"]["resources"][0].update(algorithm="md5"),
        lambda text: text["predicate"]["serialization"].update(method="shards"),
        lambda text: text.update(predicateType="https://example.com"),
        lambda text: text.update(subject=[]),
        lambda text: text.clear(),
    ],
)
def test_statements_that_contradict_themselves_are_refused(tmp_path, change):
    raw, _ = bundle.sign(model(tmp_path)[1], "model", pair(tmp_path)[0])
    text = json.loads(base64.b64decode(json.loads(raw)["dsseEnvelope"]["payload"]))
    bundle.statement(json.dumps(text).encode())
    change(text)
    with pytest.raises(CheckpointError, match="the signature"):
        bundle.statement(json.dumps(text).encode())


def test_keys_of_the_wrong_kind_are_refused_in_one_line(tmp_path):
    (private, public), (other, _) = pair(tmp_path), pair(tmp_path, "ed25519", "other")
    (tmp_path / "text").write_text("no key")
    for call in (
        lambda: keys.require_private(public),
        lambda: keys.require_private(other),
        lambda: keys.require_private(str(tmp_path / "text")),
        lambda: keys.require_private(str(tmp_path / "none")),
        lambda: keys.fingerprint(private),
    ):
        with pytest.raises(UsageError) as caught:
            call()
        assert "\n" not in str(caught.value)
