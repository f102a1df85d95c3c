"""What comm/transport/tls/test_network.py shares with other tests."""

import contextlib
import functools
import time

import pytest

from hpcai.comm.launch import identity
from hpcai.comm.transport.tls.network import PeerAddress, TlsNetwork
from tests.support.comm.relay import Relay

pytest.importorskip("cryptography")

CONTEXT = b"c" * 16


@functools.cache
def issued(number, key=b"k" * 32):
    return identity.issue(key)


@contextlib.contextmanager
def networks(*identities):
    made = [TlsNetwork(own) for own in identities or (issued(0), issued(1))]
    for each in made:
        each.peers = {
            peer.own.name: PeerAddress(f"rank {rank}", [("127.0.0.1", peer.listen(True))])
            for rank, peer in enumerate(made)
        }
    try:
        yield made
    finally:
        for each in made:
            each.outgoing, outgoing = {}, each.outgoing  # nothing to flush
            each.end()
            each.outgoing = outgoing
            each.abandon()


def until(condition, *polled):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        for each in polled:
            each.pump() if isinstance(each, Relay) else each.poll()
