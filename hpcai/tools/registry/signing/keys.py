"""Signatures with elliptic-curve keys in PEM files.

The curves are NIST's P-256, P-384 and P-521, each with the hash function of its length.

A token is a short string from which a P-256 key is derived, so a policy holds only public keys.
There a public key is a string too: the lines of its PEM file, joined.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import os
import re
import secrets
from pathlib import Path
from typing import Any

from hpcai.common.text import one_line
from hpcai.errors import CheckpointError, UsageError

KEYGEN = (
    "openssl ecparam -name prime256v1 -genkey -noout -out key.pem; openssl ec -in key.pem -pubout "
    "-out key.pub"
)
"""The commands that generate a key pair."""

TOKEN = re.compile(r"hpcai_[0-9a-f]{64}")
_PUBLIC_TEXT = re.compile(r"[A-Za-z0-9+/]{120,212}={0,2}")


class Credential:
    """A user's private key, from a file with a key in PEM or with a token.

    public: its public key as text.

    Raises: UsageError.
    """

    def __init__(self, path: str):
        self._key = _read_key(path, "private", tokens=True)
        self.public = _as_text(self._key.public_key())

    def sign(self, message: bytes) -> str:
        """Return the signature of a message, as text."""
        return base64.b64encode(self._key.sign(message, _algorithm(self._key))).decode()


def make_token(name: str) -> tuple[str, str]:
    """Write a new token to NAME.token and its public key to NAME.pub, and return both paths.

    Only its owner can read the token's file.

    Raises: UsageError if either file exists; OSError.
    """
    token = f"hpcai_{secrets.token_hex(32)}"
    token_path = f"{name}.token"
    public_path = f"{name}.pub"
    public = _pem(_key_of_token(token).public_key())
    for path in (token_path, public_path):
        if os.path.lexists(path):
            raise UsageError(f"{path} exists already; choose another name, or remove the file")
    _write_new(token_path, f"{token}\n".encode(), mode=0o600)
    _write_new(public_path, public, mode=0o666)
    return token_path, public_path


def _write_new(path: str, content: bytes, mode: int) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)


def public_text_of_token(token: str) -> str:
    """Return the public key of a token, as text; empty if the string is not a token."""
    return _as_text(_key_of_token(token).public_key()) if TOKEN.fullmatch(token) else ""


def public_text(key: str, folder: Path) -> str:
    """Return a public key as text. key: such a text, or the path of a PEM file from `folder`.

    Raises: UsageError, ValueError.
    """
    if _PUBLIC_TEXT.fullmatch(key):
        return _as_text(_from_text(key))
    return _as_text(_read_key(str(folder / key), "public"))


def has_signed(public: str, message: bytes, signature: str) -> bool:
    """Return whether this public key verifies the signature.

    Raises: ValueError for a text that is not a key or not a signature.
    """
    key = _from_text(public)
    from cryptography.exceptions import InvalidSignature

    try:
        key.verify(base64.b64decode(signature, validate=True), message, _algorithm(key))
    except InvalidSignature:
        return False
    return True


def sign(path: str, message: bytes) -> tuple[bytes, str]:
    """Sign a message with the private key in a file; return the signature and key fingerprint.

    Raises: UsageError if the file holds no such key.
    """
    key = _read_key(path, "private")
    signature: bytes = key.sign(message, _algorithm(key))
    return signature, _fingerprint(key.public_key())


def require_private(path: str) -> None:
    """Raise UsageError if the file holds no private key that can sign."""
    _read_key(path, "private")


def fingerprint(path: str) -> str:
    """Return the SHA-256 of a public key's PEM text, by which bundles name keys.

    Raises: UsageError.
    """
    return _fingerprint(_read_key(path, "public"))


def verify(path: str, message: bytes, signature: bytes) -> None:
    """Check a signature with the public key in a file.

    Raises: CheckpointError if it does not match; UsageError if the file holds no key.
    """
    from cryptography.exceptions import InvalidSignature

    key = _read_key(path, "public")
    try:
        key.verify(signature, message, _algorithm(key))
    except InvalidSignature:
        raise CheckpointError(f"the signature does not match the key in {path}") from None


def _library() -> tuple[Any, Any]:
    """Return cryptography's modules serialization and ec. Raises: UsageError."""
    try:
        from cryptography.hazmat.primitives import serialization
        from cryptography.hazmat.primitives.asymmetric import ec
    except ImportError:
        raise UsageError(
            "signatures need the package cryptography: pip install cryptography"
        ) from None
    return serialization, ec


def _key_of_token(token: str) -> Any:
    _, ec = _library()
    digest = int.from_bytes(hashlib.sha256(token.encode()).digest())
    secret = 1 + (digest >> 1)  # above 0, and below the order of the curve
    return ec.derive_private_key(secret, ec.SECP256R1())


def _has_supported_curve(key: Any) -> bool:
    _, ec = _library()
    return isinstance(getattr(key, "curve", None), (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1))


@functools.lru_cache(1024)
def _from_text(public: str) -> Any:
    serialization, _ = _library()
    key = serialization.load_der_public_key(base64.b64decode(public))
    if not _has_supported_curve(key):
        raise ValueError("expected an elliptic-curve key of P-256, P-384 or P-521")
    return key


def _as_text(key: Any) -> str:
    """Return a public key as one line: its PEM text without the BEGIN and END lines."""
    return "".join(_pem(key).decode().splitlines()[1:-1])


def _read_key(path: str, kind: str, tokens: bool = False) -> Any:
    """Return the "private" or "public" key in a file, which with `tokens` may hold a token."""
    serialization, _ = _library()
    if Path(path).exists() and not Path(path).is_file():
        raise UsageError(
            f"the {kind} key {path} is not a regular file; it is read more than once, so it cannot "
            "be a pipe"
        )
    try:
        raw = Path(path).read_bytes()
    except OSError as error:
        raise UsageError(f"the {kind} key {path} cannot be read: {error.strerror}") from None
    if tokens:
        token = raw.decode("latin-1").strip()
        if TOKEN.fullmatch(token):
            return _key_of_token(token)
    try:
        if kind == "private":
            key = serialization.load_pem_private_key(raw, None)
        else:
            key = serialization.load_pem_public_key(raw)
    except (ValueError, TypeError, UnicodeError) as error:  # TypeError: the key has a password
        reason = "a private key" if kind == "public" and b"PRIVATE KEY" in raw else one_line(error)
        raise UsageError(
            f"{path} is not a {kind} key in PEM without a password ({reason}); make a pair: "
            f"{KEYGEN}"
        ) from None
    if not _has_supported_curve(key):
        raise UsageError(
            f"{path} is not an elliptic-curve key of P-256, P-384 or P-521; make a pair: {KEYGEN}"
        )
    return key


def _algorithm(key: Any) -> Any:
    """Return ECDSA with the hash function of the curve's length, as in Sigstore's bundles."""
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec

    hash_by_size = {256: hashes.SHA256(), 384: hashes.SHA384(), 521: hashes.SHA512()}
    return ec.ECDSA(hash_by_size[key.curve.key_size])


def _fingerprint(key: Any) -> str:
    return hashlib.sha256(_pem(key)).hexdigest()


def _pem(key: Any) -> bytes:
    serialization, _ = _library()
    return key.public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
