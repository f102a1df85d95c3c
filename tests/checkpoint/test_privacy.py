"""Ledgers of private runs, and how they pass to the models that descend from these."""

import json
from types import SimpleNamespace

import pytest

from hpcai.checkpoint import privacy
from hpcai.errors import CheckpointError

START = {"id": "a", "steps": 3, "sample_rate": 0.5, "noise_multiplier": 1.0, "plan": None}


@pytest.mark.parametrize(
    "field, accepted, refused",
    [
        ("id", "b", 1),
        ("steps", 0, -1),
        ("steps", 1, 1.0),
        ("steps", 2**53 - 1, 2**53),
        ("sample_rate", 0.001, 0),
        ("sample_rate", 1, 1.001),
        ("noise_multiplier", 0.3, 0.29),
        ("noise_multiplier", 1000, 1001),
        ("noise_multiplier", 1, "1"),
    ],
)
def test_one_implausible_field_damages_a_ledger(field, accepted, refused):
    starts = [START, START | {field: accepted}]
    assert privacy.starts_of({"starts": starts}, "run") == starts
    with pytest.raises(CheckpointError, match="run has a damaged ledger"):
        privacy.starts_of({"starts": [START, START | {field: refused}]}, "run")


def test_a_parent_passes_on_each_start_with_its_most_steps(tmp_path):
    inherited = [START | {"steps": 9}, START | {"id": "b"}]
    record = SimpleNamespace(parents=[{}, {"privacy": {"starts": inherited}}])
    meta = {"progress": {"privacy": {"starts": [START]}}}
    reader = SimpleNamespace(meta=meta, record=record, path=f"{tmp_path}/a/b", digest="")
    assert privacy.parent("weights", reader)["privacy"] == {"starts": inherited}
    later = START | {"id": "b", "plan": "changed"}
    (tmp_path / "privacy.json").write_text(json.dumps({"starts": [later]}))
    assert privacy.spent(reader) == [inherited[0], later]
    meta.clear()  # the file is not that of this run
    assert privacy.spent(reader) == inherited
