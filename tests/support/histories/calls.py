"""A random mix of collectives, messages and reducers.

The host reads nothing before the end, so only hpcai's own waits order it.
"""

from __future__ import annotations

import contextlib
import gc
import random
from typing import Any

import numpy as np

from hpcai.comm.watchdog.background import Background
from hpcai.common.xp import to_host
from hpcai.reduce.reducers.codec_table import by_name

ACTIONS = 14
MODULUS = 251
"""Values stay integers below it, so that sums are exact in any order."""

REDUCERS = "none", "bf16", "int8", "sign", "topk:0.25", "int8sum"


class Track:
    """A stream with arrays of its own. A rank has two tracks, which never wait for each other."""

    def __init__(self, comm: Any, xp: Any, draw: random.Random, stream: Any):
        self.comm = comm
        self.xp = xp
        self.draw = draw
        self.stream = stream
        self.seen: list[Any] = []
        n = comm.size * draw.choice([3, 64, 200])
        with self.new_stream():  # a symmetric array is ready for any stream
            symmetric = comm.symmetric_empty(n, np.float32, xp)
        with stream:
            self.arrays = [xp.empty(n, np.float32), symmetric]
            for x in self.arrays:
                x[...] = xp.arange(n, dtype=np.float32)
            self.reducer = by_name(draw.choice(REDUCERS), comm.size)
            self.state = self.reducer.init(self.arrays[0])

    def new_stream(self) -> Any:
        if self.xp is np:
            return contextlib.nullcontext()
        return self.xp.cuda.Stream(non_blocking=True)

    def changed(self, x: Any) -> Any:
        x += np.float32(self.draw.randrange(MODULUS) + 7 * self.comm.rank)
        x %= np.float32(MODULUS)
        return x

    def any_array(self) -> Any:
        """Return an array with new values: one that lives on, or one whose memory is reused as soon
        as it is dropped.
        """
        x = self.changed(self.draw.choice(self.arrays))
        return x.copy() if self.draw.random() < 0.3 else x

    def look_at(self, x: Any) -> None:
        self.seen.append(x.copy())

    def collective(self) -> None:
        x = self.any_array()
        self.draw_collective()(x)
        self.look_at(x)

    def to_out(self) -> None:
        x, out = self.draw.sample(self.arrays, 2)
        self.look_at(self.comm.allreduce(self.changed(x), out=out))

    def broadcasts(self) -> None:
        """Let the hosts that only receive run ahead of their GPUs."""
        for _ in range(4):
            self.look_at(self.comm.broadcast(self.any_array()))

    def dropped_array(self) -> None:
        """Drop a symmetric array that is still in use, and write the next one on another stream."""
        old = self.comm.symmetric_empty(self.arrays[0].size, np.float32, self.xp)
        old[...] = self.any_array()
        self.look_at(self.comm.allreduce(old, out=old))
        del old
        with self.new_stream() as stream:
            new = self.comm.symmetric_empty(self.draw.choice([1, 1 << 20]), np.float32, self.xp)
            new[:800].fill(-1)
            if stream:
                stream.synchronize()

    def dropped_communicator(self) -> None:
        """Drop it while its call is pending. The next one frees its memory."""
        for _ in range(2):
            x = self.any_array()
            self.look_at(self.comm.split(0).allreduce(x, out=x))
            gc.collect()

    def draw_collective(self) -> Any:
        comm = self.comm
        op = self.draw.choice(["sum", "max"])
        root = self.draw.randrange(self.comm.size)
        algorithm = self.draw.choice(["auto", "auto", "ring", "halving_doubling"])

        def in_two_halves(x: Any) -> None:
            chunk = comm.reduce_scatter(x, op)
            chunk += np.float32(1)
            comm.allgather(x)

        return self.draw.choice(
            [
                lambda x: comm.allreduce(x, op, algorithm=algorithm),
                lambda x: comm.broadcast(x, root),
                lambda x: comm.alltoall(x.reshape(comm.size, -1)),
                in_two_halves,
            ]
        )

    def overlapped(self, background: Background) -> None:
        """Give collectives to a Background as a backward pass does, and compute meanwhile."""
        first, second = self.arrays
        background.start(self.draw_collective(), self.changed(first))
        results = self.xp.empty_like(second)
        background.start(self.xp.copyto, results, self.changed(second).copy())
        background.start(self.draw_collective(), results)
        self.look_at(self.changed(second))
        background.wait()
        self.look_at(first)
        self.look_at(results)

    def nonblocking(self) -> None:
        first, second = self.draw.sample(self.arrays, 2)
        request = self.comm.iallreduce(self.changed(first))
        self.look_at(self.changed(second))
        request.wait()
        self.look_at(first)

    def messages(self) -> None:
        """Send some arrays around a ring, each into an array that was in use just before, or into
        host memory.
        """
        comm = self.comm
        shift = self.draw.randrange(1, self.comm.size)
        to = (comm.rank + shift) % comm.size
        source = (comm.rank - shift) % comm.size
        for _ in range(self.draw.randint(1, 3)):
            sent, received = self.draw.sample(self.arrays, 2)
            self.look_at(self.changed(received))
            if self.draw.random() < 0.2:
                received = np.empty(sent.shape, sent.dtype)
            if self.draw.random() < 0.5:
                pending = [comm.irecv(received, source), comm.isend(self.changed(sent), to)]
            else:
                pending = [comm.send(self.changed(sent).copy(), to), comm.irecv(received, source)]
            for message in pending:
                message.wait()
            self.changed(sent)
            self.look_at(received)

    def reduction(self) -> None:
        gradient = self.any_array().copy()
        self.reducer.reduce(gradient, self.comm, self.state)
        self.look_at(gradient)


def run(comm: Any, xp: Any, seed: int) -> list[np.ndarray]:
    """Make the calls of this seed, which are the same on all ranks and for both libraries.

    Return what this rank saw.
    """
    draw = random.Random(seed)
    background = Background()
    takes_default_stream = draw.random() < 0.5
    streams: list[Any] = [contextlib.nullcontext()] * 2
    if xp is not np:
        xp.cuda.Device(comm.rank % xp.cuda.runtime.getDeviceCount()).use()
        streams = [xp.cuda.Stream(non_blocking=True) for _ in range(2)]
        if takes_default_stream:
            streams[0] = xp.cuda.Stream.null
    tracks = [Track(comm, xp, draw, stream) for stream in streams]
    for _ in range(ACTIONS):
        track = draw.choice(tracks)
        action = draw.choice(
            [
                "collective",
                "collective",
                "overlapped",
                "nonblocking",
                "messages",
                "messages",
                "reduction",
                "to_out",
                "broadcasts",
                "dropped_array",
                "dropped_communicator",
            ]
        )
        with track.stream:
            if action == "overlapped":
                track.overlapped(background)
            else:
                getattr(track, action)()
    seen = []
    for track in tracks:
        with track.stream:
            seen += [to_host(x) for x in track.seen]
    return seen
