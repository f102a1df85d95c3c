"""Signatures with elliptic-curve keys in PEM files: NIST's P-256, P-384 and P-521, each with the hash function of its length."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

from hpcai.core.text import one_line
from hpcai.errors import CheckpointError, UsageError

KEYGEN = "openssl ecparam -name prime256v1 -genkey -noout -out key.pem; openssl ec -in key.pem -pubout -out key.pub"
"""The commands that generate a key pair."""


def sign(path: str, message: bytes) -> tuple[bytes, str]:
    """Return the signature of a message by the private key in that file, and the fingerprint of its public key.

    Raises: UsageError if the file holds no such key.
    """
    key = _read(path, "private")
    signature: bytes = key.sign(message, _algorithm(key))
    return signature, _fingerprint(key.public_key())


def require_private(path: str) -> None:
    """Raise UsageError if the file holds no private key that can sign."""
    _read(path, "private")


def fingerprint(path: str) -> str:
    """Return the SHA-256 of a public key's PEM text, by which bundles name keys. Raises: UsageError."""
    return _fingerprint(_read(path, "public"))


def verify(path: str, message: bytes, signature: bytes) -> None:
    """Raise CheckpointError unless the public key in `path` verifies the signature; UsageError if the file holds no key."""
    from cryptography.exceptions import InvalidSignature

    key = _read(path, "public")
    try:
        key.verify(signature, message, _algorithm(key))
    except InvalidSignature:
        raise CheckpointError(f"the signature does not match the key in {path}") from None


def _read(path: str, kind: str) -> Any:
    try:
        from cryptography.hazmat.primitives import serialization
        from cryptography.hazmat.primitives.asymmetric import ec
    except ImportError:
        raise UsageError("signatures need the package cryptography: pip install cryptography") from None
    if Path(path).exists() and not Path(path).is_file():
        raise UsageError(f"the {kind} key {path} is no regular file; it is read more than once, so it cannot be a pipe")
    try:
        raw = Path(path).read_bytes()
    except OSError as error:
        raise UsageError(f"the {kind} key {path} cannot be read: {error.strerror}") from None
    try:
        key = serialization.load_pem_private_key(raw, None) if kind == "private" else serialization.load_pem_public_key(raw)
    except (ValueError, TypeError, UnicodeError) as error:  # TypeError: the key has a password
        reason = "a private key" if kind == "public" and b"PRIVATE KEY" in raw else one_line(error)
        raise UsageError(f"{path} is not a {kind} key in PEM without a password ({reason}); make a pair: {KEYGEN}") from None
    if not isinstance(getattr(key, "curve", None), (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)):
        raise UsageError(f"{path} is not an elliptic-curve key of P-256, P-384 or P-521; make a pair: {KEYGEN}")
    return key


def _algorithm(key: Any) -> Any:
    """Return ECDSA with the hash function of the curve's length, as in Sigstore's bundles."""
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec

    return ec.ECDSA({256: hashes.SHA256(), 384: hashes.SHA384(), 521: hashes.SHA512()}[key.curve.key_size])


def _fingerprint(key: Any) -> str:
    from cryptography.hazmat.primitives import serialization

    pem = key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(pem).hexdigest()
