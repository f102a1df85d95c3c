"""Connections without a server behind them: clients that ask for nothing, keys of TLS, and what the
log says.
"""

import contextlib
import datetime
import fcntl
import logging.handlers
import os
import socket
import time

import pytest

from hpcai.errors import UsageError

listener = pytest.importorskip("hpcai.tools.serve.listener", exc_type=ImportError)
HALF = [b"", b"GET / HT", b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n"]
MOST = 20


async def echo(scope, receive, send):
    """Answers once the whole request is there."""
    while (message := await receive()).get("more_body"):
        pass
    if message["type"] == "http.request":
        await send(
            {"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]}
        )
        await send({"type": "http.response.body", "body": b"ok"})


@pytest.fixture
def opened(monkeypatch):
    """A server with room for about MOST connections, and a function that connects to it."""
    last = max(map(int, os.listdir("/dev/fd"))) + 2 * MOST
    monkeypatch.setattr(listener, "_descriptor_limit", lambda: last)
    http = listener.Listener(echo, "127.0.0.1", 0, {}, print)
    http.start()
    with contextlib.ExitStack() as peers:

        def connect():
            """A client's file has a high number, as if it were another process's: the server counts
            its own.
            """
            with socket.create_connection(http.socket.getsockname(), timeout=20) as low:
                peer = socket.socket(
                    fileno=fcntl.fcntl(low.fileno(), fcntl.F_DUPFD_CLOEXEC, last + 2 * MOST)
                )
            peer.settimeout(20)
            return peers.enter_context(peer)

        yield connect
        peers.close()
        http.close()


def answer(peer):
    peer.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    return peer.recv(1000).partition(b"\r\n")[0]


@pytest.mark.parametrize("sent", HALF)
def test_idle_connections_do_not_block_other_clients(opened, sent):
    for _ in range(3 * MOST):
        with contextlib.suppress(ConnectionError):
            opened().sendall(sent)
    for _ in range(3):
        assert answer(opened()) == b"HTTP/1.1 200 OK"


def test_a_header_has_to_come_within_its_time_also_after_an_answer(opened, monkeypatch):
    monkeypatch.setattr(listener, "HEADER_TIMEOUT_S", 0.3)
    for before in (False, True):
        peer = opened()
        if before:
            assert answer(peer) == b"HTTP/1.1 200 OK"
        # it is closed while the client still writes, a byte at a time
        with pytest.raises(ConnectionError):
            for byte in b"GET / HTTP/1.1\r\nX: " + b"a" * 10_000:
                peer.sendall(bytes([byte]))
                time.sleep(0.02)


def test_the_log_omits_repeats_and_disconnected_clients():
    seldom = listener.RepeatFilter()
    logger = logging.getLogger("tests.seldom")
    logger.addFilter(seldom)
    kept = logging.handlers.BufferingHandler(1000)
    logger.addHandler(kept)
    for _ in range(100):
        logger.warning("socket.send() raised exception.")
        logger.error(
            "socket.accept() out of system resource\nsocket: %s",
            3,
            exc_info=OSError(24, "Too many open files"),
        )
    assert [record.getMessage() for record in kept.buffer] == [
        "socket.accept() out of system resource: [Errno 24] Too many open files"
    ]
    assert kept.buffer[0].exc_info is None


def test_a_key_with_a_password_is_not_asked_for_at_the_terminal(tmp_path):
    x509 = pytest.importorskip("cryptography.x509")
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "a")])
    now = datetime.datetime.now(datetime.UTC)
    certificate = x509.CertificateBuilder(
        name, name, key.public_key(), 1, now, now + datetime.timedelta(1)
    ).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    kind = serialization.PrivateFormat.PKCS8
    (tmp_path / "cert").write_bytes(certificate.public_bytes(pem))
    (tmp_path / "key").write_bytes(
        key.private_bytes(pem, kind, serialization.BestAvailableEncryption(b"secret"))
    )
    tls = {
        "ssl_certfile": str(tmp_path / "cert"),
        "ssl_keyfile": str(tmp_path / "key"),
        "ssl_keyfile_password": None,
    }
    with pytest.raises(UsageError, match="--ssl-keyfile-password"):
        listener.Listener(echo, "127.0.0.1", 0, tls, print)
    http = listener.Listener(echo, "127.0.0.1", 0, tls | {"ssl_keyfile_password": "secret"}, print)
    assert http.url.startswith("https://")
    http.socket.close()
