"""The watchdog's thread, which tells other ranks what this rank is doing.

So a rank that times out can report the cause.

Answers go over TCP, not MPI, since MPI may be what hangs. A question begins with a digest of the
answering side's challenge under a key that rank 0 draws and MPI distributes. A peer without the key
gets no answer. The request that follows, and the answer, are JSON of limited length. In a job that
encrypts, the key, questions and answers travel over TLS.

A rank asks the ranks of its own node itself. For another node it asks one contact there
(directory.py), which asks its node and sees the states of its processes. If that contact is silent,
the next one is tried.

Every step has a timeout, so a report takes seconds even if ranks are dead. Between questions the
thread sleeps; every few seconds it checks whether this rank has waited long enough for a warning.

Each communicator of a host program (guest.py) has its own watch, by which a rank also tells its
neighbors of its end.
"""

from __future__ import annotations

import atexit
import contextlib
import errno
import hmac
import json
import os
import secrets
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from hpcai.comm.base import descriptors
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.launch import identity, keyed
from hpcai.comm.launch.host import Process, process_state, shares_loopback, this_process
from hpcai.comm.watchdog import askers, directory, stacks
from hpcai.comm.watchdog.answers import (
    LEFT,
    SILENT_HOST,
    UNASKED,
    RankAnswer,
    listens,
    packed,
    unpacked,
)
from hpcai.common import log
from hpcai.common.integers import ceil_div

CONNECT_S = 0.5
"""The timeout of connecting to an address."""

ANSWER_S = 1.0
"""The timeout of each part of a question, and of telling a neighbor of this rank's end."""

QUESTION_S = 0.3
"""The timeout of a question that has begun to arrive.

It is short because one thread answers all questions, and a caller that says nothing blocks it.
"""

REPORT_S = 3.0
"""The timeout of all steps of asking one rank."""

AGAIN_S = 4.0
"""The timeout of the second question to silent ranks: on a busy machine a second is short."""

SURVEY_S = 30.0
"""The timeout of asking many ranks. By the timeouts above, 1,000 frozen nodes take 24 s."""

ASKERS = 128
"""The number of ranks or nodes that are asked at the same time.

Each takes a thread and a socket. With far fewer, asking many frozen nodes would outlast SURVEY_S.
"""

BACKLOG = 128
"""The connections that may wait while the watchdog's one thread answers another."""

RELAYS = 16
"""The number of questions for its node that a contact relays at the same time; the rest wait."""

LENGTH_BYTES = 4
"""The size of the length that precedes a request."""

NODE_BYTES = 1 << 22
"""The longest answer for a node."""

ANSWER_BYTES = 1 << 16
"""The longest request, and the longest answer of one rank, for which stacks.py limits snapshots."""
STOPPED = ("T", "t")
"""The kernel's letters for a process that was stopped, as by SIGSTOP or a debugger."""

RECHECK_S = 1.0
"""The delay before frozen ranks are checked again, since a suspended job resumes rank by rank."""

ENDING_S = 2.0
"""How long to wait for killed ranks to end."""

LATE_S = 0.25
"""A process that oversleeps by this many seconds may have been stopped itself."""


