"""What comm/transport/over_mpi/test_calls.py shares with other tests."""

from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np


class Failure(Exception):
    """An error of MPI's; `failed` if it is of a failed rank."""

    def __init__(self, failed=True):
        super().__init__("from MPI")
        self.failed = failed


class Group:
    Compare = staticmethod(lambda first, other: first == other)


FAKE = SimpleNamespace(
    Exception=Failure,
    ERRORS_RETURN="errors return",
    UNDEFINED=-32766,
    BYTE="byte",
    MAX=np.maximum,
    MIN=min,
    SUM="sum",
    IN_PLACE="in place",
    IDENT=True,
    COMM_TYPE_SHARED="shared",
    ANY_SOURCE=-1,
    COMM_WORLD=SimpleNamespace(rank=6),
    Group=Group,
    THREAD_SERIALIZED=2,
    buffer=SimpleNamespace(fromaddress=lambda address, nbytes: (address, nbytes)),
    Get_address=lambda x: x.__array_interface__["data"][0],
    Info=SimpleNamespace(Create=dict),
    Get_library_version=lambda: "Open MPI v5.0.11, package: Open MPI\0",
)


class Comm:
    """A communicator that says what it was asked."""

    def __init__(self, rank=0, size=1, **more):
        self.rank = rank
        self.size = size
        self.asked = []
        self.handler = None
        self.__dict__.update(more)

    def Set_errhandler(self, handler):
        self.handler = handler


def mocked(rank=0, size=1):
    """Return a communicator that takes every call, and whose splits have one rank."""
    return Mock(rank=rank, size=size, Split=lambda *_: mocked(), Create_group=lambda *_: mocked())
