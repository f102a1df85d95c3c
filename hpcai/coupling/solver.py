"""The solver's end of the channel, for solvers in Python. hpcai.h does the same in C."""

from __future__ import annotations

import atexit
import contextlib
import mmap
import os
import signal
import struct
import sys
import time
from collections.abc import Sequence
from typing import Any, NoReturn, SupportsFloat

import numpy as np

from hpcai.comm import deadlines, library, timeouts
from hpcai.comm.launch import identity
from hpcai.common.text import short_repr
from hpcai.common.xp import Array
from hpcai.coupling import protocol
from hpcai.coupling.protocol import (
    ACTION,
    HEADER_BYTES,
    MAX_ARRAYS,
    MAX_DIMS,
    NAME_BYTES,
    OBSERVATION,
    TAG,
    VERSION,
)
from hpcai.errors import StallError, UsageError

END_S = 10
"""The seconds that MPI_Finalize may take in a job that survives failures."""


class Solver:
    """A solver rank's connection with the learner.

    Construction is collective over the solver's ranks and the learner's.

    Attributes:
        comm: the mpi4py communicator of this rank's group, to use instead of MPI.COMM_WORLD.
        group: the group's number.
        seed: that of the last RESET.
    Raises: StallError if no learner makes a `Channel` within $HPCAI_TIMEOUT_S (300 s); UsageError
        in a job of one rank.
    """

    def __init__(self) -> None:
        if identity.encrypts():
            raise identity.refusal("a solver's channel", "run a coupled job without encryption")
        self.MPI = MPI = library.load()
        parent = MPI.Comm.Get_parent()
        status = MPI.Status()
        self._spawned = parent != MPI.COMM_NULL
        source = parent if self._spawned else MPI.COMM_WORLD
        advice = "start the job as mpirun -n 1 python learner.py : -n 4 python solver.py"
        if not self._spawned and source.size == 1:
            raise UsageError(f"expected a learner in the job, got a job of one rank; {advice}")
        timeout_s = timeouts.timeout_s()
        if not protocol.wait_until(lambda: source.Iprobe(MPI.ANY_SOURCE, TAG, status), timeout_s):
            raise StallError(f"no learner has made a channel within {timeout_s:g} s; {advice}")
        invitation = np.empty(status.Get_count() // 8, np.int64)  # the count is in bytes
        learner = status.Get_source()
        source.Recv(invitation.view(np.uint8), learner, TAG)
        version, self.group, self._survives_failures, *members = invitation.tolist()
        if version == 0:  # the learner dismisses this rank
            # the learner ends with an error; other ranks need a moment to learn that too
            time.sleep(1)
            deadlines.quit()
        if not self._spawned:
            source.Send(protocol.message_of(VERSION), learner, TAG)
        if version != VERSION:
            raise UsageError(
                f"expected a learner with protocol {VERSION}, got {version}; install the same "
                "hpcai for both"
            )
        if self._spawned:
            self.comm = MPI.COMM_WORLD
            self._link = parent
        else:
            self.comm = source.Create_group(source.Get_group().Incl(members), TAG + 2)
            self._link = source.Create_group(source.Get_group().Incl([learner, *members]), TAG + 1)
        self._link.Set_errhandler(MPI.ERRORS_RETURN)
        self.seed = 0
        self._limit = 0.0
        self._pid = os.getpid()
        self._stopped = False
        self._failed = False
        self._hello = np.zeros(1, protocol.HELLO_MESSAGE)
        self._arrays = dict[str, Array]()
        # For each role: where each block lies in the shared file or in the role's message.
        self._places: list[dict[str, Array]] = []
        self._watched: set[str] = set()
        self._messages = [np.zeros(HEADER_BYTES, np.uint8)] * 2  # by role
        atexit.register(self._at_exit)
        # MPI_Finalize deletes the attributes of MPI_COMM_SELF, which calls this function.
        keyval = MPI.Comm.Create_keyval(delete_fn=lambda *attribute: self._leave())
        MPI.COMM_SELF.Set_attr(keyval, True)

    def array(
        self,
        name: str,
        role: int,
        block: Array,
        shape: Sequence[int] | None = None,
        start: Sequence[int] | None = None,
    ) -> None:
        """Declare this rank's block of an array, before the first exchange.

        A later call with the same name moves the block.

        Args:
            name: at most 31 bytes. All ranks declare the same arrays in the same order.
            role: OBSERVATION, which each exchange sends, or ACTION, which it overwrites.
            block: a numpy array or a view without its halo, such as u[1:-1]; f32, f64, i32 or i64.
                Change it in place.
            shape, start: of the full array, and the block's first index in it; by default the
                block is the full array.
        Raises: UsageError.
        """
        _check_array(name, role, block)
        declaration = _declaration(name, role, block, shape, start)
        blocks = self._hello["blocks"][0]
        if name in self._arrays:
            if blocks[list(self._arrays).index(name)] != declaration:
                raise UsageError(
                    f"{name}: expected the role, dtype, shape and start of its first declaration"
                )
            if role == OBSERVATION:  # a program that declares it anew may give a copy each time
                self._watched.discard(name)
        else:
            if self._places or len(self._arrays) == MAX_ARRAYS:
                raise UsageError(
                    f"{name}: expected at most {MAX_ARRAYS} arrays, all declared before the first "
                    "exchange"
                )
            blocks[len(self._arrays)] = declaration
            self._watched.add(name)
        self._arrays[name] = block.view()

    def exchange(self, reward: SupportsFloat = 0.0, status: int = protocol.RUNNING) -> int:
        """Send the observations, and wait for the learner's next command.

        The first call sends only the declarations.

        Args:
            reward: this rank's part of the last step's reward; the learner sums the parts.
            status: RUNNING; TRUNCATED at a time limit, TERMINATED in a final state, or DIVERGED to
                drop the episode.
        Returns: STEP, with new values in the action arrays; RESET, for a new episode from `seed`;
            or STOP, which is 0.
        Raises: UsageError. If the learner has died, or has given up this group, the process ends.
        """
        if status not in range(protocol.GONE):
            raise UsageError(
                "expected the status RUNNING, TRUNCATED, TERMINATED or DIVERGED, got "
                f"{short_repr(status)}"
            )
        if self._stopped:
            return protocol.STOP
        if self._places:  # empty until the handshake
            for name, place in self._places[OBSERVATION].items():
                place[...] = self._arrays[name]
                if not protocol.within(place, self._limit):
                    status = protocol.DIVERGED
            struct.pack_into("qd", self._messages[OBSERVATION].data, 0, status, reward)
            command = self._request(self._messages[OBSERVATION], self._messages[ACTION])
        else:
            command = self._handshake()
        if command == protocol.STEP:
            for name, place in self._places[ACTION].items():
                self._arrays[name][...] = place
            self._refuse_copies()
        elif command == protocol.STOP:
            self._send_last_report(protocol.RUNNING)
            if not self._survives_failures:
                if self._spawned:
                    self._link.Disconnect()
                else:
                    self._link.Free()
        return command

    def _refuse_copies(self) -> None:
        """Raise UsageError for a block whose memory only this object still holds.

        The program can neither change such a block nor read an action in it.
        """
        for name in sorted(self._watched):
            view = self._arrays[name]
            base_owns_data = isinstance(view.base, np.ndarray) and view.base.flags.owndata
            if not view.size or not base_owns_data:
                continue
            own_references = sum(other.base is view.base for other in self._arrays.values())
            if sys.getrefcount(view.base) == own_references + 1:  # the argument is a reference too
                raise UsageError(
                    f"{name}: the solver's rank {self.comm.rank} no longer has the array that it "
                    "declared; declare a view and not a copy, keep it in a variable, and change "
                    f"it in place, as in {name}[...] = values"
                )

    def _request(self, sent: Array, received: Array) -> int:
        """Send a message and receive the answer; return its command."""
        try:
            for request in (self._link.Isend(sent, 0, TAG), self._link.Irecv(received, 0, TAG)):
                protocol.wait_until(request.Test)
        except self.MPI.Exception:
            self._quit(f"hpcai: solver group {self.group} ends, since its learner has died\n")
        command, seed = struct.unpack_from("qq", received.data)
        if command == protocol.QUIT:
            self._quit("")
        if command == protocol.RESET:
            self.seed = seed
        return int(command)

    def _handshake(self) -> int:
        """Declare the arrays, map the learner's file if possible, and return the first command."""
        self._hello["status"] = protocol.HELLO
        self._hello["pid"] = os.getpid()
        self._hello["arrays"] = len(self._arrays)
        attach = np.zeros(1, protocol.ATTACH_MESSAGE)
        if self._request(self._hello.view(np.uint8), attach.view(np.uint8)) == protocol.STOP:
            return protocol.STOP
        memory = _map_shared_file(attach[0])
        self._limit = float(attach["limit"][0])
        self._place_blocks(attach["offsets"][0].tolist(), memory)
        reply = protocol.message_of(protocol.RUNNING, memory is not None)
        return self._request(reply, self._messages[ACTION])

    def _place_blocks(self, offsets: list[int], memory: Array | None) -> None:
        """Give each block that this rank exchanges a place: in the shared file, else in a message.

        offsets: of each array in the file; -1 if another rank sends this rank's block.
        """
        self._places = [{}, {}]
        declared = zip(self._arrays.items(), self._hello["blocks"][0], offsets, strict=False)
        exchanged = [
            (name, array, block, offset) for (name, array), block, offset in declared if offset >= 0
        ]
        for role in (OBSERVATION, ACTION):
            nbytes = HEADER_BYTES
            if memory is None:
                nbytes += sum(
                    array.nbytes for _, array, block, _ in exchanged if block["role"] == role
                )
            self._messages[role] = np.zeros(nbytes, np.uint8)
        next_offsets = [HEADER_BYTES] * 2
        for name, array, block, offset in exchanged:
            role = block["role"]
            place: Array
            if memory is None:
                place = np.ndarray(
                    array.shape, array.dtype, self._messages[role], next_offsets[role]
                )
                next_offsets[role] += array.nbytes
            else:
                box = tuple(
                    slice(start, start + count)
                    for start, count in zip(block["start"], array.shape, strict=False)
                )
                place = np.ndarray(block["shape"][: array.ndim], array.dtype, memory, offset)[box]
            self._places[role][name] = place

    def _leave(self) -> None:
        """Tell the learner if this rank ends before a STOP."""
        if not self._stopped and os.getpid() == self._pid and not self.MPI.Is_finalized():
            self._failed = True
            self._send_last_report(protocol.GONE)

    def _send_last_report(self, status: int) -> None:
        """Send this rank's last report."""
        self._stopped = True
        with contextlib.suppress(self.MPI.Exception):
            self._link.Send(protocol.message_of(status, 0), 0, TAG)

    def _at_exit(self) -> None:
        """Tell the learner that this rank ends.

        If the job survives failures, hide the exit code of a failure, at which mpirun would end the
        job; and limit the time of mpi4py's MPI_Finalize, which sometimes hangs after a failure
        (open-mpi/ompi#11404).
        """
        self._leave()
        if self._survives_failures and os.getpid() == self._pid:
            if self._failed:
                deadlines.quit()
            else:
                signal.alarm(END_S)

    def _quit(self, message: str) -> NoReturn:
        """End the process at once: MPI_Finalize would wait for ranks that have failed.

        message: printed by the group's rank 0. The exit code is 1 with a message, else 0.
        """
        sys.stderr.write(message if self.comm.rank == 0 else "")
        if message:
            time.sleep(1)  # the launcher drops the output of other ranks at the first exit
        raise SystemExit(deadlines.quit(1 if message else 0))


def _check_array(name: Any, role: Any, block: Any) -> None:
    """Raise UsageError unless a block can be declared with this name and role."""
    is_name = isinstance(name, str) and 0 < len(name.encode()) < NAME_BYTES
    if not is_name or role not in (OBSERVATION, ACTION):
        raise UsageError(
            "expected a name of 1 to 31 bytes and OBSERVATION or ACTION, got "
            f"{short_repr((name, role))}"
        )
    if isinstance(block, np.ma.MaskedArray):
        raise UsageError(
            f"{name}: expected a plain numpy array, got a masked one, whose mask would not travel; "
            "declare x.filled(0), keep it, and change it in place"
        )
    is_array = isinstance(block, np.ndarray)
    if not is_array or block.dtype not in protocol.DTYPES or not 0 < block.ndim <= MAX_DIMS:
        got = f"{block.dtype} {block.shape}" if is_array else type(block).__name__
        raise UsageError(
            f"{name}: expected a numpy array of f32, f64, i32 or i64 with 1 to {MAX_DIMS} dims, "
            f"got {got}"
        )
    if role == ACTION and not block.flags.writeable:
        raise UsageError(f"{name}: expected a writeable array for an action, got a read-only one")


def _declaration(
    name: str, role: int, block: Array, shape: Sequence[int] | None, start: Sequence[int] | None
) -> Array:
    """Return the block's entry in the HELLO message. Raises: UsageError if it is out of bounds."""
    if shape is None:
        shape = block.shape
    full_shape = np.atleast_1d(shape)
    block_start = np.zeros(block.ndim, int) if start is None else np.atleast_1d(start)
    are_indices = all(
        part.shape == (block.ndim,) and part.dtype.kind == "i" for part in (full_shape, block_start)
    )
    is_inside = are_indices and (
        (block_start >= 0).all()
        and (block_start + block.shape <= full_shape).all()
        and (full_shape >= 1).all()
    )
    if not is_inside:
        raise UsageError(
            f"{name}: expected a block within the shape {shape}, got {block.shape} from {start}"
        )
    declaration = np.zeros((), protocol.BLOCK)
    declaration["name"] = name.encode()
    declaration["role"] = role
    declaration["dtype"] = protocol.DTYPES.index(block.dtype)
    declaration["ndim"] = block.ndim
    declaration["shape"][: block.ndim] = full_shape
    declaration["start"][: block.ndim] = block_start
    declaration["count"][: block.ndim] = block.shape
    return declaration


def _map_shared_file(attach: Any) -> Array | None:
    """Map the learner's file; return None if this process cannot see it, as on another node."""
    path = f"/proc/{attach['pid']}/fd/{attach['descriptor']}"
    with contextlib.suppress(OSError):
        if (os.stat(path).st_ino, os.stat(path).st_size) == (attach["inode"], attach["bytes"]):
            with open(path, "r+b") as file:
                memory = np.frombuffer(mmap.mmap(file.fileno(), 0), np.uint8)
            return memory if memory[:8].view(np.int64)[0] == attach["token"] else None
    return None
