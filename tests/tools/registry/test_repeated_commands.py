"""Each command of the registry has its effect, also the second time, for the second model, and when
an answer gets lost.
"""

import json
import os
from pathlib import Path

import pytest

import hpcai
from hpcai.errors import UsageError
from hpcai.tools.registry import changes
from hpcai.tools.registry.cli import main
from hpcai.tools.registry.folder import Registry
from tests.support.registry.checkpoints import checkpoint


@pytest.fixture
def command(tmp_path, capsys):
    """Runs a command, and returns what it prints."""

    def run(*words):
        assert main(["--folder", str(tmp_path / "models"), *words]) == 0
        return capsys.readouterr().out.rstrip("\n")

    return run


def stages(command, name=""):
    return {
        entry["version"]: entry["stage"]
        for entry in json.loads(command("list", *[name] * bool(name), "--json"))
    }


def evaluated(folder, seed, **figures):
    """A checkpoint with figures of its evaluation."""
    path = checkpoint(folder, seed)
    step = hpcai.load(path).step
    Path(path, "summary.json").write_text(json.dumps({"steps": step} | figures))
    return path, step


def test_versions_are_listed_with_their_figures_and_found_by_name(tmp_path, command):
    figures = [
        {"test_loss": 0.123456, "test_accuracy": 0.98765},
        {"test_loss": 1.5, "test_mae": 1234.5},
        {},
    ]
    paths = [evaluated(tmp_path / f"run{i}", i, **entry)[0] for i, entry in enumerate(figures)]
    shown = [
        "test loss 0.1235, test accuracy 0.9877",
        "test loss 1.5, test mae 1234",
        "not evaluated",
    ]
    for name, path, phrase in zip(("elm/1", "ash", "elm/2"), paths, shown, strict=True):
        printed = command("register", name, path)
        assert phrase in printed
        assert printed.startswith({"ash": "ash/1"}.get(name, name) + " is registered")
        assert printed.endswith("not signed")
    lines = command("list").splitlines()
    assert [line.split()[0] for line in lines] == ["elm/1", "elm/2", "ash/1"]
    assert [shown[0] in lines[0], shown[1] in lines[2]] == [True, True]
    assert [line.split()[0] for line in command("list", "elm").splitlines()] == ["elm/1", "elm/2"]
    listing = json.loads(command("list", "--json"))
    assert [(entry["version"], entry["figures"]) for entry in listing] == [
        ("elm/1", figures[0]),
        ("elm/2", {}),
        ("ash/1", figures[1]),
    ]
    command("promote", "elm/1", "staging")
    for reference, run in (
        ("elm", 2),
        ("elm/1", 0),
        ("elm@staging", 0),
        ("elm@candidate", 2),
        ("ash", 1),
    ):
        actual = hpcai.load(command("path", reference)).parameters
        original = hpcai.load(paths[run]).parameters
        assert all((actual[name] == original[name]).all() for name in original), reference
    page = command("show", "elm/1")
    for phrase in (
        "# elm/1",
        "| stage | staging |",
        "| signed by | nobody |",
        "| test accuracy | 0.98765 |",
        "evaluation",
    ):
        assert phrase in page
    assert json.loads(command("show", "elm/1", "--json"))["card"]["figures"] == figures[0]


def test_stages_have_one_version_of_each_model_and_rollbacks_go_back_one_after_another(
    tmp_path, command
):
    path = checkpoint(tmp_path / "run")
    for stage in ("staging", "production"):
        command("require", stage)
    for name in ("elm", "ash", "ash", "ash", "ash"):
        command("register", name, path)
    command("promote", "elm", "production")
    for number in (1, 2, 3):
        assert (
            command("promote", f"ash/{number}", "production")
            == f"ash/{number} is in production now"
        )
    assert stages(command, "ash") == {
        "ash/1": "archived",
        "ash/2": "archived",
        "ash/3": "production",
        "ash/4": "candidate",
    }
    for number in (2, 1):
        assert command("rollback", "ash") == f"ash/{number} is in production again"
        assert [name for name, stage in stages(command).items() if stage == "production"] == [
            "elm/1",
            f"ash/{number}",
        ]
    command("promote", "ash/4", "production")
    assert command("rollback", "ash") == "ash/1 is in production again"
    command("promote", "ash/2", "staging")
    command("promote", "ash/3", "staging")
    expected = {
        "elm/1": "production",
        "ash/1": "production",
        "ash/2": "archived",
        "ash/3": "staging",
        "ash/4": "archived",
    }
    assert stages(command) == expected


def test_old_versions_go_by_their_model_and_the_fallback_stays(tmp_path, command):
    path = checkpoint(tmp_path / "run")
    command("require", "production")
    for name in ("ash", "elm"):
        for _ in range(5):
            command("register", name, path)
        for number in (1, 2):
            command("promote", f"{name}/{number}", "production")
        for number in (3, 4):
            command("promote", f"{name}/{number}", "archived")
    assert command("gc") == "0 versions removed"
    assert command("gc", "--keep", "1") == "2 versions removed: ash/3, elm/3"
    assert command("gc", "--keep", "0") == "2 versions removed: ash/4, elm/4"
    assert [*stages(command, "elm")] == ["elm/1", "elm/2", "elm/5"]
    assert command("rollback", "elm") == "elm/1 is in production again"
    assert len([*(tmp_path / "models" / "versions").iterdir()]) == 6


