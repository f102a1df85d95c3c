import json
import os
import resource
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpcai.errors import CheckpointError, HpcaiError, UsageError
from hpcai.tools.registry import cards, changes, copying, folder, history
from hpcai.tools.registry.cli import main
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.verifying import verified
from tests.support.registry.bundle import pair
from tests.support.registry.checkpoints import checkpoint
from tests.tools.registry import writers

CALLS = int(os.environ.get("HPCAI_TORTURE", 20))
"""Of each of 8 writers; half as many times one is killed."""


@pytest.fixture
def registry(tmp_path):
    """One with two versions of a model, and rules that let all pass."""
    created = Registry(tmp_path / "models")
    for seed in (0, 1):
        changes.register(created, "ash", checkpoint(tmp_path / f"run{seed}", seed))
    for stage in ("staging", "production"):
        changes.require(created, stage, [])
    return created


def stages(registry, name="ash"):
    return [version.stage for version in registry.state.models[name].versions]


def test_many_writers_that_are_killed_change_a_registry_as_if_one_after_another(
    tmp_path, monkeypatch
):
    folder = tmp_path / "models"
    notes = tmp_path / "notes"
    notes.mkdir()
    paths = [checkpoint(tmp_path / f"run{seed}", seed) for seed in range(3)]
    registry = Registry(folder)
    for stage in ("staging", "production"):
        monkeypatch.setenv("LOGNAME", stage)
        changes.require(registry, stage, [])
    how = {
        "writers": 8,
        "count": CALLS,
        "kills": CALLS // 2,
        "pause_s": 0.1 if CALLS < 100 else 0.2,
        "seed": os.getpid(),
    }
    settings = how | {"folder": str(folder), "checkpoints": paths, "notes": str(notes)}
    subprocess.run(
        [sys.executable, "-m", "tests.tools.registry.writers", json.dumps(settings)], check=True
    )
    # each writer that was killed had another one after it
    assert len(list(notes.iterdir())) > CALLS // 2
    calls = [
        *writers.noted(notes),
        *(writers.Call(who, ("require",), 0.0) for who in ("staging", "production")),
    ]
    models, entries = writers.judge(folder, calls)
    assert len(entries) > CALLS
    for name, judged in models.items():
        if name:
            present = [
                version for version in registry.state.models[name].versions if not version.removed
            ]
            assert {version.number: version.stage for version in present} == judged.stage
            for version in present:
                assert verified(registry, str(version))


def test_the_folder_may_stand_before_a_command_or_after_it(registry, capsys):
    folder = ["--folder", str(registry.writable())]
    assert [main([*folder, "list"]), main(["list", *folder]), main(["list"])] == [0, 0, 2]
    output = capsys.readouterr()
    assert output.out.count("ash/2") == 2
    assert "required: --folder" in output.err


def test_versions_replace_each_other_and_come_back(registry):
    changes.promote(registry, "ash/1", "production")
    changes.promote(registry, "ash", "staging")
    assert stages(registry) == ["production", "staging"]
    changes.promote(registry, "ash@staging", "production")
    assert stages(registry) == ["archived", "production"]
    assert changes.rollback(registry, "ash").number == 1
    assert stages(registry) == ["production", "archived"]
    with pytest.raises(UsageError, match="before the present one"):
        changes.rollback(registry, "ash")


def test_gates_are_required_before_a_stage(tmp_path, registry):
    changes.require(registry, "production", ["evaluation", "signature", "export"])
    with pytest.raises(UsageError, match="has not passed evaluation and signature and export"):
        changes.promote(registry, "ash", "production")
    report = tmp_path / "report.json"
    report.write_text("{}")
    changes.attest(registry, "ash", "evaluation", str(report))
    changes.attest(registry, "ash", "export", str(report))
    with pytest.raises(UsageError, match="has not passed signature; register it with --key"):
        changes.promote(registry, "ash", "production")
    with pytest.raises(UsageError, match="no report passes the gate signature"):
        changes.attest(registry, "ash", "signature", str(report))
    changes.register(registry, "ash", str(tmp_path / "run0"), pair(tmp_path)[0])
    for gate in ("evaluation", "export"):
        changes.attest(registry, "ash", gate, str(report))
    assert str(changes.promote(registry, "ash", "production")) == "ash/3"


def test_collecting_keeps_the_newest_archived_versions_also_where_there_are_fewer(
    registry, tmp_path
):
    changes.register(registry, "ash", str(tmp_path / "run0"))
    for number in (1, 2, 3):
        changes.promote(registry, f"ash/{number}", "archived")
    assert [changes.collect(registry, keep) for keep in (9, 5, 4, 3, 2, 2, 0)] == [
        [],
        [],
        [],
        [],
        ["ash/1"],
        [],
        ["ash/2", "ash/3"],
    ]


