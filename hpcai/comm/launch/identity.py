"""Encryption in transit: whether this process uses it, the job's key, and its certificate.

The job's key is a secret in a file that all ranks read. Each process derives the same certificate
authority from it, draws a private key of its own, and issues itself a certificate for a random
name. TLS 1.3 with certificates on both sides then proves that a peer has the job's key, and which
process the peer is. The job's key encrypts nothing: each connection agrees on new keys, so neither
a restart nor a renumbering of ranks repeats a nonce.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import os
import secrets
import socket
import stat
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from hpcai.comm.launch import keyed
from hpcai.common import environment, linux
from hpcai.errors import UsageError

if TYPE_CHECKING:
    import ssl

KEY_BYTES = range(32, 4097)
"""The valid lengths of a job's key."""

KEYGEN = "(umask 077; openssl rand -hex 32 > FILE)"
"""The command that makes a job's key."""


class _Choice:
    """This process's choice whether to encrypt."""

    asked = False
    """Whether the program has asked for encryption."""
    plain = False
    """Whether this process has a communicator without it."""


choice = _Choice()

clear_channel_checks: list[Callable[[], None]] = []
"""Functions that raise `refusal` if another library has a channel open that does not encrypt.

`ask` calls them.
"""


def encrypts() -> bool:
    """Return whether this process encrypts: after `ask`, or with HPCAI_ENCRYPT=1."""
    return choice.asked or (not choice.plain and environment.value_of("ENCRYPT") == "1")


def ask(encrypt: object = True) -> None:
    """Make this process encrypt if `encrypt` is True.

    Raises: UsageError if ranks have already connected without encryption, by hpcai or by PyTorch.
    """
    if not isinstance(encrypt, bool):  # the value is not shown: it may be a key
        raise UsageError(
            f"encrypt is {type(encrypt).__name__}; expected True or False. $HPCAI_JOB_KEY_FILE "
            "names the key's file"
        )
    if choice.plain and (encrypt or environment.value_of("ENCRYPT") == "1"):
        raise UsageError(
            "expected the request for encryption in the first call that starts hpcai, got it "
            "after the ranks had connected without encryption; begin with "
            "hpcai.init(encrypt=True), or start the job with HPCAI_ENCRYPT=1"
        )
    if encrypt:
        for check in clear_channel_checks:
            check()
        choice.asked = True


def refusal(subject: str, advice: str) -> UsageError:
    """Return the error for a feature that would send data without encryption."""
    return UsageError(
        f"{subject} would send data unencrypted, and this job encrypts (--encrypt, "
        f"HPCAI_ENCRYPT); {advice}"
    )


def key_file() -> Path:
    """Return the path of the job's key: $HPCAI_JOB_KEY_FILE, else ~/.config/hpcai/job.key."""
    default = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config", "hpcai", "job.key")
    return Path(os.path.expanduser(environment.value_of("JOB_KEY_FILE") or default)).absolute()


def with_encryption_env(command: Sequence[str]) -> list[str]:
    """Return a command that starts a new rank with this rank's setting.

    It holds the key's path, never the key.
    """
    if not encrypts():
        return list(command)
    return ["env", "HPCAI_ENCRYPT=1", f"HPCAI_JOB_KEY_FILE={key_file()}", *command]


def make_default_key() -> None:
    """Write a new key into the default file, unless the file exists or the user names another.

    `read_key` reports failures.
    """
    path = key_file()
    with contextlib.suppress(OSError):
        if environment.value_of("JOB_KEY_FILE") or path.exists():
            return
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=path.parent) as file:
            file.write(secrets.token_hex(32) + "\n")
            file.flush()
            os.fsync(file.fileno())
            os.link(file.name, path)  # of jobs that start together, the first one wins


