"""Teams of threads for the kernels, whatever the cores of this machine."""

import contextlib
import ctypes
from unittest import mock

from hpcai.ops import threads

TASK = ctypes.CFUNCTYPE(None, ctypes.c_void_p)
PARALLEL = ctypes.CFUNCTYPE(None, TASK, ctypes.c_void_p, ctypes.c_uint, ctypes.c_uint)
NUMBER = ctypes.CFUNCTYPE(ctypes.c_int)


@contextlib.contextmanager
def with_threads(count, openmp=()):
    """Let kernels take so many threads of their own pool."""
    before = threads.team
    threads.use(threads.Team(count, openmp))
    try:
        with mock.patch.object(threads, "_find_openmp", return_value=openmp):
            yield
    finally:
        threads.use(before)


@contextlib.contextmanager
def watched_team(count, after, before=lambda: None):
    """Stand in for OpenMP, with threads that run one after the other on the calling thread.

    before() precedes each kernel, and after(thread) follows each thread's work. As each finishes
    before the next begins, it takes over as much from that one as it ever can.
    """
    thread = 0

    def parallel(task, argument, *_):
        nonlocal thread
        before()
        for thread in range(count):
            task(argument)
            after(thread)

    functions = PARALLEL(parallel), NUMBER(lambda: thread), NUMBER(lambda: count)
    with with_threads(count, tuple(ctypes.cast(f, ctypes.c_void_p).value for f in functions)):
        yield
