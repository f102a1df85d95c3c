"""The all-reduce between two hosts, against plain sockets of as many processes.

    bench/two_hosts.sh 100gbit 1 python -m bench.core.links

Each rank has two sockets to the rank with its local number on the other host. Through them it sends
and receives its share of the array's bytes, and folds nothing: by `send` and by `splice`, which
copies nothing, each with the better of two chunk sizes. "Copying" is hpcai as with
HPCAI_ZERO_COPY=0; several ranks a host always copy.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

import hpcai
from bench.harness import size_of
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_on_root, table_row
from bench.harness.timing import interleaved
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import links
from hpcai.comm.launch import host

PIECES = (512 << 10, 1 << 20)


def main() -> None:
    parser = new_parser("core.links", __doc__)
    parser.add_argument("--sizes", default="1M,4M,16M,64M", help="bytes of the arrays")
    parser.add_argument("-n", "--turns", type=int, default=11)
    arguments = parser.parse_args()
    comm = hpcai.init()
    shape = comm.selection().shape
    if shape.nodes != 2 or not shape.per_node:
        parser.error(
            f"expected 2 hosts with as many ranks each, got {shape.nodes}; start it by "
            "bench/two_hosts.sh"
        )
    outgoing, incoming = connect(comm)
    other = comm.split(0)
    assert other is not None
    if comm.rank == 0:
        print(f"{machine(comm)}; Gbit/s from each host; ranks a host: {shape.per_node}\n")
        print_header(
            "bytes",
            "`send`",
            "`splice`",
            "hpcai, copying",
            "hpcai",
            "hpcai / copying",
            "hpcai / the faster plain way",
        )
    pipe = os.pipe()
    fcntl.fcntl(pipe[1], fcntl.F_SETPIPE_SZ, PIECES[-1])
    for size in arguments.sizes.split(","):
        x = np.full(size_of(size) // 4, 0, np.float32)
        share = np.full(x.nbytes // shape.per_node, 0, np.uint8)
        senders: dict[str, Callable[[Any], int]] = {
            "send": outgoing.send,
            "splice": Splicer(outgoing, pipe).send,
        }
        sides: dict[str, Callable[[], Any]] = {
            f"{way} {piece}": partial(plain, senders[way], incoming, share, piece)
            for way in senders
            for piece in PIECES
        }
        sides |= {"copying": partial(copying, other, x), "hpcai": partial(comm.allreduce, x)}
        times = interleaved(comm, sides, arguments.turns, max(1, (8 << 20) // x.nbytes))
        rates = {name: 8e-9 * x.nbytes / np.array(values) for name, values in times.items()}
        rivals = [
            max((rates[f"{way} {piece}"] for piece in PIECES), key=np.median) for way in senders
        ]
        cells = [f"{np.median(rate):.1f}" for rate in (*rivals, rates["copying"], rates["hpcai"])]
        cells += [
            f"{np.median(rates['hpcai'] / rate):.2f}"
            for rate in (rates["copying"], max(rivals, key=np.median))
        ]
        print_on_root(comm, table_row(size, *cells))


class Splicer:
    """Sends without a copy, through a pipe."""

    def __init__(self, connection: socket.socket, pipe: tuple[int, int]):
        self.connection = connection
        self.pipe = pipe
        self.piped = 0
        self.vmsplice = ctypes.CDLL(None).vmsplice

    def send(self, x: np.ndarray) -> int:
        """As socket.send; the next call must continue after the sent bytes."""
        if not self.piped:
            pages = (ctypes.c_size_t * 2)(x.ctypes.data, x.nbytes)
            self.piped = self.vmsplice(
                self.pipe[1], pages, ctypes.c_size_t(1), os.SPLICE_F_NONBLOCK
            )
        sent = os.splice(
            self.pipe[0], self.connection.fileno(), self.piped, flags=os.SPLICE_F_NONBLOCK
        )
        self.piped -= sent
        return sent


def connect(comm: Communicator) -> tuple[socket.socket, socket.socket]:
    """Return a socket to this rank's partner on the other host, and a socket from it.

    Neither blocks.
    """
    rail = comm.split(comm.split_by_node().rank)
    assert rail is not None
    with socket.create_server((host.ipv4_addresses()[0], 0)) as listener:
        outgoing = socket.create_connection(
            rail.allgather_object(listener.getsockname())[1 - rail.rank], timeout=10
        )
        listener.settimeout(10)
        incoming = listener.accept()[0]
    outgoing.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for connection in (outgoing, incoming):
        connection.setblocking(False)
    return outgoing, incoming


def plain(
    send: Callable[[np.ndarray], int], incoming: socket.socket, share: np.ndarray, piece: int
) -> None:
    """Send and receive as many bytes as `share` has.

    Sending stays a little ahead, so that the bytes stay in the cache.
    """
    sent = received = 0
    while min(sent, received) < len(share):
        before = sent + received
        with contextlib.suppress(BlockingIOError):
            if sent < min(len(share), received + 2 * piece):
                sent += send(share[sent : sent + piece])
        with contextlib.suppress(BlockingIOError):
            if received < len(share):
                received += incoming.recv_into(share[received : received + piece].data)
        if sent + received == before:
            os.sched_yield()


def copying(comm: Communicator, x: np.ndarray) -> None:
    """All-reduce without zero-copy sends.

    The communicator must make no other calls, since it keeps a call's schedule.
    """
    threshold = links.ZERO_COPY_BYTES
    links.ZERO_COPY_BYTES = 1 << 60
    comm.allreduce(x)
    links.ZERO_COPY_BYTES = threshold


if __name__ == "__main__":
    main()