class Watch:
    """The watchdog of one process: it answers other ranks' questions, and asks them.

    Attributes:
        processes: the ranks whose addresses this rank knows.
        left: for each rank that has announced its end, its number of calls on each communicator,
            by the communicator's path.
        job_ranks: each rank's number in MPI_COMM_WORLD, if they differ.
        look: checks this rank's waits, and returns the seconds after which to check again.
    """

    def __init__(self, world: Any, layout: NodeLayout | None = None):
        """Collective over `world`, a communicator.

        layout: its nodes; without it every rank asks all others itself.
        """
        self.layout = layout or NodeLayout.of_sizes([world.size])
        self.rank = world.rank
        self.size = world.size
        self.closed = threading.Event()
        # weak: a thread that outlives the program must not keep communicators
        self.family = world.family
        self.listener = keyed.listener(BACKLOG, shares_loopback(world.transport))
        self.pid = os.getpid()
        process = this_process(self.listener.getsockname()[1] if self.listener else 0)
        # Every rank draws one, but only rank 0's becomes the key.
        secret = secrets.token_bytes(keyed.DIGEST_BYTES)
        self.processes, self.key = directory.exchange(world.transport, self.layout, process, secret)
        self._relays = threading.Semaphore(RELAYS)
        self.left: dict[int, dict[tuple[int, ...], int]] = {}
        self.job_ranks: Sequence[int] = ()
        # A placeholder until timeouts.py sets the real check; its short pause lets that begin soon.
        self.look: Callable[[], float] = lambda: 0.2
        # A daemon, since it must answer until the very end without keeping the process alive.
        self.thread = threading.Thread(target=self._serve, daemon=True, name="hpcai watch")
        self.thread.start()

    def close(self) -> None:
        """Stop answering, and end the thread, which would keep objects alive past shutdown."""
        self.closed.set()
        if self.pid == os.getpid():  # a forked child has no thread, and shares the parent's socket
            if self.listener is not None:
                with contextlib.suppress(OSError):
                    self.listener.shutdown(socket.SHUT_RDWR)  # wakes the thread from `accept`
            # Bounded, so that a thread that is still answering cannot hold up the exit.
            self.thread.join(1.0)
        if self.listener is not None:
            self.listener.close()

    def _serve(self) -> None:
        """Answer questions, and call `look` between them when it is due."""
        while not self.closed.is_set():
            try:
                pause_s = self.look()
            except Exception:  # a rank that is being taken down
                pause_s = 5.0
            # This rank cannot be asked, but it still warns of its own waits.
            if self.listener is None:
                self.closed.wait(pause_s)
                continue
            next_check = time.monotonic() + pause_s
            while not self.closed.is_set():
                remaining_s = next_check - time.monotonic()
                if remaining_s <= 0:
                    break
                try:
                    self.listener.settimeout(remaining_s)
                    peer, _ = self.listener.accept()
                except TimeoutError:
                    break
                except OSError:  # closed, or no more descriptors
                    self.closed.wait(0.1)  # else the loop would spin
                    continue
                # Anything may connect to the port, and no bad request may end this thread.
                with contextlib.suppress(Exception):
                    self._answer(peer)

    def _answer(self, peer: socket.socket) -> None:
        """Answer on an accepted connection, and close it unless a relay thread has taken it."""
        with contextlib.ExitStack() as connections:
            connections.enter_context(peer).settimeout(QUESTION_S)
            secured = connections.enter_context(identity.secured(peer, server_side=True))
            if self._answer_question(secured):
                connections.pop_all()  # keeps the connection open

    def _answer_question(self, peer: socket.socket) -> bool:
        """Answer a question, and return whether another thread has taken over the connection."""
        # Other users can reach the port, and answers show paths and stacks. A fresh challenge keeps
        # the key off the wire and a recorded proof useless. Nothing is parsed before the proof.
        challenge = secrets.token_bytes(keyed.DIGEST_BYTES)
        peer.sendall(challenge)
        proof = keyed.receive(peer, keyed.DIGEST_BYTES, ANSWER_S)
        if not hmac.compare_digest(proof, keyed.digest(self.key, challenge)):
            return False
        length = int.from_bytes(keyed.receive(peer, LENGTH_BYTES, ANSWER_S), "little")
        request = json.loads(keyed.receive(peer, min(length, ANSWER_BYTES), ANSWER_S))
        # Three kinds: a neighbor's end (`tell_end`), a question to relay, or one about this rank.
        if LEFT in request:
            self.left[request[LEFT]] = {tuple(path): count for path, count in request["calls"]}
        elif request["ranks"]:
            threading.Thread(
                target=self._relay, args=(peer, request), daemon=True, name="hpcai ask node"
            ).start()
            return True
        else:
            peer.sendall(json.dumps(self._snapshot(request.get("only"))).encode()[:ANSWER_BYTES])
        return False

    def _send_request(self, peer: socket.socket, request: dict[str, Any], limit_s: float) -> None:
        """Meet the peer's challenge, and send a request for its `_answer_question`."""
        proof = keyed.digest(self.key, keyed.receive(peer, keyed.DIGEST_BYTES, limit_s))
        text = json.dumps(request).encode()
        peer.sendall(proof + len(text).to_bytes(LENGTH_BYTES, "little") + text)

    def _snapshot(self, only: str | None) -> dict[str, Any]:
        """Return this rank's answer. With `only` it takes no snapshot, since such questions repeat.

        The empty fields give both kinds of answers one form.
        """
        if only:
            details = {only: stacks.details.get(only, lambda: None)()}
            return {"rank": self.rank, "calls": [], "stacks": [], "made": 0, "details": details}
        return {"rank": self.rank, **stacks.snapshot(list(self.family))}

    def _relay(self, peer: socket.socket, request: dict[str, Any]) -> None:
        """Answer for ranks of this node.

        It has its own thread, since the watchdog's must keep answering meanwhile.
        """
        # The asking rank may have given up, and an uncaught error on this thread would end the job.
        with peer, self._relays, contextlib.suppress(Exception):
            peer.settimeout(request["limit_s"])
            peer.sendall(json.dumps(self._answer_for_node(request)).encode())

    def _answer_for_node(self, request: dict[str, Any]) -> dict[str, Any]:
        """Return the packed answers of the requested ranks.

        Only ranks of this node are asked, so that a relayed question is never relayed again.
        """
        local_ranks = self.layout.nodes[self.layout.node_of(self.rank)]
        ranks = set(request["ranks"]).intersection(local_ranks)
        answers = self.ask(sorted(ranks), request["limit_s"], request["only"])
        return {"rank": self.rank, "node": packed(answers)}

    def tell_end(self) -> None:
        """Tell the two neighboring ranks, if they answer, that this rank makes no more calls.

        If some ranks have ended while others wait for them, two of them are neighbors.
        """
        calls = [[comm.path, comm.calls] for comm in list(self.family)]
        neighbors = {(self.rank - 1) % self.size, (self.rank + 1) % self.size}
        # Also those whose program has ended: their exit waits until their sends are received.
        for rank in neighbors:
            process = self.processes[rank]
            # Only the two likeliest, since each unreachable address delays the exit by CONNECT_S.
            for address in self._addresses(process)[:2]:
                with (
                    contextlib.suppress(OSError),
                    socket.create_connection((address, process.port), timeout=CONNECT_S) as plain,
                    identity.secured(plain) as peer,
                ):
                    self._send_request(peer, {LEFT: self.rank, "calls": calls}, ANSWER_S)
                    break

    def _addresses(self, process: Process) -> Sequence[str]:
        """Return the addresses at which to try a process; none if it does not listen."""
        return process.seen_from(self.processes[self.rank]) if process.port else ()

    def waits_for_ended(self, comm: Any) -> bool:
        """Return whether `comm` is in a collective that a rank did not call before it ended.

        The counts are compared because a rank may end after its part of a call that others are
        still in.
        """
        ended = [calls for rank, calls in list(self.left.items()) if rank in comm.transport.ranks]
        # A communicator that the ended rank had already freed has no count, and so proves nothing.
        return any(calls.get(comm.path, comm.calls) < comm.calls for calls in ended)

    def ask(
        self, ranks: Iterable[int], limit_s: float = REPORT_S, only: str | None = None
    ) -> dict[int, RankAnswer]:
        """Ask these world ranks concurrently, and return an answer for each, which may be empty.

        Args:
            limit_s: the timeout for one rank.
            only: the one of `stacks.details` to ask for, instead of a full report. Then a rank at
                work need not read its stacks.
        """
        by_node: dict[int, list[int]] = {}
        for rank in ranks:
            by_node.setdefault(self.layout.node_of(rank), []).append(rank)
        local_ranks = by_node.pop(self.layout.node_of(self.rank), [])
        # Every rank starts as UNASKED, so that one for which no time is left is not called dead.
        answers = {
            rank: RankAnswer(None, False, UNASKED, self.processes[rank]) for rank in local_ranks
        }
        questions = [partial(self._ask_rank, rank, limit_s, only) for rank in local_ranks]
        for node, members in by_node.items():
            # Of another node only the contacts' processes are known, and one names the host.
            contact = self.processes[self.layout.nodes[node][0]]
            answers.update(dict.fromkeys(members, RankAnswer(None, False, UNASKED, contact)))
            questions.append(partial(self._ask_node, node, members, limit_s, only))
        # Concurrent questions need a socket each, and the rank may be near its limit of open files.
        # Making room lists all open files, which a single, often repeated question does not pay
        # for.
        if len(questions) > 1:
            descriptors.make_room(2 * min(ASKERS, len(questions)))
        for found in askers.run(questions, ASKERS, SURVEY_S):
            answers.update(found)
        return answers

    def ask_twice(self, ranks: Iterable[int]) -> dict[int, RankAnswer]:
        """Ask these ranks, and for AGAIN_S once more those that gave no answer and may be alive.

        A report uses it, since it must not call a rank frozen that was only busy.
        """
        answers = self.ask(ranks)
        second_answers = self.ask(
            [rank for rank, answer in answers.items() if _may_answer(answer)], AGAIN_S
        )
        for rank, answer in second_answers.items():
            # The second round may know less, as when it ran out of time. But even a silent host
            # tells more than a first round that never asked.
            says_more = answer.state not in (UNASKED, SILENT_HOST) or answers[rank].state == UNASKED
            if answer.snapshot or says_more:
                answers[rank] = answer
        return answers

    def _ask_rank(self, rank: int, limit_s: float, only: str | None) -> dict[int, RankAnswer]:
        """Ask a rank of this node. This rank answers directly, which works without a socket."""
        if rank == self.rank:
            return {rank: RankAnswer(self._snapshot(only), True, "", self.processes[rank])}
        return {rank: self._question(rank, limit_s, only=only)}

    def _ask_node(
        self, node: int, ranks: list[int], limit_s: float, only: str | None
    ) -> dict[int, RankAnswer]:
        """Ask ranks of another node through the first of its contacts that answers."""
        silent = {}
        for contact in directory.contacts(self.layout, node):
            answer = self._question(contact, limit_s, ranks, only)
            if answer.snapshot is not None:
                return unpacked(answer.snapshot["node"], self.processes[contact])
            if answer.state == UNASKED:  # out of descriptors, so no other contact would do better
                return dict.fromkeys(ranks, answer)
            silent[contact] = answer
        # If all the ranks were tried themselves, each has its own outcome. Otherwise only the host
        # can be described.
        if silent.keys() >= set(ranks):
            return {rank: silent[rank] for rank in ranks}
        # A contact that is seen to be stopped was not dialed, but shows that its host is up.
        reached = any(answer.reached or answer.state in STOPPED for answer in silent.values())
        first_process = self.processes[self.layout.nodes[node][0]]
        return dict.fromkeys(ranks, RankAnswer(None, reached, SILENT_HOST, first_process))

    def _question(
        self, rank: int, limit_s: float, relayed: Sequence[int] = (), only: str | None = None
    ) -> RankAnswer:
        """Ask a rank with a known address about itself, or about `relayed` ranks of its node."""
        process = self.processes[rank]
        state = process_state(process)
        # Dialing a stopped process would only cost a timeout.
        if state in (*STOPPED, "Z", "gone"):
            return RankAnswer(None, False, state, process)
        # Its port may be closed by now, and the report would call the rank dead.
        if rank in self.left:
            return RankAnswer(None, False, LEFT, process)
        # A third of the limit is left for the reply from the last address that is tried.
        deadline = time.monotonic() + limit_s * 2 / 3
        reached = False
        for address in self._addresses(process):
            if time.monotonic() > deadline:
                break
            try:
                connection = socket.create_connection((address, process.port), CONNECT_S)
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):  # this rank's fault
                    return RankAnswer(None, False, UNASKED, process)
                continue
            with connection:
                # A third each for the handshake of TLS, the challenge and the reply.
                connection.settimeout(limit_s / 3)
                try:
                    reply = self._converse(connection, limit_s, relayed, only)
                except TimeoutError:
                    # The process is reached but slow, and no other address would be faster.
                    reached = True
                    break
                except (OSError, ValueError):
                    # The peer hangs up if this rank was too busy to ask within QUESTION_S. That
                    # shows that the peer lives.
                    reached = True
                    continue
            # An address may lead to another host, where another rank has the same port.
            if reply["rank"] == rank:
                return RankAnswer(reply, True, "", process)
        # The state is read again, since the process may have stopped or ended during the attempts.
        return RankAnswer(None, reached, process_state(process), process)

    def _converse(
        self, connection: socket.socket, limit_s: float, relayed: Sequence[int], only: str | None
    ) -> dict[str, Any]:
        """Return the reply to a question on a new connection. Raises: OSError, ValueError."""
        with identity.secured(connection) as peer:
            request = {"ranks": list(relayed), "limit_s": limit_s, "only": only}
            self._send_request(peer, request, limit_s / 3)
            # A contact asks its ranks in rounds of ASKERS, and each round may take the whole limit.
            reply_s = limit_s * (1 + ceil_div(len(relayed), ASKERS)) if relayed else limit_s / 3
            peer.settimeout(reply_s)
            # A reply has no length in front: it ends when the peer closes the connection.
            return json.loads(keyed.receive(peer, NODE_BYTES, reply_s, exact=False))


