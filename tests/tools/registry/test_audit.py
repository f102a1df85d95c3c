import json

import pytest

from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.registry import changes, verifying
from hpcai.tools.registry import folder as registry_folder
from hpcai.tools.registry.folder import Registry
from tests.support.registry.checkpoints import checkpoint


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
        (
            lambda folder: entry(folder, 2).unlink(),
            "up to 000000000005.json, got no 000000000002.json",
        ),
        (lambda folder: (folder / "log" / "5.json").touch(), "expected only entries, got 5.json"),
        (
            lambda folder: entry(folder, 2).write_text(
                entry(folder, 2).read_text().replace("evaluation", "export")
            ),
            "damaged",
        ),
        (lambda folder: entry(folder, 2).write_text("{"), "damaged"),
        (lambda folder: entry(folder, 2).write_bytes(entry(folder, 3).read_bytes()), "damaged"),
        (lambda folder: entry(folder, 5).unlink(), "is truncated"),
        (
            lambda folder: (
                entry(folder, 5).unlink(),
                changes.require(Registry(folder), "staging", []),
            ),
            "was rewritten",
        ),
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
    for more in (
        {"action": "explode"},
        {"action": "promote", "name": "none", "version": 1, "stage": "staging"},
        {},
    ):
        entry(folder, 6).write_text(
            json.dumps({"number": int(number) + 1, "previous": hash, "by": last["by"], **more})
        )
        with pytest.raises(CheckpointError, match="its entry 6 does not fit"):
            verifying.verify(Registry(folder))


def test_a_head_has_its_form(folder):
    with pytest.raises(UsageError, match="NUMBER:HASH"):
        verifying.verify(Registry(folder), "5")


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def test_a_reader_that_stays_open_finds_a_later_gap(folder):
    (reader := Registry(folder)).read()
    for _ in range(4):
        changes.require(Registry(folder), "staging", [])
    for number in (6, 7, 8):
        entry(folder, number).unlink()
    before = contents(folder)
    for use in (
        reader.read,
        lambda: changes.require(reader, "staging", []),
        lambda: changes.collect(reader),
    ):
        with pytest.raises(
            CheckpointError, match="up to 000000000009.json, got no 000000000006.json"
        ):
            use()
    assert contents(folder) == before


def test_polling_finds_a_gap_at_its_next_listing(folder, monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(registry_folder.time, "monotonic", lambda: clock[0])
    (reader := Registry(folder)).poll()
    for gates in (["export"], [], []):
        changes.require(Registry(folder), "staging", gates)
    entry(folder, 7).unlink()
    clock[0] = 4.9
    assert reader.poll().required["staging"] == ("export",)
    clock[0] = 5.0
    for _ in range(2):
        with pytest.raises(CheckpointError, match="got no 000000000007.json"):
            reader.poll()


def test_a_copy_at_a_url_with_a_gap_is_refused(folder):
    system = pytest.importorskip("fsspec").filesystem("memory")
    for number in (1, 2, 5):
        system.pipe_file(
            f"/{folder.name}/log/{entry(folder, number).name}", entry(folder, number).read_bytes()
        )
    try:
        with pytest.raises(CheckpointError, match="got no 000000000003.json"):
            Registry(f"memory://{folder.name}").read()
    finally:
        system.rm(f"/{folder.name}", recursive=True)


def test_a_writer_makes_no_gap_in_a_log_that_was_cut_meanwhile(folder):
    (writer := Registry(folder)).read()
    entry(folder, 5).unlink()
    with pytest.raises(CheckpointError, match="truncated: expected 000000000005.json"):
        changes.require(writer, "staging", [])
    assert verifying.verify(Registry(folder)).startswith("4:")


def test_files_of_other_programs_in_the_log_are_no_gap(folder):
    for name in (".DS_Store", ".000000000009.json.x7Qa", "notes.txt"):
        (folder / "log" / name).touch()
    assert verifying.head(Registry(folder)).startswith("5:")


@pytest.mark.parametrize("lost", [[2], [1, 2]])
def test_gc_deletes_nothing_if_the_log_has_lost_the_entry_of_a_version(tmp_path, lost):
    models = tmp_path / "models"
    for seed in range(2):
        changes.register(Registry(models), "ash", checkpoint(tmp_path / f"run{seed}", seed))
    for number in lost:
        entry(models, number).unlink()
    before = contents(models)
    with pytest.raises(CheckpointError, match="has lost entries: expected one for the version in"):
        changes.collect(Registry(models), in_use_s=0)
    assert contents(models) == before
