"""The start of MPI under launchers that fit the library or not."""

import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hpcai.comm.launch.launcher import Launch
from hpcai.comm.transport.mpi import library
from hpcai.errors import LaunchError
from tests.support.clock import Clock


@pytest.fixture
def MPI(monkeypatch):
    """A library that has not started, and that the program has not imported."""
    fake = Mock(Is_initialized=lambda: False, Is_finalized=lambda: False)
    fake.rc = SimpleNamespace(finalize=None, initialize=True, threads=True, thread_level="multiple")
    monkeypatch.setitem(sys.modules, "mpi4py", SimpleNamespace(MPI=fake, rc=fake.rc))
    monkeypatch.delitem(sys.modules, "mpi4py.MPI", raising=False)
    monkeypatch.delenv("PMIX_NAMESPACE", raising=False)
    monkeypatch.setattr(library, "_finalize_at_exit", fake.finalize_at_exit)
    return fake


@pytest.mark.parametrize(
    "name, version, size, has_pmix, starts",
    [
        ("MPICH", (4, 1), 2, True, False),
        ("MPICH", (4, 1), 1, True, True),
        ("MPICH", (5, 0), 1, True, False),
        ("MPICH", (5, 0), 2, False, True),
        ("MPICH with PMIx", (5, 0), 2, True, True),
        ("CRAY MPICH", (3, 1), 2, True, True),
        ("Open MPI", (5,), 2, False, False),
        ("Open MPI", (5,), 2, True, True),
        ("Open MPI", (5,), 1, False, True),
        ("Open MPI", (4, 1), 2, False, True),
    ],
)
def test_library_and_launcher_must_agree_on_pmix(
    MPI, monkeypatch, name, version, size, has_pmix, starts
):
    MPI.Get_library_version = lambda: name
    MPI.Get_version = lambda: version
    MPI.get_vendor = lambda: (name, version)
    monkeypatch.setattr(library, "launch", lambda: Launch("srun", 0, size, size))
    if has_pmix:
        monkeypatch.setenv("PMIX_NAMESPACE", "job")
    if starts:
        library._import_and_start()
    else:
        with pytest.raises(LaunchError, match="does not speak PMIx"):
            library._import_and_start()
    assert MPI.Init_thread.called == MPI.finalize_at_exit.called == starts
    assert MPI.rc.initialize


@pytest.mark.parametrize(
    "setting", [{}, {"threads": False}, {"thread_level": "single"}, {"initialize": False}]
)
def test_a_running_mpi_is_the_hosts_to_end_unless_the_import_may_have_started_it(MPI, setting):
    MPI.Is_initialized = lambda: True
    vars(MPI.rc).update(setting)
    library._import_and_start()
    assert MPI.finalize_at_exit.called == bool(setting)


def test_a_variable_of_mpi4py_is_a_setting_too(MPI, monkeypatch):
    monkeypatch.setenv("MPI4PY_RC_THREADS", "0")
    assert not library._is_default(MPI.rc)


@pytest.mark.parametrize("size, waited_s", [(64, 3), (10_000, 30)])
def test_other_ranks_leave_rank_0_time_to_print_a_refusal(monkeypatch, size, waited_s):
    clock = Clock(monkeypatch, library)
    monkeypatch.setattr(library, "launch", lambda: Launch("srun", 1, size, 1))
    with pytest.raises(SystemExit):
        library._refuse("no")
    assert clock.naps == [waited_s]
