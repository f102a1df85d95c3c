"""The timeline: a trace that programs for Chrome's format read, with what ranks waited for."""

import json
import time

import pytest

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("horovod")]

import hpcai.torch.horovod as hvd  # noqa: E402
from hpcai.errors import UsageError  # noqa: E402


def rows_of(path):
    """The events of each name, as the format's readers put them together."""
    events = json.loads(path.read_text())
    names = {entry["pid"]: entry["args"].get("name") for entry in events if entry["ph"] == "M"}
    rows = {
        name: [entry for entry in events if names[entry["pid"]] == name and entry["ph"] != "M"]
        for name in names.values()
    }
    assert "start_time_since_epoch_in_micros" in events[0]["args"]
    for row in rows.values():
        assert [entry["ts"] for entry in row] == sorted(entry["ts"] for entry in row)
    return rows


def test_the_timeline_shows_the_late_rank(tmp_path):
    path = tmp_path / "timeline.json"
    late = hvd.size() - 1
    hvd.start_timeline(str(path), mark_cycles=True)
    if hvd.rank() == late:
        time.sleep(0.5)
    hvd.allreduce(torch.ones(3), name="mine")
    hvd.allgather(torch.ones(2))
    hvd.stop_timeline()
    hvd.allreduce(torch.ones(3), name="later")
    assert path.exists() == (hvd.rank() == 0)
    if hvd.rank() == 0:
        rows = rows_of(path)
        assert set(rows) == {None, "allreduce.mine", "allgather.noname.0.1"}
        begin, *came, end, run, done = rows["allreduce.mine"]
        assert [begin["name"], run["name"]] == ["NEGOTIATE_ALLREDUCE", "ALLREDUCE"]
        assert [entry["ph"] for entry in (begin, end, run, done)] == ["B", "E", "B", "E"]
        assert sorted(entry["name"] for entry in came) == [str(rank) for rank in range(hvd.size())]
        assert "float32[3]" in done["args"]["call"]
        assert came[-1]["name"] == str(late)
        assert came[-1]["ts"] - begin["ts"] > 250_000 or hvd.size() == 1
        assert {entry["name"] for entry in rows[None]} == {"CYCLE_START"}


def test_an_environment_variable_starts_the_timeline(tmp_path, monkeypatch):
    hvd.shutdown()
    monkeypatch.setenv("HOROVOD_TIMELINE", str(tmp_path / "timeline.json"))
    hvd.init()
    hvd.broadcast(torch.ones(3), 0, name="model")
    hvd.shutdown()
    if (tmp_path / "timeline.json").exists():  # on rank 0, whose folder it is
        assert "broadcast.model" in rows_of(tmp_path / "timeline.json")
    monkeypatch.setenv("HOROVOD_TIMELINE", str(tmp_path / "nowhere" / "timeline.json"))
    with pytest.raises(UsageError, match="timeline cannot be written.*nowhere"):
        hvd.init()
    monkeypatch.setenv("HOROVOD_TIMELINE", "DYNAMIC")
    hvd.init()


def test_calls_of_one_name_share_a_row(tmp_path):
    path = tmp_path / "timeline.json"
    hvd.start_timeline(str(path))
    for _ in range(3):
        hvd.allreduce(torch.ones(1), name="loss")
    hvd.stop_timeline()
    if hvd.rank() == 0:
        row = rows_of(path)["allreduce.loss"]
        assert [entry.get("name") for entry in row].count("ALLREDUCE") == 3
        assert len({entry["pid"] for entry in row}) == 1
