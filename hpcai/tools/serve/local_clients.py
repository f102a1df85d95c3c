"""Whom a server without keys and without a policy answers: the programs of its own user.

Loopback alone protects nothing. All users of a node reach it, and so does every web page in a
browser, on this machine or behind an SSH tunnel.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import struct
from typing import Any

from hpcai.tools.serve.errors import HttpError

Address = tuple[str, int | None]

SOCKET_TABLES = ("/proc/net/tcp", "/proc/net/tcp6")


def is_loopback(host: str) -> bool:
    """Return whether a name or an address always means this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def check(scope: dict[str, Any]) -> None:
    """Raise HttpError unless an ASGI request comes from this user, and from no foreign web page."""
    headers = {name: value.decode("latin-1") for name, value in scope["headers"]}
    host = headers.get(b"host", "localhost")
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    origin = headers.get(b"origin")
    # A page's own DNS name may resolve to 127.0.0.1, and then Host and Origin agree.
    if not is_loopback(name):
        expected = "requests for localhost, got another Host"
    elif origin is not None and origin.partition("://")[2] != host:
        expected = "requests of its own page, got another Origin"
    elif scope["state"]["client_user"]() != os.geteuid():
        expected = "requests of the user who started it"
    else:
        return
    raise HttpError(
        403, f"this server has no key, so it expected {expected}; start it with --key-file FILE"
    )


def user_of(client: Address | None, server: Address | None) -> int | None:
    """Return the user id of the client's end of a connection within this machine, if known."""
    if client is None or server is None:
        return None
    # Twice, since Linux may skip a row while other sockets come and go.
    for table in SOCKET_TABLES * 2:
        ends = [_as_listed(end, table.endswith("6")) for end in (client, server)]
        with contextlib.suppress(FileNotFoundError), open(table) as rows:
            for row in rows:
                _, local, remote, _, _, _, _, user, _, inode, *_ = row.split()
                # A socket that its process has closed has no inode, and may be listed as root's.
                if [local, remote] == ends and inode != "0":
                    return int(user)
    return None


def _as_listed(address: Address, is_ipv6: bool) -> str:
    """Return an address as Linux lists it: in words of 32 bits, in the machine's byte order."""
    host, port = address
    if is_ipv6 and ":" not in host:  # Java's clients reach IPv4 through sockets of IPv6
        host = f"::ffff:{host}"
    words = struct.iter_unpack("=I", ipaddress.ip_address(host).packed)
    return "".join(f"{word:08X}" for (word,) in words) + f":{port:04X}"