def test_collecting_leaves_foreign_files(registry):
    theirs = registry.folder / "versions/notes"
    left = registry.folder / "versions" / history.unique_name()
    theirs.mkdir()
    left.mkdir()
    changes.collect(registry, in_use_s=0)
    assert (theirs.exists(), left.exists()) == (True, False)


def test_equal_files_lie_there_once_and_outlive_each_other(registry, tmp_path):
    again = changes.register(registry, "elm", str(tmp_path / "run0"))
    ours, first = (
        next(Path(registry.path(version)).glob("*.safetensors"))
        for version in (again, registry.find("ash/1"))
    )
    assert ours.samefile(first)
    changes.promote(registry, "ash/1", "archived")
    assert changes.collect(registry, keep=0) == ["ash/1"]
    assert not first.exists()
    assert verified(registry, "elm")
    with pytest.raises(UsageError, match="ash/1 was removed"):
        changes.promote(registry, "ash/1", "staging")
    with pytest.raises(CheckpointError, match="ash/1 was removed"):
        verified(registry, "ash/1")


def test_a_writer_whose_folder_was_given_up_begins_anew(registry, tmp_path, monkeypatch):
    copied = []

    def copy(*arguments):
        fields = copying.copy(*arguments)
        copied.append(arguments[2])
        if len(copied) == 1:
            changes.collect(Registry(registry.name), in_use_s=0)
        return fields

    monkeypatch.setattr(changes, "copying", SimpleNamespace(copy=copy, MODEL=copying.MODEL))
    version = changes.register(registry, "elm", str(tmp_path / "run1"))
    assert [path.exists() for path in copied] == [False, True]
    assert verified(registry, str(version))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda r, run: changes.register(r, "../ash", run), "letters, digits"),
        (
            lambda r, run: changes.register(r, "ash", run, number=2),
            "ash/2 exists already: the next version is ash/3",
        ),
        (lambda r, run: changes.register(r, "ash", run, number=9), "ash/9 would leave a gap"),
        (lambda r, run: changes.register(r, "ash", f"{run}/nowhere"), "does not exist"),
        (lambda r, run: changes.register(r, "ash", run, key=f"{run}/key"), "cannot be read"),
        (lambda r, run: changes.promote(r, "ahs", "staging"), "no model 'ahs' .is ash meant"),
        (
            lambda r, run: changes.promote(r, "ash/3", "staging"),
            "ash has no version '3'; versions are 1 .candidate., 2",
        ),
        (lambda r, run: changes.promote(r, "ash/x", "staging"), "no version 'x'"),
        (lambda r, run: changes.promote(r, f"ash/{1:015}9", "staging"), "no version '0"),
        (
            lambda r, run: changes.promote(r, "ash@production", "staging"),
            "no version in production",
        ),
        (lambda r, run: changes.promote(r, "ash@prod", "staging"), "no stage 'prod'"),
        (
            lambda r, run: changes.promote(r, "ash/1", "stagin"),
            "no stage 'stagin' .is staging meant",
        ),
        (lambda r, run: changes.promote(r, "ash/1", "candidate"), "is in candidate already"),
        (lambda r, run: changes.attest(r, "ash/1", "taste", run), "no gate 'taste'"),
        (lambda r, run: changes.attest(r, "ash/1", "export", run), "run0 is not a file"),
        (lambda r, run: changes.register(r, "ash", run, key=""), "pass None"),
        (lambda r, run: changes.register(r, "ash", run, key=run), "run0 is not a regular file"),
        (lambda r, run: changes.require(r, "production", ["taste"]), "no gate 'taste'"),
        (lambda r, run: Registry(f"{run}/none").find("ash"), "no registry"),
    ],
)
def test_an_impossible_change_is_refused_in_one_line_and_changes_nothing(
    registry, tmp_path, call, message
):
    def snapshot():
        return sorted(tmp_path.rglob("*"))

    before = snapshot()
    with pytest.raises(HpcaiError, match=message) as caught:
        call(registry, str(tmp_path / "run0"))
    assert "\n" not in str(caught.value)
    assert snapshot() == before


def test_a_version_in_production_is_not_rolled_back_to_itself(registry):
    for stage in ("production", "archived", "production"):
        changes.promote(registry, "ash/1", stage)
    with pytest.raises(UsageError, match="no version that was in production before"):
        changes.rollback(registry, "ash")