def _may_answer(answer: RankAnswer) -> bool:
    """Return whether a rank that gave no answer is worth the second question of `ask_twice`.

    That question can delay the report by AGAIN_S, so it is not put to a rank that has no port, or
    whose state already explains its silence: stopped, waiting for a device ("D"), dead ("X", "Z",
    "gone"), or at its program's end. An unknown state, as on another host, explains nothing: on a
    busy machine even connecting can time out, and the report would call a live rank dead.
    """
    if answer.snapshot is not None or not listens(answer):
        return False
    # A rank that accepted the connection was not stopped or dead just before. Its state is one
    # later reading, and "D" may be a short read. If the rank stays stopped or dead, asking again
    # costs nothing, since `_question` does not dial such a process.
    return answer.reached or answer.state not in (*STOPPED, "D", "X", "Z", "gone", LEFT)


watch: Watch | None = None
"""This process's watch, once `start` was called."""

guests: list[Watch] = []
"""The watches of a host program's communicators."""

spare_processes: list[Process] = []
"""The processes of spare ranks. They are not watched, but a recovery waits for them."""


def frozen() -> list[Process]:
    """Return the stopped processes on this node, among the watched and the spare processes.

    The states of other hosts' processes are not visible, so those never count as stopped.
    """
    watched = [] if watch is None else watch.processes.values()
    return [
        process for process in (*watched, *spare_processes) if process_state(process) in STOPPED
    ]


