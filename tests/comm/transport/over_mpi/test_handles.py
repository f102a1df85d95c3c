"""Handles and operations of other programs, and the library's ABI."""

import ctypes
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm.transport.mpi import abi, handles


def test_handles_are_recognized_without_mpi(monkeypatch):
    monkeypatch.delitem(sys.modules, "mpi4py.MPI", raising=False)
    assert all(
        map(handles.is_communicator, [3, np.array(3), ctypes.c_void_p(), Mock(["tompi4py"])])
    )
    assert not any(map(handles.is_communicator, [True, 3.0, np.array([3]), np.array(3.0)]))


def test_fortran_handles_are_signed_and_c_handles_are_pointers():
    MPI = SimpleNamespace(Comm=type("Comm", (), {"f2py": int, "fromhandle": hex}))
    given = [2**31 - 1, 2**31, 2**32 - 1, 2**32, ctypes.c_int(5), ctypes.c_void_p()]
    expected = [2**31 - 1, -(2**31), -1, 2**32, 5, "0x0"]
    assert [handles._to_mpi4py(MPI, value) for value in given] == expected


@pytest.mark.parametrize(
    "size, request_size, is_known", [(4, 4, True), (8, 8, True), (4, 8, False), (16, 16, False)]
)
def test_the_sizes_of_handles_tell_the_abi(monkeypatch, size, request_size, is_known):
    MPI = Mock(_sizeof=int, Comm=size, Datatype=size, Request=request_size, __file__="module")
    profiler = SimpleNamespace(MPI_Test=9)
    module = SimpleNamespace(MPI_Isend=1, MPI_Irecv=2, MPI_Test=3)
    monkeypatch.setattr(ctypes, "CDLL", {None: profiler, "module": module}.get)
    assert abi.functions(MPI) == ([1, 2, 9] if is_known else None)
