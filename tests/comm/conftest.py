"""Fixtures for the tests of a job's start and end."""

import pytest

from hpcai.comm.transport.mpi import deadlines, ulfm
from tests.support.comm.ending import Ended


@pytest.fixture
def ends(monkeypatch):
    """What ends this process, in order; os._exit raises Ended."""
    done = []

    def leave(code):
        done.append(("exit", code))
        raise Ended(code)

    monkeypatch.setattr(deadlines.os, "_exit", leave)
    monkeypatch.setattr(deadlines, "kill_launcher_later", lambda: done.append("last resort"))
    monkeypatch.setattr(
        deadlines.watch, "kill_frozen", lambda activity: done.append(("end frozen", activity))
    )
    monkeypatch.setenv(ulfm.ENABLED, "0")
    return done