def test_a_full_disk_leaves_nothing_of_an_entry(registry):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (9, limits[1]))
    try:
        with pytest.raises(OSError, match="too large"):
            changes.promote(registry, "ash/1", "production")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert list((registry.folder / "writing").iterdir()) == []
    assert stages(registry) == ["candidate", "candidate"]


def test_a_damaged_card_is_not_shown(registry, capsys):
    path = Path(registry.path(registry.find("ash/1"))) / cards.FILE
    for damage in (lambda: path.write_text("{}"), path.unlink):
        damage()
        assert main(["--folder", registry.name, "show", "ash/1"]) == 1
        assert "card.json cannot be read" in capsys.readouterr().err


def test_a_removed_version_has_no_path(registry, capsys):
    changes.promote(registry, "ash/1", "archived")
    changes.collect(registry, 0)
    assert main(["--folder", registry.name, "path", "ash/1"]) == 2
    assert "ash/1 was removed" in capsys.readouterr().err


def test_damaged_checkpoints_are_not_registered(registry, tmp_path):
    shard = next((tmp_path / "run0").rglob("*.safetensors"))
    raw = shard.read_bytes()
    shard.write_bytes(raw[:-1] + bytes([raw[-1] ^ 1]))
    with pytest.raises(CheckpointError, match="differs from its checksum"):
        changes.register(registry, "ash", str(tmp_path / "run0"))
    assert len(list((tmp_path / "models/versions").iterdir())) == len(stages(registry)) == 2


def test_a_copy_behind_a_url_is_read_only(registry):
    pytest.importorskip("fsspec")
    far = Registry(f"local://{registry.name}")
    assert far.folder is not None  # it is a path after all
    memory = pytest.importorskip("fsspec").filesystem("memory")
    memory.put(registry.name, "/models", recursive=True)
    far = Registry("memory://models")
    assert str(far.find("ash")) == "ash/2"
    assert far.card(far.find("ash"))["name"] == "ash"
    assert verified(far, "ash")[1].read_full("params", 0).size
    for call in (
        lambda: changes.promote(far, "ash", "staging"),
        lambda: changes.register(far, "elm", registry.path(far.find("ash"))),
    ):
        with pytest.raises(UsageError, match="is read-only"):
            call()


def test_a_newer_versions_history_is_read_and_continued_by_none_before(registry, tmp_path):
    last = registry.last
    history.append(registry.folder, last, {"format": 2, "action": "register"})
    for use in (lambda: registry.read(), lambda: changes.collect(Registry(registry.name), keep=0)):
        with pytest.raises(
            CheckpointError,
            match=r"000000000005.json was written by a newer version of hpcai, with format 2",
        ):
            use()
    assert len(list((registry.folder / "log").iterdir())) == last.number + 1


def test_names_in_cards_and_lists_are_shown_as_they_are(registry, monkeypatch, capsys):
    monkeypatch.setattr(folder, "_user_at_host", lambda: "\x1b[2J<script>|*a*\n")
    changes.register(registry, "ash", registry.path(registry.find("ash/1")))
    assert main(["list", "--folder", registry.name]) == 0
    output = capsys.readouterr().out
    assert len(output.splitlines()) == 3
    assert r"\x1b[2J<script>|*a*\n" in output
    version = registry.find("ash")
    page = cards.markdown(version, registry.card(version))
    assert r"by \\x1b[2J&lt;script&gt;\|\*a\*\\n |" in page


def test_cards_fit_their_schema(registry):
    jsonschema = pytest.importorskip("jsonschema")
    version = registry.find("ash")
    card = registry.card(version)
    jsonschema.Draft202012Validator.check_schema(cards.schema())
    jsonschema.Draft202012Validator(cards.schema()).validate(card)
    assert "| parameters | 26 |" in cards.markdown(version, card)


def test_a_card_shows_options_that_are_0(registry):
    version = registry.find("ash")
    card = registry.card(version) | {"options": {"momentum": 0, "plot": False}}
    page = cards.markdown(version, card)
    assert "| momentum | 0 |" in page
    assert "plot" not in page


@pytest.mark.parametrize("pattern", ["tokenizer.json", "*.safetensors"])
def test_a_good_copy_is_not_replaced_by_a_link_to_a_damaged_one(tmp_path, pattern):
    registry = Registry(tmp_path / "models")
    run = checkpoint(tmp_path / "run")
    Path(run, "tokenizer.json").write_text("{}")
    changes.register(registry, "ash", run)
    (damaged,) = (tmp_path / "models").rglob(pattern)
    good = damaged.read_bytes()
    damaged.write_bytes(bytes(len(good)))
    version = changes.register(registry, "ash", run)
    model = tmp_path / "models" / folder.VERSIONS / version.folder / copying.MODEL
    assert (model / damaged.name).read_bytes() == good
