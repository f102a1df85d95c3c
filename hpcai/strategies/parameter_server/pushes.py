"""The transfer of gradients from workers to servers (see synchronous.py).

If ranks share memory, a server reads the gradients in place. Otherwise a worker sends each server
its piece of a bucket, encoded if there is a codec, and a server has a buffer for one gradient of
every worker.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.comm import MESSAGE_BYTES, Communicator, Pending, message, schedule
from hpcai.common.arena import ALIGN
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array
from hpcai.compress.codec import Codec, Payload, encode_with_feedback
from hpcai.parallel.zero import Piece, back_to_back, shard_size
from hpcai.reduce import decode_into
from hpcai.strategies.strategy import PersistentArray

# The lanes of messages between workers and servers.
HEADERS = 0
ARRAYS = 1


class ServerCluster(NamedTuple):
    """The division of `comm` into servers, which are its last ranks, and workers.

    pieces: for each server, its slice of each bucket; the slices of all servers cover the flat
    layout once.
    """

    comm: Communicator
    pieces: list[list[slice]]

    @property
    def workers(self) -> int:
        """The number of workers, and the rank of the first server."""
        return self.comm.size - len(self.pieces)

    @property
    def local_slices(self) -> list[slice]:
        """The slices that this rank serves; none on a worker."""
        return self.slices_of(self.comm.rank)

    @property
    def servers(self) -> range:
        """The ranks of the servers."""
        return range(self.workers, self.comm.size)

    def slices_of(self, rank: int) -> list[slice]:
        """Return the slices that a rank serves."""
        return self.pieces[rank - self.workers] if rank >= self.workers else []


def divide_buckets(buckets: Sequence[slice], servers: int) -> list[list[slice]]:
    """Divide every bucket among the servers at cache lines, so that all work on each bucket.

    >>> divide_buckets([slice(64, 112), slice(0, 64)], 2)
    [[slice(64, 80, None), slice(0, 32, None)], [slice(80, 112, None), slice(32, 64, None)]]
    """

    def piece(bucket: slice, server: int) -> slice:
        lines = schedule.split(ceil_div(bucket.stop - bucket.start, ALIGN), servers, server)
        start = min(bucket.stop, bucket.start + ALIGN * lines.start)
        stop = min(bucket.stop, bucket.start + ALIGN * lines.stop)
        return slice(start, stop)

    return [[piece(bucket, server) for bucket in buckets] for server in range(servers)]


class PushCompression(NamedTuple):
    """How pushes are encoded.

    smallest: pieces with fewer elements are sent uncompressed.
    feedback: whether a worker keeps the residual for its next push.
    """

    codec: Codec
    smallest: int
    feedback: bool


class Pushes:
    """The pushes of all workers, bucket by bucket.

    in_memory: whether servers read gradients in place. Then nothing is sent, and a server may read
        a worker's gradient after a message from that worker.
    gradients: on a server, for each worker and bucket, the gradient of this server's piece.
    """

    def __init__(self, cluster: ServerCluster, grads: Array, compression: PushCompression | None):
        parts = None if compression else cluster.comm.parts(grads)
        self.cluster = cluster
        self.grads = grads
        self.compression = compression
        self.in_memory = parts is not None

        # A server keeps its pieces of each worker's gradient back to back.
        is_server = bool(cluster.local_slices)
        workers = range(cluster.workers if is_server else 0)
        pieces = back_to_back(cluster.local_slices)
        size = shard_size(pieces)
        self._sources = parts or [np.zeros(size, grads.dtype) for _ in workers]
        self.gradients = [[self.gradient(worker, piece) for piece in pieces] for worker in workers]

        has_residual = compression and compression.feedback and not is_server
        self.residual = np.zeros_like(grads) if has_residual else None
        # One codec state for each bucket and server.
        count = len(cluster.pieces[0]) * len(cluster.pieces)
        self.states = [compression.codec.init(grads) if compression else None for _ in range(count)]
        self._incoming: dict[tuple[int, int], tuple[Payload, list[Pending]]] = {}
        self._payloads: dict[tuple[int, int], Payload] = {}

    def gradient(self, worker: int, piece: Piece) -> Array:
        """Return a worker's gradient of a piece that this server owns; in memory, of any piece."""
        return self._sources[worker][piece.flat if self.in_memory else piece.shard]

    def send(self, i: int) -> None:
        """On a worker: send bucket i of its gradient to the servers.

        Returns when the bucket may be written again.
        """
        if self.in_memory:
            return
        requests = []
        for server, pieces in enumerate(self.cluster.pieces):
            for array in self._encode(pieces[i], i * len(self.cluster.pieces) + server):
                requests += start_send(self.cluster.comm, array, self.cluster.workers + server)
        wait_all(requests)

    def expect(self, worker: int, i: int) -> None:
        """On a server: start to receive bucket i of a worker's gradient."""
        if self.in_memory:
            return
        into = self.gradients[worker][i]
        payload: Payload = (into,)
        if self.compression and self._encodes(into.size):
            codec = self.compression.codec
            # Encoding zeros gives the shapes that the codec sends.
            like, _ = codec.encode(np.zeros_like(into), codec.init(into))
            payload = self._payloads.setdefault((worker, i), tuple(map(np.empty_like, like)))
        pending = []
        for array in payload:
            pending += start_receive(self.cluster.comm, array, worker)
        self._incoming[worker, i] = payload, pending

    def wait(self, worker: int, i: int) -> None:
        """On a server: wait until bucket i of a worker's gradient is in `gradients`."""
        if self.in_memory:
            return
        payload, pending = self._incoming.pop((worker, i))
        wait_all(pending)
        into = self.gradients[worker][i]
        if self.compression and self._encodes(into.size):
            decode_into(into, self.compression.codec, payload)

    def persistent(self) -> list[PersistentArray]:
        """Return a worker's residual, and the codec's counters."""
        if self.compression is None:
            return []

        def put(counter: Any) -> None:
            expected_types = [type(state) for state in self.states]
            if isinstance(counter, list) and [type(state) for state in counter] == expected_types:
                self.states = counter

        entries = [PersistentArray("server.coding", "counter", counter=list(self.states), put=put)]
        if self.residual is not None:
            entries.append(
                PersistentArray("memory", "per_rank", self.residual, among=self.cluster.workers)
            )
        return entries

    def _encodes(self, size: int) -> bool:
        return self.compression is not None and size >= max(1, self.compression.smallest)

    def _encode(self, where: slice, index: int) -> Payload:
        """Return the arrays to send for a slice of the gradient.

        index: which of the codec's states belongs to this slice.
        """
        x = self.grads[where]
        if self.compression is None or not self._encodes(x.size):
            return (x,)
        codec = self.compression.codec
        state = self.states[index]
        if self.residual is None:
            payload, self.states[index] = codec.encode(x, state)
        else:
            payload, self.states[index] = encode_with_feedback(
                codec, x, self.residual[where], state
            )
        return payload


def cast_into(out: Array, x: Array) -> None:
    """Copy x to `out`, rounded if `out` has fewer bits."""
    if out.dtype == x.dtype:
        out[...] = x
    else:
        ops.cast_into(out, x)


def start_send(comm: Communicator, x: Array, to: int) -> list[Pending]:
    """Start to send an array of any length without a header.

    The caller must keep the array until the sends complete.
    """
    return [message.send_bare(comm, part, to, ARRAYS) for part in _message_chunks(x)]


def start_receive(comm: Communicator, x: Array, source: int) -> list[Pending]:
    """Start to receive an array that `start_send` sends."""
    return [message.receive_bare(comm, part, source, ARRAYS) for part in _message_chunks(x)]


def _message_chunks(x: Array) -> Iterator[Array]:
    """Return the parts of an array that are short enough for a message; none if it is empty."""
    flat = x.reshape(-1).view(np.uint8)
    return (flat[start : start + MESSAGE_BYTES] for start in range(0, flat.size, MESSAGE_BYTES))


def wait_all(requests: Sequence[Pending]) -> None:
    """Wait for the messages of `start_send` or `start_receive`."""
    for pending in requests:
        pending.wait()
