import gc
import os
import socket
import sys
import threading
from types import SimpleNamespace

import pytest

from hpcai.comm.launch import pmi
from hpcai.comm.launch.launcher import launch
from hpcai.comm.transport.mpi import library
from hpcai.errors import LaunchError

STEP = {"PMI_RANK": "0", "PMI_SIZE": "2", "SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2"}
MAXES = b"cmd=maxes rc=0 kvsname_max=256 keylen_max=64 vallen_max=1024\n"


@pytest.fixture
def slurm(monkeypatch):
    """Slurm's side of the socket that a rank inherits."""
    near, far = socket.socketpair()
    monkeypatch.delenv("MPI_LOCALNRANKS", raising=False)
    for name, value in (STEP | {"PMI_FD": str(near.fileno())}).items():
        monkeypatch.setenv(name, value)
    with near, far:
        far.settimeout(10)
        yield far


def ask(line):
    """What a rank gets for a line that it sends, as MPI does: a write, and a read."""
    fd = int(os.environ["PMI_FD"])
    os.write(fd, line)
    return os.read(fd, 4096)


def answering(slurm, answers):
    """Have Slurm answer; returns the lines that it gets."""
    lines = []

    def serve():
        for answer in answers:
            lines.append(slurm.recv(4096))
            slurm.sendall(answer)

    threading.Thread(target=serve, daemon=True).start()
    return lines


def test_values_are_shorter_while_mpi_starts_and_nothing_else_is_changed(slurm):
    put = b"cmd=put kvsname=1.0 key=-allgather-1-0-seg-1/9 value=" + b"6F" * 440 + b"\n"
    lines = answering(slurm, [MAXES, b"cmd=put_result rc=0\n", MAXES])
    with pmi.short_lines():
        assert ask(b"cmd=get_maxes\n") == MAXES.replace(b"1024", b"900")
        assert ask(put) == b"cmd=put_result rc=0\n"
    assert ask(b"cmd=get_maxes\n") == MAXES
    assert lines == [b"cmd=get_maxes\n", put, b"cmd=get_maxes\n"]


def test_a_rank_notices_when_slurm_closes_the_connection(slurm):
    with pmi.short_lines():
        slurm.shutdown(socket.SHUT_RDWR)
        assert ask(b"cmd=get_maxes\n") == b""


@pytest.mark.parametrize("absent", ["PMI_FD", "SLURM_PROCID"])
def test_no_process_is_started_elsewhere(slurm, monkeypatch, absent):
    fd = os.environ["PMI_FD"]
    monkeypatch.delenv(absent)
    monkeypatch.setattr(pmi, "_start_relay", None)
    with pmi.short_lines():
        os.write(int(fd), b"cmd=get_maxes\n")
    assert slurm.recv(4096) == b"cmd=get_maxes\n"


def test_descriptors_are_as_they_were(slurm):
    gc.collect()  # what earlier tests left open is not to end meanwhile
    before = sorted(os.listdir("/proc/self/fd"))
    with pmi.short_lines():
        pass
    assert sorted(os.listdir("/proc/self/fd")) == before


def test_one_process_is_started_however_often_mpi_is_asked_for(slurm, monkeypatch):
    started = []
    start = pmi._start_relay
    monkeypatch.setattr(
        pmi, "_start_relay", lambda *sockets: started.append(sockets) or start(*sockets)
    )
    MPI = SimpleNamespace(Is_initialized=lambda: True, Is_finalized=lambda: False)
    monkeypatch.setitem(
        sys.modules, "mpi4py", SimpleNamespace(MPI=MPI, rc=SimpleNamespace(finalize=True))
    )
    library.load.cache_clear()
    try:
        assert [library.load(), library.load()] == [MPI, MPI]
    finally:
        library.load.cache_clear()
    assert len(started) == 1


def test_a_ranks_child_process_is_refused_as_a_rank(monkeypatch, slurm):
    pmi.require_launcher()
    monkeypatch.delenv("PMI_FD")
    pmi.require_launcher()
    monkeypatch.delenv("PMIX_NAMESPACE", raising=False)
    monkeypatch.setenv("PMI_FD", "987654")  # which is not open here
    with pytest.raises(LaunchError, match="a rank started this process, not mpirun"):
        pmi.require_launcher()


def test_a_rank_of_pmix_forgets_the_variables_of_an_outer_step(monkeypatch, slurm):
    """As after `srun --mpi=pmix` in the shell of `srun --mpi=pmi2 --pty`."""
    monkeypatch.setenv("PMI_FD", "987654")
    monkeypatch.setenv("PMIX_NAMESPACE", "slurm.pmix.1.1")
    monkeypatch.setenv("SLURM_PROCID", "1")
    with monkeypatch.context() as in_hydra:
        in_hydra.setenv("MPI_LOCALNRANKS", "2")
        with pytest.raises(LaunchError, match="a rank started this process"):
            pmi.require_launcher()
    pmi.require_launcher()
    assert "PMI_FD" not in os.environ
    assert launch()[:3] == ("srun", 1, 2)


def test_only_a_connection_that_is_not_slurms_leads_to_hydra(slurm, monkeypatch):
    assert pmi.hydra_connection() == -1
    monkeypatch.delenv("SLURM_PROCID")
    assert pmi.hydra_connection() == int(os.environ["PMI_FD"])
