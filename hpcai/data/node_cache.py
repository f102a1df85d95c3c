"""Computes an array that all ranks need, such as an epoch's order, once per node, and shares it.

Nothing here is collective, so ranks may ask at any time, from any thread, or never, and need no
communicator. The first process that asks binds an abstract Unix socket whose name is a digest of
the call. It writes the result into a file in memory, and a thread passes the file's descriptor to
each process that connects. The kernel frees the name and the memory with their last user, also
after a kill. A process that gets no answer computes the array itself.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import socket
import struct
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import IO, Any

import numpy as np
import xxhash

from hpcai.comm import mapping
from hpcai.common import linux, log
from hpcai.common.text import format_bytes
from hpcai.common.version import __version__
from hpcai.common.xp import Array

MIN_BYTES = 1 << 20
"""Each process computes smaller arrays itself."""

WAIT_S = 10.0
WAIT_S_PER_BYTE = 5e-8
"""A process waits for another's result for WAIT_S, plus about ten times a shuffle's duration."""

NAMES = 3
"""The number of names to try in turn, since a frozen process keeps its name."""

CONNECT_ATTEMPTS = 100
CONNECT_PAUSE_S = 0.01

_CREDENTIALS = struct.Struct("iII")
"""Linux's struct ucred: process, user and group."""

_listeners = weakref.WeakSet[socket.socket]()

_lacks_memory = threading.Event()
"""Set once this node could not share an array.

Its processes then stop trying, so that the node warns once.
"""


def once_per_node(function: Callable[..., Array], *arguments: Any, nbytes: int) -> Array:
    """Return function(*arguments), in memory that the processes of this user and node share.

    Writes to it stay private.

    Args:
        function: a function of a module. Its result is a 1-d i64 array that is not empty, and
            depends on the arguments alone.
        arguments: numbers and contiguous arrays.
        nbytes: about the memory that the function takes.
    """
    compute = partial(function, *arguments)
    if nbytes < MIN_BYTES or sys.platform != "linux":
        return compute()
    name = _socket_name(function, arguments)
    for number in range(NAMES):
        if _lacks_memory.is_set():
            break
        array = _fetch_or_compute(f"{name}-{number}", compute, WAIT_S + WAIT_S_PER_BYTE * nbytes)
        if array is not None:
            return array
    return compute()


def _socket_name(function: Callable[..., Array], arguments: tuple[Any, ...]) -> str:
    """Return the name of a call's socket.

    Other jobs on the node may run other versions, whose results may differ.
    """
    parts = [__version__, np.__version__, function.__module__, function.__qualname__]
    for argument in arguments:
        is_array = isinstance(argument, np.ndarray)
        parts.append(xxhash.xxh3_128_hexdigest(argument) if is_array else str(argument))
    return f"\0hpcai-{os.geteuid()}-{xxhash.xxh3_128_hexdigest(' '.join(parts).encode())}"


def _fetch_or_compute(name: str, compute: Callable[[], Array], timeout_s: float) -> Array | None:
    """Get the array from the process that owns this socket name, or take the name and compute it.

    Return None if neither works.
    """
    for _ in range(CONNECT_ATTEMPTS):
        try:
            listener = _listen(name)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                return None
        else:
            return _offer(listener, compute)
        try:
            return _receive(name, timeout_s)
        except (ConnectionError, BlockingIOError):
            # the owner does not listen yet, has a full queue, or has gone
            time.sleep(CONNECT_PAUSE_S)
        except OSError:
            return None
    return None


def _listen(name: str) -> socket.socket:
    """Return a socket that listens under this name. Raises: OSError, EADDRINUSE if it is taken."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.settimeout(None)  # whatever default the program has set
        listener.bind(name)
        listener.listen(socket.SOMAXCONN)
    except OSError:
        listener.close()
        raise
    _listeners.add(listener)
    return listener


def _receive(name: str, timeout_s: float) -> Array | None:
    """Return the array of the process that has this name; None if that has none to share.

    Raises: OSError.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(timeout_s)
        connection.connect(name)
        if not _is_same_user(connection):
            return None
        answer, handles, _flags, _address = socket.recv_fds(connection, bufsize=1, maxfds=1)
    if not answer:
        raise ConnectionResetError
    if not handles:
        _lacks_memory.set()
        return None
    try:
        return _mmap_array(handles[0])
    finally:
        os.close(handles[0])


def _offer(listener: socket.socket, compute: Callable[[], Array]) -> Array:
    """Compute the array, and offer it to the other processes for as long as this one uses it."""
    try:
        array = compute()
    except BaseException:
        listener.close()
        raise
    file: IO[bytes] | None = None
    warning = ""
    try:
        file = _file_with(array)
        array = _mmap_array(file.fileno())
    except OSError as error:
        file = None
        _lacks_memory.set()
        warning = (
            f"the ranks of {socket.gethostname()} cannot share an epoch's order "
            f"({error.strerror}), so each holds its own {format_bytes(array.nbytes)}"
        )
    try:
        server = threading.Thread(
            target=_serve, args=(listener, file, warning), name="hpcai-node-cache", daemon=True
        )
        server.start()
    except RuntimeError:  # the limit of threads
        listener.close()
    weakref.finalize(array, _stop_listening, listener)
    return array


def _file_with(array: Array) -> IO[bytes]:
    """Return a file in memory, without a name, that holds the array. Raises: OSError."""
    with contextlib.ExitStack() as on_failure:
        file = on_failure.enter_context(_new_file())
        file.write(array.data)
        file.flush()
        on_failure.pop_all()
    return file


def _new_file() -> IO[bytes]:
    with contextlib.suppress(OSError):  # unlike /dev/shm it has no limit of its own
        return open(linux.memfd_create("hpcai-node-cache"), "w+b")
    return tempfile.TemporaryFile(dir=mapping.FOLDER)


def _mmap_array(handle: int) -> Array:
    return np.frombuffer(mmap.mmap(handle, 0, access=mmap.ACCESS_COPY), np.int64)


def _serve(listener: socket.socket, file: IO[bytes] | None, warning: str) -> None:
    """Pass the file to each process that connects.

    Without a file say so, and warn once another process has asked.
    """
    handles = [] if file is None else [file.fileno()]
    with listener, file or contextlib.nullcontext():
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            with connection, contextlib.suppress(OSError):
                if not _is_same_user(connection):
                    continue
                if warning:
                    log.warn(warning)
                    warning = ""
                socket.send_fds(connection, [b"\1"], handles, socket.MSG_NOSIGNAL)


def _stop_listening(listener: socket.socket) -> None:
    """End `_serve`, which first answers the processes that already wait."""
    with contextlib.suppress(OSError):
        listener.shutdown(socket.SHUT_RDWR)


def _is_same_user(connection: socket.socket) -> bool:
    """Return whether the peer is a process of this user. Abstract sockets have no permissions."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _process, user, _group = _CREDENTIALS.unpack(credentials)
    return bool(user == os.geteuid())


def _close_listeners() -> None:
    """A forked child has no thread that answers, and must not keep the names."""
    for listener in list(_listeners):
        listener.close()


os.register_at_fork(after_in_child=_close_listeners)