def test_gates_are_those_that_were_last_required(tmp_path, command, capsys):
    command("register", "ash", checkpoint(tmp_path / "run"))
    (tmp_path / "report").write_text("fine")
    assert (
        command("require", "staging", "evaluation", "export")
        == "staging requires evaluation and export now"
    )
    for gate in ("evaluation", "export"):
        assert main(["--folder", str(tmp_path / "models"), "promote", "ash", "staging"]) == 2
        assert (
            f"has not passed {'evaluation and ' * (gate == 'evaluation')}export"
            in capsys.readouterr().err
        )
        assert (
            command("attest", "ash", gate, str(tmp_path / "report")) == f"ash/1 has passed {gate}"
        )
    command("promote", "ash", "staging")
    assert command("require", "production") == "production requires nothing now"
    command("promote", "ash", "production")
    assert "| gates passed | evaluation, export |" in command("show", "ash")


def test_a_head_is_known_later(tmp_path, command, capsys):
    command("register", "ash", checkpoint(tmp_path / "run"))
    head = command("audit", "verify").rpartition(" ")[2]
    command("promote", "ash", "archived")
    later = command("audit", "verify", "--head", head).rpartition(" ")[2]
    assert [entry.partition(":")[0] for entry in (head, later)] == ["1", "2"]
    assert (
        main(
            [
                "--folder",
                str(tmp_path / "models"),
                "audit",
                "--head",
                f"1:{later.partition(':')[2]}",
            ]
        )
        == 1
    )
    assert "does not have the known hash" in capsys.readouterr().err


def test_an_entry_whose_answer_got_lost_is_there_once(tmp_path, monkeypatch):
    """On NFS link() can succeed and its answer get lost; the repeated call then finds the name
    taken.
    """
    registry = Registry(tmp_path / "models")
    changes.register(registry, "ash", checkpoint(tmp_path / "run"))
    link = os.link

    def lost(*arguments):
        link(*arguments)
        raise FileExistsError

    with monkeypatch.context() as patched:
        patched.setattr(os, "link", lost)
        assert str(changes.promote(registry, "ash", "archived")) == "ash/1"
    assert len([*(tmp_path / "models" / "log").iterdir()]) == 2
    assert Registry(tmp_path / "models").find("ash").stage == "archived"


def test_the_second_writer_sees_the_entry_of_the_first(tmp_path, monkeypatch):
    registry = Registry(tmp_path / "models")
    for _ in range(2):
        changes.register(registry, "ash", checkpoint(tmp_path / "run"))
    changes.require(registry, "production", [])
    link = os.link
    others = [lambda: changes.promote(Registry(tmp_path / "models"), "ash/2", "production")]

    def late(*arguments):
        if others:
            others.pop()()
        link(*arguments)

    monkeypatch.setattr(os, "link", late)
    changes.promote(registry, "ash/1", "production")
    assert [entry.stage for entry in registry.state.models["ash"].versions] == [
        "production",
        "archived",
    ]
    others.append(lambda: changes.promote(Registry(tmp_path / "models"), "ash/1", "archived"))
    with pytest.raises(UsageError, match="ash/1 is in archived already"):
        changes.promote(registry, "ash/1", "archived")


def test_figures_are_those_of_the_checkpoint_not_of_the_run(tmp_path, command):
    epochs = []
    hpcai.fit(
        "softmax",
        "digits",
        epochs=3,
        keep_checkpoints=9,
        run_dir=str(tmp_path / "run"),
        after_epoch=epochs.append,
    )
    (tmp_path / "run" / "tokenizer.json").write_text("{}")
    for number, expected in enumerate(epochs, 1):
        assert f"step {expected['step']}," in command(
            "register", "ash", f"{tmp_path}/run/checkpoints/step-{expected['step']:09}"
        )
        actual = json.loads(command("show", f"ash/{number}", "--json"))
        assert actual["figures"]["test_loss"] == expected["test_loss"]
        assert actual["figures"]["test_accuracy"] == expected["test_accuracy"]
        assert Path(command("path", f"ash/{number}"), "tokenizer.json").read_text() == "{}"


def test_the_eleventh_version_is_newer_than_the_ninth(tmp_path, command):
    """Numbers of versions and of entries are no texts."""
    for seed in range(11):
        assert command("register", "elm", checkpoint(tmp_path / f"run{seed}", seed)).startswith(
            f"elm/{seed + 1} "
        )
    assert [*stages(command)] == [f"elm/{number}" for number in range(1, 12)]
    for reference, seed in (("elm", 10), ("elm/2", 1), ("elm@candidate", 10)):
        actual, original = (
            hpcai.load(path).parameters
            for path in (command("path", reference), tmp_path / f"run{seed}")
        )
        assert all((actual[name] == original[name]).all() for name in original), reference
    command("require", "production")
    for number in (9, 11, 10):
        command("promote", f"elm/{number}", "production")
    assert command("rollback", "elm") == "elm/11 is in production again"
