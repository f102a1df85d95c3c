"""Signatures of models as in OpenSSF Model Signing v1.0, in its key mode, which needs no server.

A statement (in-toto) lists the files of a model with their SHA-256. An envelope (DSSE) has the
statement and its signature. A bundle (Sigstore) has the envelope and the fingerprint of the key.
The package `model-signing` reads and writes the same.

Source: https://github.com/ossf/model-signing-spec, v1.0;
    https://github.com/secure-systems-lab/dsse, protocol v1.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from hpcai.errors import CheckpointError
from hpcai.tools.registry.signing import keys

MEDIA = "application/vnd.dev.sigstore.bundle.v0.3+json"
PAYLOAD = "application/vnd.in-toto+json"
STATEMENT = "https://in-toto.io/Statement/v1"
PREDICATE = "https://model_signing/signature/v1.0"

_METHODS = ("publicKey", "x509CertificateChain", "certificate")
"""The standard's methods of signing, by their keys in a bundle's verification material."""


class SignedFiles(NamedTuple):
    """A bundle's content: the SHA-256 of each file by name, and the files that it ignores."""

    files: dict[str, str]
    ignored: tuple[str, ...]


def sign(files: Mapping[str, str], name: str, key: str) -> tuple[bytes, str]:
    """Return the bundle of a model and the fingerprint of the public key.

    Args:
        files: the SHA-256 of each file by name.
        name: of the model.
        key: a file with a private key.
    Raises: UsageError.
    """
    payload = json.dumps(_make_statement(files, name)).encode()
    signature, fingerprint = keys.sign(key, _signed_bytes(payload))
    envelope = {
        "payload": _base64(payload),
        "payloadType": PAYLOAD,
        "signatures": [{"sig": _base64(signature), "keyid": ""}],
    }
    material = {"publicKey": {"hint": fingerprint}, "tlogEntries": []}
    bundle = {"mediaType": MEDIA, "verificationMaterial": material, "dsseEnvelope": envelope}
    return json.dumps(bundle).encode(), fingerprint


def verify(raw: bytes, key: str) -> SignedFiles:
    """Return the content of a bundle after checking that the key in the file `key` signed it.

    Raises: CheckpointError if the bundle is damaged, of another kind, or signed by another key;
        UsageError for no public key.
    """
    fingerprint = keys.fingerprint(key)
    payload, signature, hint = _unpack_bundle(raw)
    if hint not in (None, fingerprint):
        raise CheckpointError(
            f"another key than that in {key} signed it (its fingerprint is {str(hint)[:64]})"
        )
    keys.verify(key, _signed_bytes(payload), signature)
    return statement(payload)


def require_form(raw: bytes) -> None:
    """Raise CheckpointError unless the bytes are a model's bundle by one of the three methods."""
    try:
        fields = json.loads(raw)
        material = fields["verificationMaterial"]
        method = next(name for name in _METHODS if name in material)
        lacks_log_entry = method == "certificate" and not material["tlogEntries"]
    except (ValueError, LookupError, TypeError, StopIteration, RecursionError):
        raise CheckpointError("the signature is not a bundle of OpenSSF Model Signing") from None
    if lacks_log_entry:
        raise CheckpointError(
            "the signature has a certificate of Sigstore, but no entry of its log"
        )
    payload, _ = _unpack_envelope(fields)
    statement(payload)  # raises for an invalid statement


def statement(payload: bytes) -> SignedFiles:
    """Return the files that a statement lists. Raises: CheckpointError."""
    try:
        fields = json.loads(payload)
        predicate = fields["predicate"]
        serialization = predicate["serialization"]
        resources = predicate["resources"]
        files = {
            str(resource["name"]): bytes.fromhex(resource["digest"]).hex() for resource in resources
        }
        subjects = [subject["digest"]["sha256"] for subject in fields["subject"]]
        statement_type = fields["_type"]
        predicate_type = fields["predicateType"]
        ignored = tuple(map(str, serialization.get("ignore_paths", ())))
        is_supported = False
        if serialization["method"] == "files":
            algorithms = {resource["algorithm"] for resource in resources}
            is_supported = algorithms | {serialization["hash_type"]} == {"sha256"}
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        raise CheckpointError("the signature has no statement about a model's files") from None
    if statement_type != STATEMENT or predicate_type != PREDICATE:
        raise CheckpointError(
            f"the signature is about something else than a model: {str(predicate_type)[:80]!r}"
        )
    if not is_supported:
        raise CheckpointError(
            "the signature is of another form: expected the SHA-256 of whole files"
        )
    has_repeated_names = len(files) != len(resources)
    model_digest = _model_digest(resource["digest"] for resource in resources)
    if has_repeated_names or subjects != [model_digest]:
        raise CheckpointError("the signature contradicts itself: its files do not make its digest")
    return SignedFiles(files, ignored)


def _make_statement(files: Mapping[str, str], name: str) -> dict[str, Any]:
    """Return the statement that is signed: each file's SHA-256, and a digest of them all."""
    resources = [
        {"name": file, "algorithm": "sha256", "digest": files[file]} for file in sorted(files)
    ]
    model_digest = _model_digest(resource["digest"] for resource in resources)
    return {
        "_type": STATEMENT,
        "subject": [{"name": name, "digest": {"sha256": model_digest}}],
        "predicateType": PREDICATE,
        "predicate": {
            "serialization": {"method": "files", "hash_type": "sha256", "allow_symlinks": False},
            "resources": resources,
        },
    }


def _model_digest(digests: Any) -> str:
    """Return the digest of a model: the SHA-256 of its files' digests, one after another."""
    return hashlib.sha256(b"".join(map(bytes.fromhex, digests))).hexdigest()


def _unpack_bundle(raw: bytes) -> tuple[bytes, bytes, str | None]:
    """Return the payload, the signature and the key's fingerprint, if any, of a key-mode bundle."""
    require_form(raw)
    fields = json.loads(raw)
    public = fields["verificationMaterial"].get("publicKey")
    if not isinstance(public, dict) or fields.get("mediaType") != MEDIA:
        raise CheckpointError(
            "the signature was not made with a key alone, or is of another version"
        )
    payload, signature = _unpack_envelope(fields)
    return payload, signature, public.get("hint")


def _unpack_envelope(fields: dict[str, Any]) -> tuple[bytes, bytes]:
    """Return the decoded payload and signature of a bundle's DSSE envelope, unverified.

    Raises: CheckpointError unless it has exactly one signature and an in-toto payload.
    """
    try:
        envelope = fields["dsseEnvelope"]
        (signature,) = envelope["signatures"]
        payload = base64.b64decode(envelope["payload"], validate=True)
        signature_bytes = base64.b64decode(signature["sig"], validate=True)
        kind = envelope["payloadType"]
    except (ValueError, LookupError, TypeError):
        raise CheckpointError("the signature has no envelope with one signature") from None
    if kind != PAYLOAD:
        raise CheckpointError(f"expected a signature of {PAYLOAD}, got one of {str(kind)[:80]!r}")
    return payload, signature_bytes


def _signed_bytes(payload: bytes) -> bytes:
    """Return the bytes that are signed: DSSE's pre-authentication encoding of a payload."""
    return b"DSSEv1 %d %s %d %s" % (len(PAYLOAD), PAYLOAD.encode(), len(payload), payload)


def _base64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()
