"""Routes: the processes behind the ranks of an encrypted communicator, and their requests.

The first route needs MPI once, for the processes' names and addresses. Each record is signed with
the job's key. The hash of all records is the route's context, which every message includes, so
ranks that were shown different records exchange nothing. The routes of splits, groups and survivors
derive from the first route without a message.
"""

from __future__ import annotations

import atexit
import functools
import hashlib
import hmac
import json
import os
import secrets
import time
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.comm.base import descriptors
from hpcai.comm.base.protocols import start_expected
from hpcai.comm.checking import checks
from hpcai.comm.launch import host, identity, keyed
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.transport.mpi.requests import AGREEMENT
from hpcai.comm.watchdog import background, stacks, timeouts
from hpcai.common.text import counted, printable
from hpcai.common.xp import Array
from hpcai.errors import (
    HpcaiError,
    IntegrityError,
    RankFailed,
    RankMismatch,
    UsageError,
)

if TYPE_CHECKING:
    from hpcai.comm.transport.tls.network import TlsNetwork

RECORD_BYTES = 2048
"""The length of a process's record."""

ADDRESSES = 16
"""The maximum number of addresses in a record."""

SPIN_S = 0.0002
"""How long a wait polls after the last progress, before it sleeps until bytes can move."""

SLEEP_S = 0.001
"""The longest such sleep."""

ENDING_S = 1.0
"""How long to wait for the job's abort after a connection has ended; the peer may have said why."""

CONFIRMATION_S = 20.0
"""If ranks survive failures, how long to wait instead for MPI to confirm that the peer failed."""

PROBING_TAG = 31996
"""A tag that no MPI message has."""


class Route:
    """The process names of an MPI communicator in rank order, and the context of its messages."""

    def __init__(self, network: TlsNetwork, names: Sequence[str], context: bytes):
        self.network = network
        self.names = names
        self.context = context
        self._derived = Counter[bytes]()

    def among(self, members: Sequence[int], purpose: object) -> Route:
        """Return a new route of these ranks. They all call it, equally often for each purpose."""
        key = _hash(self.context, repr((purpose, list(members))).encode())
        self._derived[key] += 1
        names = [self.names[rank] for rank in members]
        return Route(self.network, names, context=_hash(key, b"%d" % self._derived[key]))

    def require_position(self, rank: int, size: int) -> None:
        """Raise IntegrityError unless MPI gives this process its place in the route.

        Nobody authenticates MPI's messages.
        """
        if size != len(self.names) or self.names[rank] != self.network.own.name:
            raise IntegrityError(
                f"MPI made {self.network.describe(self.network.own.name)} a member of another "
                "group than agreed"
            )

    def close(self) -> None:
        """End all requests of this route with RankFailed, now and later."""
        self.network.cancel(self.context)


