"""The outcome of asking a rank what it is doing, and the form in which such answers are relayed.

A *contact* is a rank that asks the ranks of its node on behalf of another node (directory.py). A
*snapshot* is a rank's description of its calls and stacks (stacks.py), and a *detail* is one named
value in a snapshot.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from hpcai.comm.launch.host import Process

LEFT = "left"
"""The state of a rank that has announced the end of its program."""

UNASKED = "unasked"
"""The state of a rank that was not asked, since the time or the descriptors ran out.

It is a state of its own so that a report does not call such a rank dead.
"""

SILENT_HOST = "silent host"
"""The state of all ranks of a node whose contacts gave no answer, if it has further ranks.

Only the contacts' addresses are known, so the report can speak of the host but not of each rank.
"""


class RankAnswer(NamedTuple):
    """The outcome of asking a rank.

    Attributes:
        snapshot: the rank's answer (stacks.snapshot), or None.
        reached: whether the rank's host accepted the connection. The kernel accepts for a frozen
            process too, so this tells a frozen rank from a dead one.
        state: the kernel's letter for the process's state, "gone", or one of the states above.
            Empty if unknown, since only the process's own host can see the state.
        process: the rank's process. For a rank of another node that has answered or was not asked,
            the contact's process, which is enough to name the host.
    """

    snapshot: dict[str, Any] | None
    reached: bool = False
    state: str = ""
    process: Process | None = None


def waits(answer: RankAnswer) -> list[dict[str, Any]]:
    """Return the calls in which a rank waits; none if it gave no answer.

    A call whose "waited_s" is 0 is running but not waiting, so its rank may be the late one.
    """
    if not answer.snapshot:
        return []
    return [call for call in answer.snapshot["calls"] if call["waited_s"]]


def listens(answer: RankAnswer) -> bool:
    """Return whether the rank's watchdog has a port at which it can be asked.

    A rank that could open no socket never answers, so its silence says nothing about its health.
    """
    return bool(answer.process and answer.process.port)


def is_at_work(answer: RankAnswer) -> bool:
    """Return whether a rank's program makes progress, instead of waiting for other ranks.

    A program that computes beside a waiting background call is at work, and so part of no deadlock,
    unless its main thread waits in another library ("foreign").
    """
    computes = detail(answer, "computes") and not detail(answer, "foreign")
    # A silent rank shows no waits either, and must not pass for one at work.
    return bool(answer.snapshot and (computes or not waits(answer)))


def detail(answer: RankAnswer, name: str) -> Any:
    """Return one of `stacks.details` of a rank; None if it has none, or gave no answer."""
    return (answer.snapshot or {}).get("details", {}).get(name)


def packed(answers: Mapping[int, RankAnswer]) -> list[dict[str, Any]]:
    """Return the answers of a node's ranks as JSON values, for the contact to relay.

    Ranks in the same situation share one entry, so that the reply stays short however many ranks
    the node has. The entry is that of the longest wait, which is the time that a report shows.
    """
    groups: dict[str, list[int]] = {}
    for rank in sorted(answers, key=lambda rank: -waited_s(answers[rank])):
        groups.setdefault(_group_key(rank, answers[rank]), []).append(rank)
    return [{"ranks": ranks, **answers[ranks[0]]._asdict()} for ranks in groups.values()]


def unpacked(entries: list[dict[str, Any]], contact: Process) -> dict[int, RankAnswer]:
    """Return the answers that `packed` has made on this contact's node."""
    answers = {}
    for entry in entries:
        # An entry with a snapshot may stand for many ranks, so only its host is meaningful. A
        # silent rank has an entry of its own, and the report names its process.
        process = contact if entry["snapshot"] else Process(*entry["process"])
        answer = RankAnswer(entry["snapshot"], entry["reached"], entry["state"], process)
        answers.update(dict.fromkeys(entry["ranks"], answer))
    return answers


def waited_s(answer: RankAnswer) -> float:
    """Return the seconds of the wait that a report shows of a rank."""
    # The first wait, since that is the call which findings.py names.
    return next((call["waited_s"] for call in waits(answer)), 0.0)


def _group_key(rank: int, answer: RankAnswer) -> str:
    """Return a string that is equal for ranks that a report describes in the same words.

    A report shows no stacks of waiting ranks, so these must not split a group.
    """
    if answer.snapshot is None:
        # Never grouped, since each silent rank's process id must reach the report.
        return str(rank)
    # No two ranks have waited equally long, so only whether they wait is compared.
    calls = [call | {"waited_s": bool(call["waited_s"])} for call in answer.snapshot["calls"]]
    details = answer.snapshot.get("details")
    if not is_at_work(answer):
        return json.dumps([calls, details])
    return json.dumps([calls, details, answer.snapshot["stacks"], answer.snapshot["made"]])
