"""The text of a stall report, which tells slow ranks from dead ones by the ranks' answers.

A rank is *silent* if it was asked and gave no answer, and *late* if the reporting rank's call waits
for it. Ranks with the same answer share a line, so that a report of thousands stays readable.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from hpcai.comm.launch.naming import MAX_ENTRIES, host_list, rank_ranges
from hpcai.comm.watchdog.answers import (
    LEFT,
    SILENT_HOST,
    UNASKED,
    RankAnswer,
    detail,
    is_at_work,
    listens,
    waited_s,
    waits,
)
from hpcai.comm.watchdog.stacks import GROUP_MAKERS
from hpcai.common.text import counted

SILENT_HOSTS = 256
"""How many names, or ranges of names, are shown of the hosts that give no answer.

The limit is high because users copy the names to `sbatch --exclude`.
"""

GROUPS = 16
"""How many different answers are shown; ranks with the same answer are shown together."""

ENDED = ("gone", "Z", "X")
"""States of a process that has ended."""

GPU_WITHIN = "within"
GPU_BEHIND = "behind"
"""States of a GPU: within a collective, or still at the work that was queued before one."""


def late(answers: Mapping[int, RankAnswer], comm: Any) -> list[int]:
    """Return the world ranks of this communicator that were asked and wait in no collective.

    A rank that waits for a message has not reached the collective, so it is late too. A rank that
    was not asked is never blamed.
    """
    path = list(comm.path)
    members = set(comm.transport.ranks)
    return [
        rank
        for rank, answer in sorted(answers.items())
        if rank in members and answer.state != UNASKED
        if not any(call["path"] == path and "peer" not in call for call in waits(answer))
    ]


def behind_peer(answers: Mapping[int, RankAnswer], peer: int) -> int:
    """Return the rank at the end of the messages for which `peer` waits; `peer` in a cycle.

    In a pipeline the peer often only waits for its own peer, and is not the cause.
    """
    rank = peer
    # No chain is longer than the number of ranks, unless it is a cycle.
    for _ in answers:
        peers = [call["peer"] for call in waits(answers[rank]) if call.get("peer") in answers]
        if not peers:
            return rank
        rank = peers[0]
    return peer


def is_silent(answer: RankAnswer) -> bool:
    """Return whether a rank, or its host, was asked and gave no answer."""
    return answer.snapshot is None and answer.state != UNASKED


def seems_ended(answer: RankAnswer) -> bool:
    """Return whether the rank's process has ended, or refuses connections on another host.

    A process's state is visible only on its own host, so elsewhere a failed connection is the only
    sign.
    """
    if answer.snapshot is not None or answer.state:
        return answer.state in ENDED
    # A rank without a port is never reached, however healthy it is.
    return not answer.reached and listens(answer)


def descriptions(answers: Mapping[int, RankAnswer], late: Sequence[int]) -> list[str]:
    """Return lines that describe each rank, the likely causes first."""
    by_host = has_other_hosts(answers.values())
    groups = causes_first(answers, late)
    lines = hung_gpus(answers)
    lines += [f"{name(answers, ranks, by_host)}: {text}" for text, ranks in groups[:GROUPS]]
    if len(groups) > GROUPS:
        lines.append(f"and {len(groups) - GROUPS} other answers, not shown")
    return lines


def report(
    answers: Mapping[int, RankAnswer], late: Sequence[int], timeout_s: float, deadlock: str = ""
) -> list[str]:
    """Return the `descriptions`, and lines that advise the user. deadlock: the verdict, if any."""
    lines = descriptions(answers, late)
    if _is_cut_off(answers):
        lines.append(
            "no other host could be reached: the cause may be this host's network, or a firewall "
            "between the nodes"
        )
    alive = [rank for rank in late if answers[rank].snapshot is not None]
    # No timeout ends a deadlock, so the advice to wait longer would mislead.
    if deadlock:
        lines.append(deadlock)
    elif alive:
        they_are = "they are" if len(alive) > 1 else "it is"
        lines.append(
            f"{rank_ranges(alive)} answered, so {they_are} alive; if only slow, wait longer than "
            f"{timeout_s:g} s: --stall-timeout of hpcai.train, or $HPCAI_TIMEOUT_S"
        )
    return lines


def hung_gpus(answers: Mapping[int, RankAnswer]) -> list[str]:
    """Return a line that names the GPUs which have not reached their collective, if any.

    Hosts only queue GPU work, so the hosts' stacks do not show which GPU the others wait for.
    """
    ranks = [rank for rank in sorted(answers) if detail(answers[rank], "gpu") == GPU_BEHIND]
    if not ranks:
        return []
    return [
        f"the GPU of {name(answers, ranks, has_other_hosts(answers.values()))} has not reached the "
        "call: it hangs in earlier work, or is slow; see nvidia-smi and dmesg there"
    ]


def causes_first(
    answers: Mapping[int, RankAnswer], late: Sequence[int], short: bool = False
) -> list[tuple[str, list[int]]]:
    """Return `grouped` of the silent ranks, the late ranks, the ranks at work, and the rest.

    A late rank may itself wait for a silent rank in another communicator. Reports show only the
    first groups, so this order keeps the likely cause from being cut off.
    """
    is_late = set(late)
    ranks_by_kind: list[list[int]] = [[], [], [], []]
    for rank, answer in sorted(answers.items()):
        kinds = (is_silent(answer), rank in is_late, is_at_work(answer), True)
        ranks_by_kind[kinds.index(True)].append(rank)
    return [group for ranks in ranks_by_kind for group in grouped(answers, ranks, short)]


def has_other_hosts(answers: Iterable[RankAnswer]) -> bool:
    """Return whether any of these ranks runs on another host than this process.

    If none does, naming the host in each line would add nothing.
    """
    return bool(_hosts(answers) - {socket.gethostname()})


def name(answers: Mapping[int, RankAnswer], ranks: Sequence[int], by_host: bool) -> str:
    """Return ranks as text, such as "ranks 128-255 on node1".

    by_host: whether their hosts are named.
    """
    hosts = name_hosts(answers, ranks) if by_host else ""
    return f"{rank_ranges(ranks)} on {hosts}" if hosts else rank_ranges(ranks)


def name_hosts(answers: Mapping[int, RankAnswer], ranks: Sequence[int]) -> str:
    """Return the hosts of these ranks as text; empty if they are unknown."""
    hosts = _hosts(answers[rank] for rank in ranks)
    # Silent hosts are named nearly in full, for `sbatch --exclude`. The first rank stands for all,
    # since ranks are normally grouped by their answer.
    names = host_list(hosts, SILENT_HOSTS if is_silent(answers[ranks[0]]) else MAX_ENTRIES)
    return f"{counted(len(hosts), 'host')} ({names})" if len(hosts) > 1 else names


def _hosts(answers: Iterable[RankAnswer]) -> set[str]:
    return {answer.process.host for answer in answers if answer.process is not None}


def _is_cut_off(answers: Mapping[int, RankAnswer]) -> bool:
    """Return whether several hosts accepted no connection, and only the reporter's own did.

    That many hosts fail at once is less likely than a fault of the reporter's own network. A single
    unreached host may simply be down, and a host is up if any of its ranks was reached.
    """
    reached = _hosts(answer for answer in answers.values() if answer.reached)
    # Any other state, such as "gone" or UNASKED, explains the silence without the network.
    unreached = _hosts(
        answer
        for answer in answers.values()
        if not answer.reached and answer.state in ("", SILENT_HOST)
    )
    return len(reached) == 1 and len(unreached - reached) > 1


def grouped(
    answers: Mapping[int, RankAnswer], ranks: Iterable[int], short: bool = False
) -> list[tuple[str, list[int]]]:
    """Return (text, ranks) for each different answer.

    Ranks that wait in the same call share a text, with their longest wait.
    """
    by_text: dict[str, list[int]] = {}
    for rank in ranks:
        by_text.setdefault(_describe(answers[rank], short), []).append(rank)
    return [
        (_fill_placeholders(template, [answers[rank] for rank in group]), group)
        for template, group in by_text.items()
    ]


def _fill_placeholders(text: str, answers: list[RankAnswer]) -> str:
    """Fill the placeholders in a text of `_describe` for these answers.

    Times, process ids and hosts are filled in only after grouping, since they differ between ranks
    that are otherwise alike.
    """
    if answers[0].snapshot is not None:
        # Not `format`: the text has file and thread names, which may contain braces.
        return text.replace("{waited}", f"{max(map(waited_s, answers)):.1f} s")
    process = answers[0].process
    subject = f"process {process.pid} on {process.host}" if process else "its process"
    host = process.host if process else "its host"
    # Ranks that share a line have different process ids, and perhaps different hosts.
    if len(answers) > 1:
        subject = "each rank's process"
    if len(_hosts(answers)) > 1:
        host = "each host"
    return text.format(subject=subject, host=host)


def _describe(answer: RankAnswer, short: bool) -> str:
    """Return one rank's answer as text, with the placeholders {waited}, {subject} and {host}.

    short: for the warning of one line, which has no room for stacks.
    """
    snapshot = answer.snapshot
    if snapshot is None:
        return _describe_silent(answer)
    if not is_at_work(answer):
        return f"waiting {{waited}} in {_name_call(waits(answer)[0])}"
    foreign = detail(answer, "foreign")
    if short and foreign:
        return f"waiting in {foreign}"
    # If a call of a rank at work waits, that call is in the background, and the place where the
    # program computes tells more.
    if short and snapshot["calls"] and not waits(answer):
        return f"alive, in {_name_call(snapshot['calls'][0])}"
    if short:
        locations = (location for _, lines in snapshot["stacks"] for location in lines)
        return f"alive and at work at {next(locations, 'an unknown place')}"
    made = snapshot["made"]
    # PyTorch's count includes NCCL's collectives, which no communicator sees.
    if in_torch := detail(answer, "collectives"):
        made = sum(in_torch.values())
    text = f"alive and at work (collectives called so far: {made:,})"
    if foreign:
        text = f"waiting in {foreign}"
    for thread, lines in snapshot["stacks"]:
        text += f"\n  in {thread}: " + "\n    called by ".join(lines)
    return text


def _name_call(call: Mapping[str, Any]) -> str:
    """Return a call with its ranks and its place in the program."""
    # While a group is made, the ranks are those of hpcai's internal call, not of the new group.
    ranks = "" if call["text"] in GROUP_MAKERS else f" of {call['ranks']}"
    place = f" at {call['place']}" if call["place"] else ""
    return f"{call['text']}{ranks}{place}"


def _describe_silent(answer: RankAnswer) -> str:
    """Describe the probable state of a rank that gave no answer.

    A process state is certain, so it is tested before the guesses from whether a connection was
    accepted.
    """
    state = answer.state
    if state == UNASKED:
        return "not asked: the report ran out of time or descriptors"
    if state in ("T", "t"):
        return f"frozen: {{subject}} is stopped (state {state}, as by SIGSTOP)"
    if state == LEFT:
        return "ended: {subject} has called MPI_Finalize or reached the end of its program"
    if state in ENDED:
        return "dead: {subject} has ended"
    if state == "D":
        return "frozen in I/O: {subject} waits for a device (state D)"
    if answer.process is not None and not answer.process.port:
        # SILENT_HOST is hpcai's own word, and no state of a process.
        known = f"; {{subject}} is in state {state}" if state not in ("", SILENT_HOST) else ""
        return f"silent: it could open no socket by which to answer{known}"
    if state == SILENT_HOST and answer.reached:
        return (
            "frozen or overloaded: {host} takes calls, but none of the ranks that were tried there "
            "answers"
        )
    if state == SILENT_HOST:
        return (
            "host down or unreachable: no connection to any of the ranks that were tried on {host}"
        )
    if state:
        return (
            f"silent: {{subject}} lives (state {state}) but does not answer; native code may keep "
            "Python's lock"
        )
    if answer.reached:
        return "frozen or overloaded: {host} takes calls, but {subject} does not answer"
    return "dead or unreachable: no connection to {subject}"