def read_key(path: Path) -> bytes:
    """Return the key in a file.

    Raises: UsageError if the file is missing, open to other users, or holds no key.
    """
    try:
        mode = path.stat().st_mode
        if not stat.S_ISREG(mode):
            raise UsageError(f"the job's key {path} is not a regular file; make one: {KEYGEN}")
        if mode & 0o077:
            raise UsageError(
                f"expected a job's key that only its owner can use, got mode {mode & 0o777:o}: "
                f"chmod 600 {path}"
            )
        with path.open("rb") as file:
            key = file.read(KEY_BYTES.stop + 2).strip()  # enough to tell a key that is too long
    except OSError as error:
        raise UsageError(
            f"the job's key {path} cannot be read ({error.strerror}); all hosts need the same "
            f"file. Name a file in $HPCAI_JOB_KEY_FILE; this command makes one: {KEYGEN}"
        ) from None
    if len(key) not in KEY_BYTES:
        got = "more" if len(key) >= KEY_BYTES.stop else len(key)
        raise UsageError(
            f"expected a job's key of {KEY_BYTES[0]} to {KEY_BYTES[-1]} bytes in {path}, got "
            f"{got}; run {KEYGEN}"
        )
    return key


class Identity(NamedTuple):
    """A process's name and its TLS contexts.

    address_key: authenticates the addresses that processes exchange at their start.
    """

    name: str
    client: ssl.SSLContext
    server: ssl.SSLContext
    address_key: bytes


@functools.cache
def own() -> Identity:
    """Return this process's identity. Raises: UsageError."""
    return issue(read_key(key_file()))


def issue(key: bytes) -> Identity:
    """Return a new identity under a job's key.

    Raises: UsageError without the package cryptography.
    """
    import ssl

    name = secrets.token_hex(16)
    authority, credentials = _certificates(keyed.digest(key, b"hpcai certificate authority"), name)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.num_tickets = 0  # every connection makes a full handshake
    # OpenSSL reads a path; no disk gets the key
    with open(linux.memfd_create("hpcai-certificate"), "wb", buffering=0) as file:
        file.write(credentials)
        for context in (client, server):
            context.check_hostname = False  # callers compare `peer_name`
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(cadata=authority)
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return Identity(name, client, server, keyed.digest(key, b"hpcai addresses"))


def peer_name(connection: ssl.SSLSocket) -> str:
    """Return the name in the certificate that the peer has presented."""
    certificate: Any = connection.getpeercert()
    _, common_name = certificate["subject"][0][0]
    return common_name


def secured(connection: socket.socket, server_side: bool = False) -> socket.socket:
    """Return a blocking connection to a process of the job, under TLS if this process encrypts.

    Raises: OSError.
    """
    if not encrypts():
        return connection
    context = own().server if server_side else own().client
    return context.wrap_socket(connection, server_side=server_side)


def _certificates(seed: bytes, name: str) -> tuple[bytes, bytes]:
    """Derive the certificate authority from the seed, and issue a certificate for this name.

    Returns: the authority's certificate (DER), and a new private key with its certificate (PEM).
    """
    try:
        from cryptography import x509
        from cryptography.hazmat.primitives import serialization
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    except ImportError:
        raise UsageError(
            "encryption needs the package cryptography: pip install cryptography"
        ) from None
    authority = Ed25519PrivateKey.from_private_bytes(seed)
    private = Ed25519PrivateKey.generate()
    pem = serialization.Encoding.PEM

    def certificate(subject: str, key: Ed25519PrivateKey) -> x509.Certificate:
        """Return a certificate for this name and key, signed by the authority."""
        issuer_name = x509.Name.from_rfc4514_string("CN=hpcai job")
        subject_name = x509.Name.from_rfc4514_string(f"CN={subject}")
        # the hosts' clocks do not matter
        validity_period = datetime.datetime(1970, 1, 1), datetime.datetime(9999, 12, 31)
        builder = x509.CertificateBuilder(
            issuer_name,
            subject_name,
            key.public_key(),
            x509.random_serial_number(),
            *validity_period,
        )
        constraints = x509.BasicConstraints(ca=key is authority, path_length=None)
        return builder.add_extension(constraints, critical=True).sign(authority, None)

    private_pem = private.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return (
        certificate("hpcai job", authority).public_bytes(serialization.Encoding.DER),
        private_pem + certificate(name, private).public_bytes(pem),
    )
