"""The figures of --trace-file, of made-up times."""

import json
from types import SimpleNamespace

from hpcai.parallel.schedules import Action, TimedAction
from hpcai.train.reporting import trace


def test_a_bar_has_its_start_its_duration_in_microseconds_and_its_rank(tmp_path):
    mesh = SimpleNamespace(dp=SimpleNamespace(size=3), tp=SimpleNamespace(size=2))
    timelines = {
        rank: [TimedAction(Action("B", 5, 1), rank + 0.5, rank + 0.75)] for rank in range(12)
    }
    trace.write(tmp_path / "trace.json", timelines, SimpleNamespace(mesh=mesh))
    events = json.loads((tmp_path / "trace.json").read_text())["traceEvents"]
    assert [(event["ts"], event["dur"]) for event in events] == [
        (1e6 * rank + 500_000, 250_000) for rank in range(12)
    ]
    assert [(event["tid"], event["pid"]) for event in events] == [
        divmod(rank, 6) for rank in range(12)
    ]
    assert {(event["name"], event["cat"]) for event in events} == {("B5", "backward")}
    assert events[7]["args"] == {"rank": 7, "micro_batch": 5, "chunk": 1}
