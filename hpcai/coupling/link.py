"""The learner's end of the connection with one solver group."""

from __future__ import annotations

import contextlib
import mmap
import os
import secrets
import select
import signal
import struct
import time
from collections.abc import Iterator
from typing import Any

import numpy as np

from hpcai.comm import library, ulfm
from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.coupling import layout, protocol
from hpcai.coupling.protocol import HEADER_BYTES, TAG

COMMAND = struct.Struct("qq")
REPORT = struct.Struct("qd")

LAST_POLLS = 100
"""After the timeout, this many polls must find nothing.

An answer may have been waiting while the learner was busy.
"""

KILL_S = 5.0
"""The longest wait for the end of a killed rank, which first frees its memory."""

_unfinished: list[Any] = []
"""Requests with failed groups that MPI has not completed. They keep their buffers alive."""

Parts = list[tuple[Array, Array]]
"""Pairs of a block in a message and the same block in the full array."""


class GroupFailed(Exception):
    """A rank of a solver group has died, has ended, or did not answer in time.

    The message says which.
    """


class Link:
    """A communicator with a solver group, the group's arrays, and its pending messages.

    Methods that communicate raise GroupFailed.

    Attributes:
        name: the group's name in messages.
        spawned: whether MPI_Comm_spawn started the group.
        views: the full arrays by name.
        observed: read-only views of the observations.
        command: the last command.
    """

    def __init__(self, comm: Any, name: str, timeout_s: float, spawned: bool):
        self.MPI = library.load()
        self.comm = comm
        self.name = name
        self.timeout_s = timeout_s
        self.spawned = spawned
        comm.Set_errhandler(self.MPI.ERRORS_RETURN)
        self.ended = False
        self.command = protocol.RESET
        self._peers = range(comm.Get_remote_size()) if spawned else range(1, comm.size)
        self.size = len(self._peers)
        self.arrays: list[layout.SolverArray] = []
        self.views = dict[str, Array]()
        self.observed = dict[str, Array]()
        # (solver rank, request, receive buffer or None for a send)
        self._pending: list[tuple[int, Any, Array | None]] = []
        self._started_s = 0.0
        self._polls_overdue = 0
        self._pidfds = list[int]()
        self._commands = list[Array]()
        self._reports = list[Array]()
        self._packed = Parts()  # the blocks of actions, copied into commands
        self._unpacked = Parts()  # the blocks of observations, copied out of reports

    def handshake(self, limit: float) -> None:
        """Receive the group's arrays, and share memory with its ranks on this node.

        limit: the magnitude of an observation beyond which the solver reports DIVERGED.

        Raises: UsageError for invalid blocks.
        """
        hellos = np.zeros(self.size, protocol.HELLO_MESSAGE)
        self._exchange([], list(hellos.view(np.uint8).reshape(self.size, -1)))
        self.wait()
        group = layout.from_hellos(list(hellos), self.name)
        memory, has_mapped = self._share_memory(group, limit)
        self.arrays = group.arrays
        full_arrays = self._make_views(group, memory)
        for rank, boxes in enumerate(group.boxes):
            # Only the blocks of ranks without the shared file travel in messages.
            blocks: dict[int, list[Array]] = {protocol.ACTION: [], protocol.OBSERVATION: []}
            if not has_mapped[rank]:
                for array, full, box in zip(self.arrays, full_arrays, boxes, strict=True):
                    if box and array.role in blocks:
                        blocks[array.role].append(full[box])
            self._commands.append(_message(blocks[protocol.ACTION], self._packed))
            self._reports.append(_message(blocks[protocol.OBSERVATION], self._unpacked))
            if has_mapped[rank] and ulfm.enabled():
                # the rank has opened this process's file, so both see the same process IDs
                with contextlib.suppress(OSError):
                    self._pidfds.append(os.pidfd_open(int(hellos["pid"][rank])))

    def _share_memory(self, group: layout.GroupLayout, limit: float) -> tuple[Array, Array]:
        """Create the file of the group's arrays, and offer it to all ranks by ATTACH messages.

        Returns: the file's bytes, and for each rank whether it has mapped them.
        """
        attach = np.zeros(self.size, protocol.ATTACH_MESSAGE)
        replies = np.zeros((self.size, 2), np.int64)  # status, and whether the file is mapped
        with _shared_file(group.nbytes) as (descriptor, memory):
            # By this token at the file's start a rank verifies that it has mapped the right file.
            token = secrets.randbits(63)
            memory[:8].view(np.int64)[0] = token
            attach["command"] = protocol.ATTACH
            attach["pid"] = os.getpid()
            attach["descriptor"] = descriptor
            attach["inode"] = os.fstat(descriptor).st_ino if descriptor >= 0 else 0
            attach["bytes"] = group.nbytes
            attach["token"] = token
            attach["limit"] = limit
            for offsets, boxes in zip(attach["offsets"], group.boxes, strict=True):
                offsets[: len(boxes)] = [
                    -1 if box is None else offset
                    for box, offset in zip(boxes, group.offsets, strict=True)
                ]
            self._exchange(
                list(attach.view(np.uint8).reshape(self.size, -1)), list(replies.view(np.uint8))
            )
            self.wait()
        return memory, replies[:, 1] != 0

    def _make_views(self, group: layout.GroupLayout, memory: Array) -> list[Array]:
        """Fill `views` and `observed`, and return the arrays in C order."""
        full_arrays = []
        for array, offset in zip(group.arrays, group.offsets, strict=True):
            c_shape = array.shape[::-1] if array.fortran else array.shape
            full: Array = np.ndarray(c_shape, array.dtype, memory, offset)
            full_arrays.append(full)
            self.views[array.name] = full.T if array.fortran else full
            if array.role == protocol.OBSERVATION:
                read_only = self.views[array.name].view()
                read_only.flags.writeable = False
                self.observed[array.name] = read_only
        return full_arrays

    def start(self, command: int, seed: int = 0) -> None:
        """Send a command with the actions in `views`, and start to receive the reports."""
        self.command = command
        for in_message, in_array in self._packed:
            in_message[...] = in_array
        for message in self._commands:
            COMMAND.pack_into(message.data, 0, command, seed)
        self._exchange(self._commands, self._reports)

    def _exchange(self, sent: list[Array], received: list[Array]) -> None:
        """Start to send `sent[r]` to each solver rank r, and to receive `received[r]` from it."""
        self._started_s = time.monotonic()
        rank = 0
        try:
            for rank, message in enumerate(sent):
                request = self.comm.Isend(message, self._peers[rank], TAG)
                self._pending.append((rank, request, None))
            for rank, message in enumerate(received):
                request = self.comm.Irecv(message, self._peers[rank], TAG)
                self._pending.append((rank, request, message))
        except self.MPI.Exception as error:
            raise self._failed(rank, error) from None

    def done(self) -> bool:
        """Return whether all ranks have answered.

        Raises: GroupFailed if a rank has died or ended, or the timeout has passed.
        """
        overdue = time.monotonic() - self._started_s > self.timeout_s
        waiting = []
        for entry in self._pending:
            rank, request, message = entry
            try:
                if not request.Test():
                    waiting.append(entry)
                elif message is not None and REPORT.unpack_from(message.data)[0] == protocol.GONE:
                    raise GroupFailed(f"its rank {rank} ended before the learner stopped it")
            except self.MPI.Exception as error:
                raise self._failed(rank, error) from None
        if waiting and overdue and len(waiting) == len(self._pending):
            if self._polls_overdue > LAST_POLLS:
                silent_ranks = sorted({rank for rank, _, _ in waiting})
                silent = name_list([str(rank) for rank in silent_ranks])
                raise GroupFailed(
                    f"no answer came within {self.timeout_s:g} s (timeout_s) from its ranks "
                    f"{silent}"
                )
            self._polls_overdue += 1
        else:
            self._polls_overdue = 0
        self._pending = waiting
        return not waiting

    def wait(self) -> None:
        """Wait until all ranks have answered."""
        protocol.wait_until(self.done)

    def _failed(self, rank: int, error: Exception) -> Exception:
        return GroupFailed(f"its rank {rank} died") if ulfm.is_failure(self.MPI, error) else error

    def result(self) -> tuple[int, float]:
        """After `done`, complete the observations in `views`.

        Returns: the group's status, and the sum of its ranks' rewards.
        """
        for in_message, in_array in self._unpacked:
            in_array[...] = in_message
        status = protocol.RUNNING
        reward = 0.0
        for message in self._reports:
            rank_status, rank_reward = REPORT.unpack_from(message.data)
            status = max(status, rank_status)
            reward += rank_reward
        return status, reward

    def stop(self) -> None:
        """Wait for the step under way, and tell the group to end."""
        self.wait()
        self._close_pidfds()  # the ranks may still write their results
        answers = list(np.zeros((self.size, HEADER_BYTES), np.uint8))
        stop = protocol.message_of(protocol.STOP, 0)
        self._exchange([stop] * self.size, answers)
        self.wait()
        self.ended = True
        if ulfm.enabled():
            return
        if self.spawned:
            self.comm.Disconnect()
        else:
            self.comm.Free()

    def abandon(self) -> None:
        """End a failed group's other ranks: kill those on this node, and tell the rest to quit."""
        self.ended = True
        _kill(self._pidfds)
        self._close_pidfds()
        quit_command = protocol.message_of(protocol.QUIT, 0)
        for rank in self._peers:
            with contextlib.suppress(self.MPI.Exception):
                _unfinished.append(self.comm.Isend(quit_command, rank, TAG))
        for _, request, message in self._pending:
            with contextlib.suppress(self.MPI.Exception):
                if request and message is not None:
                    request.Cancel()
                if not request.Test():
                    _unfinished.append(request)
        self._pending = []

    def _close_pidfds(self) -> None:
        while self._pidfds:
            os.close(self._pidfds.pop())


