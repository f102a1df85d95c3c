"""Free ports for programs that need a port number.

The system may give a port of its ephemeral range to any connection meanwhile.
"""

import contextlib
import random
import socket
from pathlib import Path

EPHEMERAL_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def free_ports(count):
    """Return distinct unused ports, outside the ephemeral range if possible."""
    first, last = (
        map(int, EPHEMERAL_RANGE.read_text().split())
        if EPHEMERAL_RANGE.exists()
        else (32768, 60999)
    )
    ports = range(10_000, 1 << 16)
    left = [port for port in ports if not first <= port <= last] or list(ports)
    free = []
    with contextlib.ExitStack() as stack:
        while len(free) < count:
            port = random.SystemRandom().choice(left)
            probe = stack.enter_context(socket.socket())
            with contextlib.suppress(OSError):
                probe.bind(("127.0.0.1", port))
                free.append(port)
    return free
