"""The link of a host of two_hosts.sh."""

from __future__ import annotations

from pathlib import Path


def sent_bytes() -> int:
    """Return the bytes that this host has sent, with TCP's headers; 0 without such a link."""
    counter = Path("/sys/class/net/eth0/statistics/tx_bytes")
    return int(counter.read_text()) if counter.exists() else 0


def bytes_per_s(rate: str) -> float:
    """Return a rate as tc spells it, in bytes.

    >>> bytes_per_s("1gbit"), bytes_per_s("300mbit")
    (125000000.0, 37500000.0)
    """
    return float(rate[:-4]) * {"mbit": 1e6, "gbit": 1e9}[rate[-4:]] / 8


def ring_seconds(nbytes: float, hosts: int, rate: str) -> float:
    """Return the least time in which hosts all-gather or reduce-scatter an array of this size.

    >>> ring_seconds(125e6, 4, "1gbit")
    0.75
    """
    return nbytes * (hosts - 1) / hosts / bytes_per_s(rate)
