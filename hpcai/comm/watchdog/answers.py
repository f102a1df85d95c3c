"""The outcome of asking a rank, and the form in which a node's contact relays those of its node."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from hpcai.comm.launch.host import Process

LEFT = "left"
"""The state of a rank that has announced the end of its program."""

UNASKED = "unasked"
"""The state of a rank that was not asked, since the time or the descriptors ran out."""

SILENT_HOST = "silent host"
"""The state of all ranks of a node whose contacts gave no answer, if it has further ranks.

Nothing is known of those.
"""


class RankAnswer(NamedTuple):
    """The outcome of asking a rank.

    Attributes:
        snapshot: its answer (stacks.snapshot), or None.
        reached: whether its host accepted the connection.
        state: its process's state if that is known, or one of the states above.
        process: its process. For a rank of another node that has answered or was not asked, that
            of the node's contact.
    """

    snapshot: dict[str, Any] | None
    reached: bool = False
    state: str = ""
    process: Process | None = None


def waits(answer: RankAnswer) -> list[dict[str, Any]]:
    """Return the calls in which a rank waits; none if it gave no answer."""
    if not answer.snapshot:
        return []
    return [call for call in answer.snapshot["calls"] if call["waited_s"]]


def listens(answer: RankAnswer) -> bool:
    """Return whether the rank's watchdog has a port at which it can be asked."""
    return bool(answer.process and answer.process.port)


def is_at_work(answer: RankAnswer) -> bool:
    """Return whether a rank's program goes on. A call of it may wait in the background."""
    computes = detail(answer, "computes") and not detail(answer, "foreign")
    return bool(answer.snapshot and (computes or not waits(answer)))


def detail(answer: RankAnswer, name: str) -> Any:
    """Return one of `stacks.details` of a rank; None if it has none, or gave no answer."""
    return (answer.snapshot or {}).get("details", {}).get(name)


def packed(answers: Mapping[int, RankAnswer]) -> list[dict[str, Any]]:
    """Return the answers as JSON values.

    Ranks in the same situation share the entry of the one that has waited longest.
    """
    groups: dict[str, list[int]] = {}
    for rank in sorted(answers, key=lambda rank: -waited_s(answers[rank])):
        groups.setdefault(_group_key(rank, answers[rank]), []).append(rank)
    return [{"ranks": ranks, **answers[ranks[0]]._asdict()} for ranks in groups.values()]


def unpacked(entries: list[dict[str, Any]], contact: Process) -> dict[int, RankAnswer]:
    """Return the answers that `packed` has made on this contact's node."""
    answers = {}
    for entry in entries:
        process = contact if entry["snapshot"] else Process(*entry["process"])
        answer = RankAnswer(entry["snapshot"], entry["reached"], entry["state"], process)
        answers.update(dict.fromkeys(entry["ranks"], answer))
    return answers


def waited_s(answer: RankAnswer) -> float:
    """Return the seconds of the wait that a report shows of a rank."""
    return next((call["waited_s"] for call in waits(answer)), 0.0)


def _group_key(rank: int, answer: RankAnswer) -> str:
    """Return a string that is equal for ranks that a report describes in the same words.

    A report shows no stacks of waiting ranks.
    """
    if answer.snapshot is None:
        return str(rank)
    calls = [call | {"waited_s": bool(call["waited_s"])} for call in answer.snapshot["calls"]]
    details = answer.snapshot.get("details")
    if not is_at_work(answer):
        return json.dumps([calls, details])
    return json.dumps([calls, details, answer.snapshot["stacks"], answer.snapshot["made"]])
