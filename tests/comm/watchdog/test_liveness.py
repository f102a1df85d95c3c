"""Waits for a user's function, which last as long as its process lives."""

import socket
from unittest.mock import Mock, call

import pytest

from hpcai.comm.watchdog import liveness, timeouts, watch
from hpcai.comm.watchdog.answers import RankAnswer
from hpcai.errors import StallError
from tests.support.clock import Clock
from tests.support.nodes import on_nodes


def test_the_next_rank_is_reported_only_once_the_wait_is_overdue_and_it_is_not_alive(monkeypatch):
    clock = Clock(monkeypatch, liveness)
    monkeypatch.setattr(liveness.progress, "ProgressLines", lines := Mock())
    comm = Mock(rank=2, size=3, waiting_since=clock.now, transport=Mock(ranks=[5, 3, 4]))
    answers = [RankAnswer({}), RankAnswer(None, state="R"), RankAnswer(None, state="T")]
    watcher = Mock(rank=4, ask_twice=Mock(side_effect=[{5: answer} for answer in answers]))
    with pytest.raises(StallError, match="rank 4 waited 16 s for rank 5 during f\nrank 5: frozen"):
        liveness._watch_next_rank(watcher, comm, "f", 16, Mock(wait=clock.sleep))
    assert clock.naps == [2] * 10 + [1, 2, 1]
    lines().update.assert_called_once()


def closed_watch(comm):
    watcher = watch.Watch(comm, comm.layout)
    watcher.close()
    return watcher


@pytest.mark.parametrize("hosts", ["ab", "aabbbb"])
def test_a_silent_rank_of_another_host_is_waited_for_while_that_host_takes_calls(
    monkeypatch, hosts
):
    """A port on which nobody answers is all that another host sees of a rank that holds the GIL."""
    watcher = on_nodes(hosts, closed_watch)[0]
    rank = len(hosts) // 2  # with four ranks on its node, it is no contact
    monkeypatch.setattr(watch, "process_state", lambda process: "")
    monkeypatch.setattr(watch, "AGAIN_S", 0.1)
    monkeypatch.setattr(watch.Watch.ask, "__defaults__", (0.1, None))
    monkeypatch.setattr(liveness, "_is_overdue", lambda *_: True)
    comm = Mock(rank=0, size=2, transport=Mock(ranks=[0, rank]))
    finished = Mock(wait=Mock(side_effect=[False] * 4 + [True]))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        watcher.processes = {r: one._replace(port=port) for r, one in watcher.processes.items()}
        watcher._addresses = lambda process: ["127.0.0.1"]
        liveness._watch_next_rank(watcher, comm, "f", 16, finished)
    assert finished.wait.mock_calls[::2] == [call(2), call(4), call(8)]
    with pytest.raises(StallError, match="unreachable"):
        liveness._watch_next_rank(watcher, comm, "f", 16, Mock(wait=Mock(side_effect=[False] * 2)))


def test_a_rank_that_thaws_before_the_second_check_is_not_reported(monkeypatch):
    monkeypatch.setattr(liveness, "_is_overdue", Mock(side_effect=[True, False]))
    finished = Mock(wait=Mock(side_effect=[False, False, True]))
    watcher = Mock(ask_twice=lambda ranks: {1: RankAnswer(None, state="T")})
    comm = Mock(rank=0, size=2, transport=Mock(ranks=[0, 1]))
    liveness._watch_next_rank(watcher, comm, "f", 16, finished)
    assert finished.wait.call_count == 3


@pytest.mark.parametrize("obstacle", [None, "no function", "alone", "elastic", "unwatched"])
def test_the_timeout_is_lifted_only_while_a_thread_watches(monkeypatch, obstacle):
    comm = Mock(size=1 if obstacle == "alone" else 2, broadcast_object=str)
    watcher = Mock(family=[] if obstacle == "unwatched" else [comm])
    monkeypatch.setattr(liveness.watch, "watch", watcher)
    monkeypatch.setattr(timeouts.policy, "is_rank_failure", obstacle == "elastic")
    monkeypatch.setattr(liveness, "threading", threading := Mock())
    with liveness.waiting_for("" if obstacle == "no function" else "f", comm):
        assert threading.Thread().start.called == (not obstacle)
    limits = [] if obstacle else [call(timeouts.ENDLESS_S), call(comm.transport.timeout_s)]
    assert comm.limit_waits.mock_calls == limits
    assert threading.Event().set.called == (not obstacle)