def kill_frozen(activity: str) -> list[Process]:
    """Kill this node's stopped processes, wait for their end, and return them.

    An elastic job must not go on without a stopped rank, which could resume and write into shared
    memory. The processes are checked twice: if a whole job was stopped, the first process that
    resumes sees the others still stopped for a moment.

    activity: the call in which they keep others waiting, for the log.
    """
    stopped = frozen()
    if not stopped:
        return []
    _sleep_awake(RECHECK_S)
    killed = list[Process]()
    for process in stopped:
        if process_state(process) not in STOPPED:
            continue
        killed.append(process)
        log.notice(
            f"process {process.pid} is frozen and keeps others waiting in {activity}; it is ended"
        )
        with contextlib.suppress(ProcessLookupError):  # another rank killed it
            os.kill(process.pid, signal.SIGKILL)
    # A signal takes effect later, and the recovery must find the processes ended.
    deadline = time.monotonic() + ENDING_S
    while any(process_state(process) in STOPPED for process in killed):
        if time.monotonic() >= deadline:
            break
        time.sleep(0.001)
    return killed


def _sleep_awake(seconds: float) -> None:
    """Sleep, and sleep again if this process was stopped meanwhile along with the other ranks.

    Time in which all were stopped does not show that another process stays stopped. Waking up more
    than LATE_S late is the sign of such a stop.
    """
    end = float("-inf")
    while time.monotonic() > end + LATE_S:
        end = time.monotonic() + seconds
        time.sleep(seconds)


