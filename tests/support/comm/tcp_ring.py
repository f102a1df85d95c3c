"""What comm/transport/test_tcp_ring.py shares with other tests."""

import os
import socket


def assert_prompt_and_kept_alive(connection):
    assert not os.get_blocking(connection.fileno())
    assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 60
