"""A server without keys answers only its own user, and no foreign web page."""

import contextlib
import http.client
import os
import socket

import pytest

from hpcai.errors import UsageError
from hpcai.tools.serve import local_clients
from hpcai.tools.serve.settings import Settings

server = pytest.importorskip("hpcai.tools.serve.server", exc_type=ImportError)


@contextlib.contextmanager
def listening(**options):
    _, listener = server._open_http(Settings(port=0, **options), 1, None)
    listener.start()
    yield listener.socket.getsockname()[1]
    listener.close()


@pytest.fixture(scope="module")
def port():
    with listening() as port:
        yield port


def status(port, path="/v2", host="127.0.0.1", **headers):
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=60)) as connection:
        connection.request("GET", path, headers=headers)
        return connection.getresponse().status


@pytest.mark.parametrize(
    "headers, expected",
    [
        ({}, 200),
        ({"Host": "localhost:9000", "Origin": "http://localhost:9000"}, 200),  # an SSH tunnel
        ({"Host": "[::1]:9000"}, 200),
        ({"Host": "page.example:8000", "Origin": "http://page.example:8000"}, 403),
        ({"Host": "localhost.page.example"}, 403),
        ({"Origin": "http://page.example"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
    ],
)
def test_foreign_pages_are_refused(port, headers, expected):
    assert status(port, **headers) == expected


def test_another_user_gets_only_the_health(port, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    paths = ("/v2", "/metrics", "/v2/health/live")
    assert [status(port, path) for path in paths] == [403, 403, 200]


def test_a_key_admits_any_user_and_host(monkeypatch, tmp_path):
    (tmp_path / "keys").write_text("dummy\n")
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with listening(key_file=str(tmp_path / "keys")) as port:
        assert status(port, Host="proxy.example", Authorization="Bearer dummy") == 200


def test_other_hosts_need_a_key(monkeypatch):
    monkeypatch.setattr(server.listener, "Listener", None)  # no port is opened
    with pytest.raises(UsageError, match="expected --key-file or a policy"):
        server._open_http(Settings(host="0.0.0.0"), 1, None)


@pytest.mark.parametrize(
    "bound, called", [("127.0.0.1",) * 2, ("127.0.0.1", "::ffff:127.0.0.1"), ("::1",) * 2]
)
def test_the_user_of_a_connection_is_known_until_it_closes(bound, called):
    family = socket.AF_INET6 if ":" in bound else socket.AF_INET
    with contextlib.ExitStack() as sockets:
        try:
            listener = sockets.enter_context(socket.create_server((bound, 0), family=family))
            address = bound, listener.getsockname()[1]
            client = sockets.enter_context(socket.create_connection((called, address[1])))
        except OSError:
            pytest.skip("needs IPv6")
        accepted, peer = listener.accept()
        sockets.enter_context(accepted)
        assert local_clients.user_of(peer[:2], address) == os.geteuid()
        client.close()
        assert local_clients.user_of(peer[:2], address) is None