class TlsRequest:
    """A send or receive over a route.

    watchdog/stacks.py reads `transport`, `activity` and `key` of a wait.
    """

    def __init__(
        self, transport: Any, x: Array, peer: int | None, tag: int, activity: str, receives: bool
    ):
        """Start the send or the receive.

        Args:
            transport: an MpiTransport with a route.
            peer: a rank of the transport; None receives from any rank.
        """
        from hpcai.comm.transport.tls.matching import Transfer

        self.transport = transport
        self.activity = activity
        self._ended = False
        self.key = None if peer is None else (activity, 0, x.nbytes, peer, tag)
        self._route: Route = transport.route
        self._network = self._route.network
        self._nbytes = x.nbytes
        self._member = transport.MPI.ANY_SOURCE if peer is None else transport.members[peer]
        if not x.flags.forc or (receives and not x.flags.writeable):
            required = "contiguous, writeable" if receives else "contiguous"
            raise ValueError(f"{activity} expected a {required} array")
        name = None if peer is None else self._route.names[self._member]
        self._transfer = Transfer(
            x.ravel("K").view(np.uint8).data, name, (self._route.context, tag)
        )
        self._raise_failure()
        transport.in_flight[0] += 1
        if receives:
            self._network.receive(self._transfer)
        else:
            self._network.send(self._transfer)

    @property
    def nbytes(self) -> int:
        """The length of the complete message."""
        return self._transfer.nbytes

    @property
    def source(self) -> int:
        """The transport's rank that sent the complete message."""
        return self.transport.members.index(self._route.names.index(self._transfer.peer))

    def done(self) -> bool:
        """Move the bytes that can move without waiting, and return whether the request is complete.

        Raises: as `wait`.
        """
        return self._advance(0.0)

    @stacks.waits
    def wait(self) -> None:
        """Move bytes until the request is complete.

        Raises: IntegrityError; RankFailed; RankMismatch (the message is too long); StallError if no
            byte moves until the timeout.
        """
        if self._advance(0.0):
            return
        transport = self.transport
        events_before = self._network.moved
        with timeouts.TimedWait(transport, for_late=self.activity == AGREEMENT) as wait:
            waited_s = 0.0
            while True:
                spins = waited_s < SPIN_S and not background.computing
                if self._advance(0.0 if spins else SLEEP_S):
                    return
                if transport.expected:
                    start_expected(transport.expected)
                if self._network.moved == events_before and waited_s < SPIN_S:
                    os.sched_yield()
                elif self._network.moved != events_before and self._is_moving():
                    wait.moved()
                events_before = self._network.moved
                waited_s = wait.seconds()
                if waited_s > transport.timeout_s:
                    raise timeouts.stall_error(transport, self.activity, transport.missing)

    def _is_moving(self) -> bool:
        """Return whether a connection with the peer is within a message.

        Other traffic must not keep a stalled wait alive.
        """
        peer = self._transfer.peer or ""
        incoming = self._network.incoming.get(peer)
        outgoing = self._network.outgoing.get(peer)
        is_receiving = incoming is not None and incoming.message is not None
        is_sending = outgoing is not None and bool(outgoing.pieces)
        return is_receiving or is_sending

    def _advance(self, wait_s: float) -> bool:
        """Poll the network for up to `wait_s`, and return whether the transfer is complete."""
        if self._ended:
            return True
        if not self._transfer.complete:
            self._network.poll(wait_s)
        if not self._transfer.complete:
            self._raise_failure()
            self._watch_peer()
            return False
        self._ended = True
        self.transport.in_flight[0] -= 1
        if self._transfer.nbytes > self._nbytes:
            raise RankMismatch(
                f"rank {self._rank} receives {counted(self._nbytes, 'byte')}, but a longer "
                "message came"
            )
        return True

    @property
    def _rank(self) -> int:
        return self.transport.ranks[self.transport.rank]

    def _raise_failure(self) -> None:
        """Raise the network's error if it has failed, or RankFailed if this route was closed."""
        if self._network.failure is not None:
            kind, text = self._network.failure
            raise kind(text)
        if self._route.context in self._network.matcher.closed:
            raise RankFailed(
                f"another rank failed while rank {self._rank} waited in "
                f"{self.activity}{self.transport.advice}"
            )

    def _watch_peer(self) -> None:
        """Let MPI progress and report failed ranks; raise if the peer's connection has ended."""
        transport = self.transport
        survives = ulfm.enabled()
        if (survives or transport.family.has_host) and not transport.MPI.Is_finalized():
            with transport.failing(self.activity):
                transport.comm.Iprobe(self._member, PROBING_TAG)  # raises if the peer has failed
        peer = self._transfer.peer
        if peer not in self._network.lost:
            return
        since, reason = self._network.lost[peer]
        if time.monotonic() - since > (CONFIRMATION_S if survives else ENDING_S):
            text = (
                f"rank {self._rank} waited in {self.activity} for {self._network.describe(peer)}, "
                f"but {reason}"
            )
            # If MPI knows of no failure, a recovery would keep the peer and meet the same
            # connection again.
            raise IntegrityError(text) if survives else RankFailed(text)


