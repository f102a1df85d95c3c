"""The relay between a rank and Slurm, run in this process; test_pmi.py starts it as a separate
process.
"""

import runpy
import socket
import sys

import pytest

from hpcai.comm.launch import relay

MAXES = b"cmd=maxes kvsname_max=256 vallen_max=1024\n"


@pytest.fixture
def sides():
    """Of a rank and of Slurm: the end that they hold, and the relay's."""
    (rank, for_rank), (slurm, for_slurm) = socket.socketpair(), socket.socketpair()
    with rank, for_rank, slurm, for_slurm:
        for end in (rank, slurm):
            end.settimeout(10)
        yield rank, for_rank, slurm, for_slurm


@pytest.mark.parametrize("started", [False, True])
def test_the_relay_changes_only_slurms_length_limit(sides, started, monkeypatch):
    rank, for_rank, slurm, for_slurm = sides
    slurm.sendall(MAXES + b"cmd=next\n")
    rank.sendall(MAXES)
    rank.shutdown(socket.SHUT_WR)
    if started:
        monkeypatch.setattr(sys, "argv", ["relay", str(for_rank.fileno()), str(for_slurm.fileno())])
        runpy.run_path(relay.__file__, run_name="__main__")
    else:
        relay.forward_lines(for_rank.fileno(), for_slurm.fileno())
    assert rank.recv(4096) == MAXES.replace(b"1024", b"900") + b"cmd=next\n"
    assert slurm.recv(4096) == MAXES


def test_the_relay_ends_when_slurm_does(sides):
    rank, for_rank, slurm, for_slurm = sides
    slurm.sendall(b"cmd=bye\n")
    slurm.shutdown(socket.SHUT_WR)
    relay.forward_lines(for_rank.fileno(), for_slurm.fileno())
    assert rank.recv(4096) == b"cmd=bye\n"


def test_a_partial_write_is_continued(sides, monkeypatch):
    rank, for_rank, slurm, for_slurm = sides
    write = relay.os.write
    monkeypatch.setattr(relay.os, "write", lambda fd, data: write(fd, data[:3]))
    rank.sendall(b"cmd=put value=1\n")
    rank.shutdown(socket.SHUT_WR)
    relay.forward_lines(for_rank.fileno(), for_slurm.fileno())
    assert slurm.recv(4096) == b"cmd=put value=1\n"
