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
from typing import Any, NoReturn

import numpy as np

from hpcai.comm import deadlines
from hpcai.comm.launch import identity
from hpcai.comm.transport.mpi import library
from hpcai.comm.watchdog import timeouts
from hpcai.core import log
from hpcai.core.text import short_repr
from hpcai.core.xp import Array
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

WATCHED_STEPS = 100
"""In so many first steps a solver looks for declared arrays that its program no longer has."""


class Solver:
    """A solver rank's connection with the learner.

    Making it is collective over the solver's ranks and the learner's.

    comm: the mpi4py communicator of this rank's group, to use instead of MPI.COMM_WORLD. group: the
    group's number. seed: that of the last RESET.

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
        if not protocol.wait_until(
            lambda: source.Iprobe(MPI.ANY_SOURCE, TAG, status), timeouts.timeout_s()
        ):
            raise StallError(
                f"no learner has made a channel within {timeouts.timeout_s():g} s; {advice}"
            )
        invitation = np.empty(status.Get_count() // 8, np.int64)
        learner = status.Get_source()
        source.Recv(invitation.view(np.uint8), learner, TAG)
        version, self.group, self._survives, *members = invitation.tolist()
        if version == 0:
            # the learner ends with an error; other ranks need a moment to learn that too
            time.sleep(1)
            deadlines.quit()
        if not self._spawned:
            source.Send(np.array([VERSION], np.int64).view(np.uint8), learner, TAG)
        if version != VERSION:
            raise UsageError(
                f"expected a learner with protocol {VERSION}, got {version}; install the same "
                "hpcai for both"
            )
        self.comm = (
            MPI.COMM_WORLD
            if self._spawned
            else source.Create_group(source.Get_group().Incl(members), TAG + 2)
        )
        self._link = (
            parent
            if self._spawned
            else source.Create_group(source.Get_group().Incl([learner, *members]), TAG + 1)
        )
        self._link.Set_errhandler(MPI.ERRORS_RETURN)
        self.seed = 0
        self._limit = 0.0
        self._pid = os.getpid()
        self._stopped = False
        self._failed = False
        self._hello = np.zeros(1, protocol.HELLO_MESSAGE)
        self._arrays = dict[str, Array]()
        self._places: list[dict[str, Array]] = []
        self._watched: set[str] = set()
        self._steps = 0
        self._messages = [np.zeros(HEADER_BYTES, np.uint8)] * 2
        atexit.register(self._at_exit)
        # at MPI_Finalize
        MPI.COMM_SELF.Set_attr(
            MPI.Comm.Create_keyval(delete_fn=lambda *attribute: self._leave()), True
        )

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
            shape, start: of the whole array, and the block's first index in it; by default the
                block is the whole array.
        Raises: UsageError.
        """
        if (
            not isinstance(name, str)
            or not 0 < len(name.encode()) < NAME_BYTES
            or role not in (OBSERVATION, ACTION)
        ):
            raise UsageError(
                "expected a name of 1 to 31 bytes and OBSERVATION or ACTION, got "
                f"{short_repr((name, role))}"
            )
        if (
            not isinstance(block, np.ndarray)
            or block.dtype not in protocol.DTYPES
            or not 0 < block.ndim <= MAX_DIMS
        ):
            got = (
                f"{block.dtype} {block.shape}"
                if isinstance(block, np.ndarray)
                else type(block).__name__
            )
            raise UsageError(
                f"{name}: expected a numpy array of f32, f64, i32 or i64 with 1 to {MAX_DIMS} "
                f"dims, got {got}"
            )
        if role == ACTION and not block.flags.writeable:
            raise UsageError(
                f"{name}: expected a writeable array for an action, got a read-only one"
            )
        whole = np.atleast_1d(block.shape if shape is None else shape)
        first = np.atleast_1d(0 if start is None else start)
        first = np.zeros(block.ndim, int) if start is None else first
        indices = all(
            part.shape == (block.ndim,) and part.dtype.kind == "i" for part in (whole, first)
        )
        if (
            not indices
            or (first < 0).any()
            or (first + block.shape > whole).any()
            or (whole < 1).any()
        ):
            shape = block.shape if shape is None else shape
            raise UsageError(
                f"{name}: expected a block within the shape {shape}, got {block.shape} from {start}"
            )
        padded = ([*part, *[0] * (MAX_DIMS - block.ndim)] for part in (whole, first, block.shape))
        described = np.array(
            (name.encode(), role, protocol.DTYPES.index(block.dtype), block.ndim, 0, *padded),
            protocol.BLOCK,
        )
        blocks = self._hello["blocks"][0]
        if name in self._arrays and blocks[list(self._arrays).index(name)] != described:
            raise UsageError(
                f"{name}: expected the role, dtype, shape and start of its first declaration"
            )
        if name not in self._arrays:
            if self._places or len(self._arrays) == MAX_ARRAYS:
                raise UsageError(
                    f"{name}: expected at most {MAX_ARRAYS} arrays, all declared before the first "
                    "exchange"
                )
            blocks[len(self._arrays)] = described
            self._watched.add(name)
        elif role == OBSERVATION:  # a program that declares it anew may give a copy each time
            self._watched.discard(name)
        self._arrays[name] = block.view()

    def exchange(self, reward: float = 0.0, status: int = protocol.RUNNING) -> int:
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
        if self._places:
            for name, place in self._places[OBSERVATION].items():
                place[...] = self._arrays[name]
                status = status if protocol.within(place, self._limit) else protocol.DIVERGED
            struct.pack_into("qd", self._messages[OBSERVATION].data, 0, status, reward)
            command = self._ask(self._messages[OBSERVATION], self._messages[ACTION])
        else:
            command = self._greet()
        if command == protocol.STEP:
            for name, place in self._places[ACTION].items():
                self._arrays[name][...] = place
            self._steps += 1
            if self._steps <= WATCHED_STEPS:
                self._warn_of_copies()
        elif command == protocol.STOP:
            self._tell(protocol.RUNNING)
            if not self._survives:
                self._link.Disconnect() if self._spawned else self._link.Free()
        return command

    def _warn_of_copies(self) -> None:
        """Warn once of each block whose memory only this object holds: the program cannot change
        it, or read an action in it.
        """
        for name in sorted(self._watched):
            view = self._arrays[name]
            if (
                not view.size
                or not isinstance(view.base, np.ndarray)
                or not view.base.flags.owndata
            ):
                continue
            own_references = sum(other.base is view.base for other in self._arrays.values())
            if sys.getrefcount(view.base) == own_references + 1:  # the argument is a reference too
                self._watched.remove(name)
                if self.group == 0:
                    log.warn(
                        f"{name}: the solver's rank {self.comm.rank} no longer has the array that "
                        "it declared; declare a view and not a copy, and change it in place, as "
                        f"in {name}[...] = values"
                    )

    def _ask(self, sent: Array, received: Array) -> int:
        """Send a message and receive the answer; return its command."""
        try:
            for request in (self._link.Isend(sent, 0, TAG), self._link.Irecv(received, 0, TAG)):
                protocol.wait_until(request.Test)
        except self.MPI.Exception:
            self._quit(f"hpcai: solver group {self.group} ends, since its learner has died\n")
        command, seed = struct.unpack_from("qq", received.data)
        if command == protocol.QUIT:
            self._quit("")
        self.seed = seed if command == protocol.RESET else self.seed
        return int(command)

    def _greet(self) -> int:
        """Declare the arrays, map the learner's file if possible, and return the first command."""
        self._hello["status"], self._hello["pid"], self._hello["arrays"] = (
            protocol.HELLO,
            os.getpid(),
            len(self._arrays),
        )
        attach = np.zeros(1, protocol.ATTACH_MESSAGE)
        if self._ask(self._hello.view(np.uint8), attach.view(np.uint8)) == protocol.STOP:
            return protocol.STOP
        memory = _mapped(attach[0])
        self._places = [{}, {}]
        self._limit = float(attach["limit"][0])
        declared = zip(
            self._arrays.items(),
            self._hello["blocks"][0],
            attach["offsets"][0].tolist(),
            strict=False,
        )
        own = [
            (name, array, block, offset) for (name, array), block, offset in declared if offset >= 0
        ]
        for role in (OBSERVATION, ACTION):
            nbytes = sum(
                array.nbytes
                for _, array, block, _ in own
                if block["role"] == role and memory is None
            )
            self._messages[role] = np.zeros(HEADER_BYTES + nbytes, np.uint8)
        ends = [HEADER_BYTES] * 2
        for name, array, block, offset in own:
            role = block["role"]
            if memory is None:
                self._places[role][name] = np.ndarray(
                    array.shape, array.dtype, self._messages[role], ends[role]
                )
                ends[role] += array.nbytes
            else:
                box = tuple(
                    slice(start, start + count)
                    for start, count in zip(block["start"], array.shape, strict=False)
                )
                self._places[role][name] = np.ndarray(
                    block["shape"][: array.ndim], array.dtype, memory, offset
                )[box]
        return self._ask(
            np.array([protocol.RUNNING, memory is not None], np.int64).view(np.uint8),
            self._messages[ACTION],
        )

    def _leave(self) -> None:
        """Tell the learner if this rank ends before a STOP."""
        if not self._stopped and os.getpid() == self._pid and not self.MPI.Is_finalized():
            self._failed = True
            self._tell(protocol.GONE)

    def _tell(self, status: int) -> None:
        """Send this rank's last report."""
        self._stopped = True
        with contextlib.suppress(self.MPI.Exception):
            self._link.Send(np.array([status, 0], np.int64).view(np.uint8), 0, TAG)

    def _at_exit(self) -> None:
        """Leave.

        If the job survives failures, hide the exit code of a failure, at which mpirun would end the
        job; and bound mpi4py's MPI_Finalize, which sometimes hangs after a failure
        (open-mpi/ompi#11404).
        """
        self._leave()
        if self._survives and os.getpid() == self._pid:
            deadlines.quit() if self._failed else signal.alarm(END_S)

    def _quit(self, message: str) -> NoReturn:
        """End the process at once: MPI_Finalize would wait for ranks that have failed."""
        sys.stderr.write(message if self.comm.rank == 0 else "")
        time.sleep(bool(message))  # the launcher drops the output of other ranks at the first exit
        raise SystemExit(deadlines.quit(int(bool(message))))


def _mapped(attach: Any) -> Array | None:
    """Return the bytes of the learner's file; None if this process does not see it, as on another
    node.
    """
    path = f"/proc/{attach['pid']}/fd/{attach['descriptor']}"
    with contextlib.suppress(OSError):
        if (os.stat(path).st_ino, os.stat(path).st_size) == (attach["inode"], attach["bytes"]):
            with open(path, "r+b") as file:
                memory = np.frombuffer(mmap.mmap(file.fileno(), 0), np.uint8)
            return memory if memory[:8].view(np.int64)[0] == attach["token"] else None
    return None