def meet(comm: Any) -> Route:
    """Return the route of the processes of an mpi4py communicator. Collective.

    Raises: on all ranks, UsageError if a key is missing or differs, or if a process cannot listen.
    """
    from hpcai.comm.transport.tls.network import STRANGERS, PeerAddress

    # Bytes, since a pickle from MPI's unauthenticated connections could run code.
    own_network = _hash(host.network_id().encode())
    networks = bytearray(len(own_network) * comm.size)
    comm.Allgather(own_network, networks)
    is_local = networks == own_network * comm.size
    try:
        network = _network()
        process = host.this_process(network.listen(is_local))
        record = _signed_record(network, process)
    except HpcaiError as error:
        # A signature of zeros marks an error message.
        record = bytes(keyed.DIGEST_BYTES) + str(error).encode(errors="replace")
        record = record.ljust(RECORD_BYTES)[:RECORD_BYTES]
    table = bytearray(RECORD_BYTES * comm.size)
    comm.Allgather(record, table)
    records = [bytes(table[at : at + RECORD_BYTES]) for at in range(0, len(table), RECORD_BYTES)]
    _require_signed(records, record, comm.rank)
    names = []
    for rank, other in enumerate(records):
        name, _nonce, *fields, addresses = json.loads(other[keyed.DIGEST_BYTES :])
        remote = host.Process(*fields, tuple(addresses))  # type: ignore[call-arg]
        description = f"rank {rank} (process {remote.pid} on {printable(remote.host)})"
        network.peers.setdefault(name, PeerAddress(description, _endpoints(remote, process)))
        names.append(name)
    # a connection is made when a peer is first addressed
    descriptors.make_room(2 * len(network.peers) + STRANGERS)
    return Route(network, names, _hash(*records))


def _signed_record(network: TlsNetwork, process: host.Process) -> bytes:
    """Return this process's name, a nonce and its addresses as JSON, after their signature."""
    *fields, addresses = process
    record = [network.own.name, secrets.token_hex(16), *fields, addresses[:ADDRESSES]]
    text = json.dumps(record).encode().ljust(RECORD_BYTES - keyed.DIGEST_BYTES)
    return keyed.digest(network.own.address_key, text) + text


def _require_signed(records: Sequence[bytes], this_record: bytes, this_rank: int) -> None:
    """Raise UsageError if a rank has sent an error, or a record signed with another key."""
    if records[this_rank] != this_record:
        raise IntegrityError(f"the address of rank {this_rank} was changed on its way through MPI")
    for rank, record in enumerate(records):
        if not any(record[: keyed.DIGEST_BYTES]):
            problem = printable(record[keyed.DIGEST_BYTES :].decode(errors="replace").strip())
            if len(set(records)) > 1:
                problem = f"rank {rank}: {problem}"
            raise _on_all_ranks(UsageError(problem))
    key = identity.own().address_key
    unsigned = []
    for rank, record in enumerate(records):
        signature = record[: keyed.DIGEST_BYTES]
        if not hmac.compare_digest(signature, keyed.digest(key, record[keyed.DIGEST_BYTES :])):
            unsigned.append(rank)
    if unsigned:
        message = (
            f"expected the job's key of rank {this_rank} ({identity.key_file()}) on all ranks, "
            f"got another key on {checks.name_ranks(unsigned)}, or their addresses were changed "
            "on the way; copy the file to all hosts"
        )
        raise _on_all_ranks(UsageError(message))


def _on_all_ranks(error: HpcaiError) -> HpcaiError:
    error.everywhere = True
    return error


@functools.cache
def _network() -> TlsNetwork:
    """Return this process's network. Raises: UsageError."""
    from hpcai.comm.transport.tls.network import TlsNetwork

    network = TlsNetwork(identity.own())
    atexit.register(network.end)
    os.register_at_fork(after_in_child=network.abandon)
    return network


def _endpoints(remote: host.Process, local: host.Process) -> list[tuple[str, int]]:
    """Return where to try a process."""
    if remote.boot == local.boot and remote.addresses == local.addresses[:ADDRESSES]:
        return [("127.0.0.1", remote.port)]
    return remote.remote_endpoints(local)


def _hash(*parts: bytes) -> bytes:
    return hashlib.sha256(b"".join(parts)).digest()[:16]
