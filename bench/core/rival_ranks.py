"""The ranks of bench.core.rivals: they check and time the collectives of one library.

`python -m bench.core.rival_ranks hpcai|mpi ADDRESS` answers the lines of rivals.py at a socket's
address.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np

from bench.harness.jobs import answer_lines
from hpcai.bench.kinds import KINDS
from hpcai.bench.patterns import KnownValues
from hpcai.common.integers import ceil_div
from hpcai.common.xp import DTYPES

FROM_REWRITTEN = 4 << 10
"""Bytes from which arrays are written anew before each call."""

MPICH_HANDLES = {"f16": 0x4C000246, "bf16": 0x4C00024C}
"""The numbers of MPIX_C_FLOAT16 and MPIX_BFLOAT16 in mpi.h of MPICH 5, whose binary interface Intel
MPI shares.
"""


class Library(NamedTuple):
    """The interface to hpcai or to an MPI.

    Attributes:
        array: (elements, kind, dtype) -> a new array.
        call: (collective, array) -> the call, and the array that will hold its result.
    """

    rank: int
    size: int
    barrier: Callable[[], Any]
    array: Callable[[int, str, np.dtype], Any]
    call: Callable[[str, Any], tuple[Callable[[], Any], Any]]


def hpcai_library(comm: Any) -> Library:
    def array(n: int, kind: str, dtype: np.dtype) -> Any:
        return comm.symmetric_empty(n, dtype) if kind == "symmetric" else np.empty(n, dtype)

    def call(collective: str, x: Any) -> tuple[Callable[[], Any], Any]:
        shaped = x.reshape(comm.size, -1) if collective == "alltoall" else x
        result = x[comm.chunk(x.size)] if collective == "reduce_scatter" else x
        return partial(getattr(comm, collective), shaped), result

    return Library(comm.rank, comm.size, comm.barrier, array, call)


def mpi_library() -> Library:
    import mpi4py

    mpi4py.rc.thread_level = "single"  # with which MPICH may use its fastest collectives
    from mpi4py import MPI

    world = MPI.COMM_WORLD

    def call(collective: str, x: Any) -> tuple[Callable[[], Any], Any]:
        kind = type_of(MPI, x.dtype)
        out = x
        if collective in ("reduce_scatter", "alltoall"):
            out = np.empty(x.size // (world.size if collective == "reduce_scatter" else 1), x.dtype)
        sent, received = (
            (x, out)
            if x.dtype == np.float32
            else ([x.view(np.uint8), kind], [out.view(np.uint8), kind])
        )
        if collective == "allreduce":
            return lambda: world.Allreduce(MPI.IN_PLACE, sent), x
        if collective == "allgather":
            return lambda: world.Allgather(MPI.IN_PLACE, sent), x
        if collective == "broadcast":
            return lambda: world.Bcast(sent), x
        function = world.Reduce_scatter_block if collective == "reduce_scatter" else world.Alltoall
        return lambda: function(sent, received), out

    return Library(
        world.rank, world.size, world.Barrier, lambda n, kind, dtype: np.empty(n, dtype), call
    )


def type_of(MPI: Any, dtype: np.dtype) -> Any:
    """Return the library's own type of f32, f16 or bf16 elements.

    Raises: LookupError if it has none.
    """
    if dtype == np.float32:
        return MPI.FLOAT
    name = next(short for short, known in DTYPES.items() if known == dtype)
    vendor = MPI.get_vendor()[0]
    if vendor == "Open MPI":
        symbol = {"f16": "ompi_mpi_short_float"}.get(name, "")
        if not symbol or not hasattr(ctypes.CDLL("libmpi.so.40"), symbol):
            raise LookupError(f"{vendor} has no {name}")
        return MPI.Datatype.fromhandle(
            ctypes.addressof(ctypes.c_char.in_dll(ctypes.CDLL("libmpi.so.40"), symbol))
        )
    return MPI.Datatype.fromhandle(MPICH_HANDLES[name])


class Rank:
    """A rank that answers the driver's lines."""

    def __init__(self, library: Library):
        self.library = library
        self.drop()

    def answer(self, text: str) -> str:
        """Execute a line from the driver and return the answer."""
        command, *words = text.split()
        if command == "use":
            return self.use(*words)
        return self.drop() if command == "drop" else repr(self.time(int(words[0])))

    def drop(self) -> str:
        """Free all arrays."""
        self.prepared: dict[tuple[str, ...], tuple[Any, Callable[[], Any]]] = {}
        self.fresh: dict[tuple[str, ...], Any] = {}
        return "ok"

    def use(self, collective: str, size: str, kind: str, dtype: str) -> str:
        """Select an array. On first use, allocate it and check the collective's result on it."""
        key = (collective, size, kind, dtype)
        status = "ok"
        if key not in self.prepared:
            n = max(1, int(size) // DTYPES[dtype].itemsize)
            if collective not in ("allreduce", "broadcast"):
                n = ceil_div(n, self.library.size) * self.library.size
            x = self.library.array(n, kind, DTYPES[dtype])
            try:
                call, result = self.library.call(collective, x)
                status = checked(self.library, collective, x, call, result)
            except (LookupError, RuntimeError) as error:  # mpi4py's errors are RuntimeErrors
                return f"no {collective} of {dtype}: {str(error).splitlines()[0]}"
            x[:] = 0  # sums of zeros stay zeros, however often they are repeated
            self.prepared[key] = x, call
            if int(size) >= FROM_REWRITTEN and (collective, size, dtype) not in self.fresh:
                self.fresh[collective, size, dtype] = np.zeros(n, x.dtype)
        self.selected = key
        return status

    def time(self, count: int) -> float:
        """Return the seconds of this many calls on this rank."""
        x, call = self.prepared[self.selected]
        barrier = self.library.barrier
        collective, size, _, dtype = self.selected
        fresh = self.fresh.get((collective, size, dtype))
        barrier()
        begin = perf_counter()
        if fresh is None:
            for _ in range(count):
                call()
            return perf_counter() - begin
        spent = 0.0
        for _ in range(count):
            np.copyto(x, fresh)
            barrier()
            begin = perf_counter()
            call()
            spent += perf_counter() - begin
        return spent


def checked(library: Library, collective: str, x: Any, call: Callable[[], Any], result: Any) -> str:
    """Run the collective once on known values: "ok", or what is wrong."""
    known = KnownValues(KINDS[collective], x.size, x.dtype, library.rank, library.size)
    known.fill(x)
    call()
    if known.count_wrong(result):
        return f"{collective} of {x.nbytes} bytes is wrong on rank {library.rank}"
    return "ok"


def main(library: str, address: str) -> None:
    """Answer until the driver closes its socket. library: hpcai, or the name of an MPI."""
    import hpcai

    answer_lines(
        address, Rank(hpcai_library(hpcai.init()) if library == "hpcai" else mpi_library()).answer
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