def start(world: Any) -> Watch:
    """Start and return the watch of this communicator's ranks, which replaces any earlier watch.

    Collective.
    """
    global watch
    stop()
    watch = Watch(world, world.layout)
    atexit.register(watch.close)
    return watch


def stop() -> None:
    """Stop watching and answering."""
    global watch
    if watch is not None:
        # Else atexit would keep each replaced watch alive.
        atexit.unregister(watch.close)
        watch.close()
        watch = None


def of(transport: Any) -> Watch | None:
    """Return the watch of this transport's ranks.

    A guest numbers its ranks in its own communicator, so only its own watch can ask them.
    """
    for guest in guests:
        if any(comm.transport is transport for comm in list(guest.family)):
            return guest
    return watch


def start_guest(world: Any) -> Watch:
    """Start and return a further watch, and close those whose communicators are all gone.

    Collective.

    Otherwise a host that makes many communicators would collect a thread and a port for each.
    """
    for guest in [guest for guest in guests if not guest.family]:
        guests.remove(guest)
        guest.close()
    guests.append(Watch(world, world.layout))
    return guests[-1]


def end_guests() -> None:
    """Close the watches of the host's communicators."""
    while guests:
        guests.pop().close()


os.register_at_fork(after_in_child=stop)  # a forked child must not keep the rank's port
os.register_at_fork(after_in_child=end_guests)
