"""The lossless codec, by which long f32 and bf16 arrays cross a slow link in fewer bytes.

The codec lies below the schedules. The Python executor runs the same steps as without it, so every
bit of the result is the same. A send is encoded into one *frame*: a header, and a payload of
variable length. A receive has room for the longest frame, and is decoded when it is waited for.
lossless_choice.py decides which calls are coded.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from hpcai.comm.base.protocols import Pending, Transport
from hpcai.comm.launch import placement
from hpcai.comm.watchdog import background
from hpcai.common.xp import DTYPES, Array
from hpcai.ops.lossless import decode_lossless_into, encode_lossless_into, longest_payload

HEADER_BYTES = 16
"""A header has two integers: the bytes of the payload, and of an element."""

_DTYPE_OF_ITEMSIZE = {4: DTYPES["f32"], 2: DTYPES["bf16"]}

_encode_into = encode_lossless_into.unchecked  # type: ignore[attr-defined]
_decode_into = decode_lossless_into.unchecked  # type: ignore[attr-defined]


class CodedReceive(NamedTuple):
    """A frame in flight, and the bytes into which `wait` decodes it."""

    pending: Pending
    frame: Array
    target: Array

    def done(self) -> bool:
        """Return whether the frame has arrived."""
        return self.pending.done()

    def wait(self) -> None:
        """Wait for the frame, and decode it."""
        self.pending.wait()
        length, itemsize = self.frame[:HEADER_BYTES].view(np.int64).tolist()
        values = self.target.view(_DTYPE_OF_ITEMSIZE[itemsize])
        payload = self.frame[HEADER_BYTES : HEADER_BYTES + length]
        if values.flags.aligned:
            _decode_into(values, payload)
        else:
            self.target[...] = _decode_into(np.empty_like(values), payload).view(np.uint8)


class LinkCoder:
    """Sends and receives the messages of schedules as frames.

    It keeps the memory of one frame for each slot.

    Attributes:
        plain_bytes, coded_bytes: what this rank has sent, before and after encoding.
        hidden_bytes: the plain bytes that it has sent while the program computed on the same core.
    """

    def __init__(self, transport: Transport):
        self.transport = transport
        self.plain_bytes = 0
        self.coded_bytes = 0
        self.hidden_bytes = 0
        self._frames: dict[int, Array] = {}

    def send(self, slot: int, raw: Array, to: int, lane: int, itemsize: int) -> Pending:
        """Encode bytes and start to send them.

        itemsize: 2 or 4; a wrong guess only makes the frame longer.
        """
        if raw.size % itemsize:
            itemsize = 2
        values = raw.view(_DTYPE_OF_ITEMSIZE[itemsize])
        frame = self._frame(slot, raw.size)
        if not values.flags.aligned:
            values = values.copy()
        length = _encode_into(frame[HEADER_BYTES:], values)
        frame[:HEADER_BYTES].view(np.int64)[:] = length, itemsize
        self.plain_bytes += raw.size
        self.coded_bytes += HEADER_BYTES + length
        if background.computing and not placement.has_spare_core():
            self.hidden_bytes += raw.size
        return self.transport.send(frame[: HEADER_BYTES + length], to, lane)

    def receive(self, slot: int, raw: Array, source: int, lane: int) -> CodedReceive:
        """Start to receive the frame of these bytes."""
        frame = self._frame(slot, raw.size)
        return CodedReceive(self.transport.receive(frame, source, lane), frame, raw)

    def _frame(self, slot: int, nbytes: int) -> Array:
        """Return a buffer for the longest frame of `nbytes` bytes, which is that of bf16."""
        longest = HEADER_BYTES + longest_payload(nbytes // 2, 2)
        if slot not in self._frames or self._frames[slot].size < longest:
            self._frames[slot] = np.empty(longest, np.uint8)
        return self._frames[slot][:longest]
