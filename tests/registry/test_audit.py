import json

import pytest

from hpcai.errors import CheckpointError, UsageError
from hpcai.registry import changes, verifying
from hpcai.registry.folder import Registry


@pytest.fixture
def folder(tmp_path):
    """A registry with five entries."""
    for gates in ([], ["evaluation"], ["signature"], ["export"], []):
        changes.require(Registry(tmp_path), "production", gates)
    return tmp_path


def entry(folder, number):
    return folder / "log" / f"{number:012d}.json"


def test_a_whole_history_has_all_heads_that_it_ever_had(folder):
    heads = []
    for _ in range(3):
        heads.append(verifying.head(Registry(folder)))
        changes.require(Registry(folder), "staging", [])
    for head in heads:
        assert verifying.verify(Registry(folder), head) == verifying.head(Registry(folder))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda folder: entry(folder, 2).unlink(), "000000000003.json follows no other entry after 1"),
        (lambda folder: entry(folder, 2).write_text(entry(folder, 2).read_text().replace("evaluation", "export")), "damaged"),
        (lambda folder: entry(folder, 2).write_text("{"), "damaged"),
        (lambda folder: entry(folder, 2).write_bytes(entry(folder, 3).read_bytes()), "damaged"),
        (lambda folder: entry(folder, 5).unlink(), "is truncated"),
        (lambda folder: (entry(folder, 5).unlink(), changes.require(Registry(folder), "staging", [])), "was rewritten"),
    ],
)
def test_changes_of_the_past_are_noticed(folder, change, message):
    head = verifying.head(Registry(folder))
    change(folder)
    with pytest.raises(CheckpointError, match=message):
        verifying.verify(Registry(folder), head)


def test_entries_that_no_writer_of_ours_makes_are_refused(folder):
    last = json.loads(entry(folder, 5).read_text())
    number, _, hash = verifying.head(Registry(folder)).partition(":")
    for more in ({"action": "explode"}, {"action": "promote", "name": "none", "version": 1, "stage": "staging"}, {}):
        entry(folder, 6).write_text(json.dumps({"number": int(number) + 1, "previous": hash, "by": last["by"], **more}))
        with pytest.raises(CheckpointError, match="its entry 6 does not fit"):
            verifying.verify(Registry(folder))


def test_a_head_has_its_form(folder):
    with pytest.raises(UsageError, match="NUMBER:HASH"):
        verifying.verify(Registry(folder), "5")
