"""Joining the verdicts of all ranks into a few lines that name the hosts which differ."""

from __future__ import annotations

import socket
from collections.abc import Iterator

from hpcai.comm.communicator import Communicator
from hpcai.comm.launch.naming import host_list
from hpcai.common.text import counted

Verdict = tuple[str, bool]
"""A description, and whether all is well."""

Finding = tuple[str, str, bool]
"""The name of a check, and its verdict."""

HostsByVerdict = dict[Verdict, frozenset[str]]

MAX_VERDICTS = 4
"""How many different verdicts of one check are shown."""

NAMED_HOSTS = 32
"""How many names of hosts, or ranges of names, a line shows."""


def by_hosts(
    comm: Communicator, name: str, verdict: Verdict | None, must_agree: bool = False
) -> Iterator[Finding]:
    """Yield a finding for each different verdict, the most common first. Collective.

    Args:
        name: the name of the check.
        verdict: None on ranks that have none, such as all but one rank of a node.
        must_agree: whether a verdict other than the most common one is a fault.
    """
    local_hosts_by_verdict = {} if verdict is None else {verdict: frozenset([socket.gethostname()])}
    yield from lines(name, comm.allreduce_object(local_hosts_by_verdict, merged), must_agree)


def merged(a: HostsByVerdict, b: HostsByVerdict) -> HostsByVerdict:
    """Return the hosts of each verdict of both."""
    return a | {verdict: hosts | a.get(verdict, frozenset()) for verdict, hosts in b.items()}


def lines(name: str, hosts: HostsByVerdict, must_agree: bool = False) -> Iterator[Finding]:
    """Yield the findings of `by_hosts`. Faults are shown rather than other differences."""
    if not hosts:
        return

    def most_common_first(verdict: Verdict) -> tuple[int, bool, Verdict]:
        _, ok = verdict
        return -len(hosts[verdict]), not ok, verdict

    usual, *others = sorted(hosts, key=most_common_first)
    others.sort(key=lambda verdict: verdict[1])  # by `ok`, so that faults come first
    text, ok = usual
    if others:
        text += f" (on {counted(len(hosts[usual]), 'host')})"
    yield name, text, ok

    for text, ok in others[: MAX_VERDICTS - 1]:
        where = host_list(hosts[text, ok], NAMED_HOSTS)
        yield "  but", f"on {where}: {text}", ok and not must_agree
    if hidden := others[MAX_VERDICTS - 1 :]:
        where = host_list((host for verdict in hidden for host in hosts[verdict]), NAMED_HOSTS)
        all_ok = all(ok for _, ok in hidden)
        yield (
            "  but",
            f"on {where}: {counted(len(hidden), 'other result')}",
            all_ok and not must_agree,
        )
