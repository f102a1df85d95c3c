"""A new group starts only after the failed one has ended: Open MPI may hang if both overlap."""

import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

from hpcai.comm import ulfm
from hpcai.coupling import channel, link
from hpcai.errors import LaunchError, RanksLost

HOLDS_MEMORY = "memory = b'x' * (100 << 20); print(flush=True); input()"


@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="needs Linux")
def test_killed_ranks_have_ended_when_the_learner_goes_on():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", HOLDS_MEMORY], **pipes) as rank:
        rank.stdout.readline()
        pidfd = os.pidfd_open(rank.pid)
        link._kill([pidfd])
        os.close(pidfd)
        assert rank.poll() == -signal.SIGKILL


def test_each_start_follows_a_quiet_time(monkeypatch):
    events = []

    def spawn(group):
        events.append("start")
        raise LaunchError("no slots")

    monkeypatch.setattr(channel, "time", SimpleNamespace(sleep=events.append))
    with pytest.raises(RanksLost, match="the last because no slots"):
        channel.Channel._respawn(SimpleNamespace(_spawn=spawn), 0)
    assert events == [ulfm.QUIET_S, "start"] * channel.MAX_STARTS