def _kill(pidfds: list[int]) -> None:
    """Kill processes, and wait for their end, which must not fall into the start of a new group."""
    endings = select.poll()
    for pidfd in pidfds:
        endings.register(pidfd, select.POLLIN)
        with contextlib.suppress(OSError):
            signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    protocol.wait_until(lambda: len(endings.poll(0)) == len(pidfds), KILL_S)


def _message(blocks: list[Array], parts: Parts) -> Array:
    """Return a buffer for a header and these blocks; append each block's place in it to `parts`."""
    message = np.zeros(HEADER_BYTES + sum(block.nbytes for block in blocks), np.uint8)
    offset = HEADER_BYTES
    for block in blocks:
        parts.append((np.ndarray(block.shape, block.dtype, message, offset), block))
        offset += block.nbytes
    return message


@contextlib.contextmanager
def _shared_file(nbytes: int) -> Iterator[tuple[int, Array]]:
    """Yield the descriptor and the bytes of an anonymous file in memory.

    If memory cannot be shared, yield -1 and private bytes.
    """
    if os.environ.get("HPCAI_NODE") == "0" or not hasattr(os, "memfd_create"):
        yield -1, np.zeros(nbytes, np.uint8)
        return
    descriptor = os.memfd_create("hpcai-coupling")
    try:
        os.posix_fallocate(descriptor, 0, nbytes)
        yield descriptor, np.frombuffer(mmap.mmap(descriptor, nbytes), np.uint8)
    finally:
        os.close(descriptor)
