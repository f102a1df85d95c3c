"""Open files: what a communicator takes, and what happens at the limit."""

import errno
import os
import resource
from unittest.mock import Mock

import pytest

from hpcai.comm import threads
from hpcai.comm.base import descriptors
from hpcai.errors import LaunchError

UNLIMITED = resource.RLIM_INFINITY


@pytest.mark.parametrize(
    "soft, hard, raised",
    [
        (100, 4096, []),
        (99, 4096, [(200, 4096)]),
        (64, 150, [(150, 150)]),
        (64, UNLIMITED, [(200, UNLIMITED)]),
        (UNLIMITED, UNLIMITED, []),
    ],
)
def test_the_limit_rises_only_when_it_would_be_reached(monkeypatch, soft, hard, raised):
    limits = []
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, limit: limits.append(limit))
    monkeypatch.setattr(descriptors, "_open_count", lambda soft: 30)
    descriptors.make_room(70)
    assert limits == raised


def test_too_few_descriptors_are_one_error_on_all_ranks(monkeypatch):
    in_use = [48]
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (64, 64))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, limit: None)
    monkeypatch.setattr(descriptors, "_open_count", lambda soft: in_use[0])

    def program(comm):
        comm.barrier()
        in_use[0] = 49
        with pytest.raises(LaunchError, match=r"on rank 0, got 49 of 64 in use; .* ulimit -n 4096"):
            comm.split(0)
        comm.barrier()

    threads.run(3, program)


@pytest.mark.mpi(min_size=2)
def test_a_communicator_keeps_at_most_one_descriptor_and_none_for_a_peer(comm):
    def own_kinds():
        paths = [os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")]
        return sum("pidfd" in path or "memfd:hpcai" in path for path in paths)

    before = own_kinds()
    kept = [comm.split(0) for _ in range(5)]
    assert own_kinds() - before <= len(kept)


@pytest.mark.parametrize(
    "listing, raised_to",
    [(["fd"] * 11, 2 * 266), (OSError(errno.EMFILE, ""), 2 * 356), (FileNotFoundError(), 2 * 256)],
)
def test_a_communicator_makes_room_for_256_files_beside_the_open_ones(
    monkeypatch, listing, raised_to
):
    monkeypatch.setattr(descriptors, "os", Mock(listdir=Mock(side_effect=[listing] * 2)))
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (100, 4096))
    monkeypatch.setattr(resource, "setrlimit", Mock())
    descriptors.shortage(0)
    resource.setrlimit.assert_called_once_with(resource.RLIMIT_NOFILE, (raised_to, 4096))
