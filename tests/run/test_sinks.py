"""The built-in sinks, and what they need."""

import socket
from types import SimpleNamespace
from unittest import mock

import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import UsageError
from hpcai.run import sinks


def test_a_port_may_have_a_host():
    assert sinks.address(65535) == ("127.0.0.1", 65535)
    assert sinks.address("[::1]:0") == ("::1", 0)
    for port in (65536, -1, "http", "²", "000001"):
        with pytest.raises(UsageError, match="expected a port"):
            sinks.address(port)


@pytest.mark.parametrize(
    "settings, is_installed, words",
    [
        ({"metrics_textfile": "a.prom"}, False, "pip install prometheus_client"),
        ({"metrics_port": 0}, False, "pip install prometheus_client"),
        ({"tensorboard": True}, False, "pip install tensorboardX"),
        ({"tensorboard": True}, True, "expected a local folder as run_dir"),
        ({"metrics_file": "."}, False, "must be a file to write"),
    ],
)
def test_a_sink_that_cannot_work_is_refused_on_entering(monkeypatch, settings, is_installed, words):
    monkeypatch.setattr(sinks, "find_spec", lambda name: name if is_installed else None)
    with pytest.raises(UsageError, match=words):
        hpcai.Run(None, threads.alone(), **settings).__enter__()


def test_a_port_that_is_taken_is_refused():
    pytest.importorskip("prometheus_client")
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(UsageError):
        sinks.Monitoring(port=server.getsockname()[1]).require_possible(None)


def test_sinks_learn_of_a_metrics_file_elsewhere(tmp_path):
    sink = mock.Mock(["open", "event", "close"])
    at_end = []
    path = tmp_path / "mine.jsonl"
    with hpcai.Run(None, threads.alone(), metrics_file=path, sinks=[sink]) as run:
        list(run.steps(2))
        sink.event.side_effect = lambda event: at_end.extend(path.read_text().splitlines())
    assert sink.open.call_args.args[0]["metrics_file"] == str(path)
    assert len(at_end) == 2


def test_the_current_wait_is_the_longest_and_names_ranks_of_the_job(monkeypatch):
    def wait_among(*waits):
        transport = SimpleNamespace(ranks=[4, 2, 7])
        family = [
            mock.Mock(
                waiting_since=since, transport=transport, missing=mock.Mock(return_value=late)
            )
            for since, late in waits
        ]
        return sinks.current_wait(SimpleNamespace(family=family))

    monkeypatch.setattr(sinks, "time", SimpleNamespace(monotonic=lambda: 10.0))
    assert wait_among((0.0, [1])) == (0, ())
    assert wait_among((9.0, None)) == (1, [])
    assert wait_among((0.0, [1]), (8.0, [1]), (3.0, [0, 2])) == (7, [4, 7])
