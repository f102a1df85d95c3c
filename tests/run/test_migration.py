"""What stored checkpoints say about a Run is brought into today's form."""

import json
from types import SimpleNamespace

import pytest

from hpcai.comm import threads
from hpcai.run.loaders.pass_rules import OUTER_EPOCH, PLAIN, SEEDED
from hpcai.run.migration import migrate


def migrated(folder, about):
    saved = SimpleNamespace(about=about, path=folder / "checkpoints" / "step-4", step=4)
    migrate(saved, threads.alone())
    return saved.about


@pytest.mark.parametrize(
    "about, rule",
    [
        ({}, OUTER_EPOCH),
        ({"contents": {}}, SEEDED),
        ({"contents": {}, "wrapper_rule": "0.5"}, OUTER_EPOCH),
        ({"contents": {}, "wrapper_rule": "0.6"}, SEEDED),
        ({"contents": {}, "wrapper_rule": "0.7"}, PLAIN),
        ({"contents": {}, "wrapper_rule": OUTER_EPOCH}, OUTER_EPOCH),
    ],
)
def test_a_stored_pass_gets_the_name_of_its_rule(tmp_path, about, rule):
    assert migrated(tmp_path, about)["wrapper_rule"] == rule


@pytest.mark.parametrize("steps, end", [(4, None), (2, 4)])
def test_only_the_summary_of_the_same_step_reopens_a_stopped_loop(tmp_path, steps, end):
    (tmp_path / "summary.json").write_text(json.dumps({"steps": steps}))
    record = {"has_batches": False, "code": 7, "lines": [3], "end": 4}
    assert migrated(tmp_path, {"loops": [record]})["loops"][0]["end"] == end
