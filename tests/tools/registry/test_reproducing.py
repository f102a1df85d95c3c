import numpy as np
import pytest

import hpcai
from hpcai import fit
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.registry import changes
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.reproducing import reproduce, require_same
from hpcai.train.reporting import provenance
from tests.support.serve.trained import text

SMALL = {
    "mlp": {"hidden": "8", "steps": 3, "lr_schedule": "cosine"},
    "cnn": {"channels": "2", "steps": 2},
    "gpt": {"layers": 1, "width": 16, "heads": 2, "context": 8, "batch": 8, "steps": 3},
}


@pytest.fixture
def registry(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Registry("models")


def registered(registry, model="mlp", data="digits", **more):
    """A version of a run that was just made."""
    run = fit(model, data, run_dir="run", **SMALL[model], **more)
    return changes.register(registry, model, run.checkpoint)


@pytest.mark.parametrize("model", SMALL)
def test_a_version_is_trained_again_to_the_same_parameters(registry, tmp_path, model):
    registered(registry, model, text(tmp_path) if model == "gpt" else "digits")
    assert "is reproduced" in require_same(reproduce(registry, model, hpcai.init()))


def test_differences_are_named(registry, tmp_path):
    np.savetxt(
        "table.csv",
        np.arange(200.0).reshape(50, 4) % 7,
        delimiter=",",
        header="a,b,c,y",
        comments="",
    )
    registered(registry, data="csv:table.csv", label_column="y", task="regression")
    same = reproduce(registry, "mlp", hpcai.init(), "again")
    assert same.wanted == same.found
    assert same.differences == []
    with pytest.raises(CheckpointError, match=r"--seed 1 \(was 0\)"):
        require_same(reproduce(registry, "mlp", hpcai.init(), "seed", ["seed=1"]))
    rows = (tmp_path / "table.csv").read_text()
    (tmp_path / "table.csv").write_text(
        rows.replace("3.000000000000000000e+00", "3.500000000000000000e+00", 1)
    )
    with pytest.raises(CheckpointError, match="the data: other"):
        require_same(reproduce(registry, "mlp", hpcai.init(), "data"))


@pytest.mark.parametrize("trained_by", ["0.1.0", hpcai.__version__])
def test_a_difference_names_another_version_of_hpcai(registry, monkeypatch, trained_by):
    current = provenance.surroundings()
    with monkeypatch.context() as earlier:
        earlier.setattr(
            provenance,
            "surroundings",
            lambda: current | {"versions": current["versions"] | {"hpcai": trained_by}},
        )
        registered(registry)
    reproduced = reproduce(registry, "mlp", hpcai.init())
    assert "is reproduced" in require_same(reproduced)
    with pytest.raises(CheckpointError) as refusal:
        require_same(reproduced._replace(found="other bits"))
    advice = f"expected 0.1.0, got {hpcai.__version__}; reproduce it with hpcai 0.1.0"
    assert str(refusal.value).endswith(
        advice if trained_by == "0.1.0" else "code and versions are the same"
    )


@pytest.mark.parametrize(
    "options",
    [{"lr_schedule": "cosine"}, {"lr_schedule": "wsd"}, {"prune": "0.5"}, {"lr_schedule": "step"}],
    ids=["cosine", "wsd", "prune", "step"],
)
def test_a_version_of_the_middle_of_a_run_is_reproduced(registry, options):
    fit(
        "mlp",
        "digits",
        run_dir="run",
        hidden="8",
        steps=20,
        checkpoint_steps=10,
        keep_checkpoints=9,
        **options,
    )
    changes.register(registry, "mlp", "run/checkpoints/step-000000010")
    require_same(reproduce(registry, "mlp", hpcai.init()))
    if options.get("lr_schedule") != "cosine":  # with which released versions accept it
        with pytest.raises(UsageError, match="steps cannot differ"):
            reproduce(registry, "mlp", hpcai.init(), others=["steps=5"])


def test_an_irreproducible_version_is_refused(registry):
    registered(registry)
    with pytest.raises(UsageError, match="NAME=VALUE"):
        reproduce(registry, "mlp", hpcai.init(), others=["seed"])
    registered(registry, "cnn")
    for other, message in (
        ("steps=9", "steps cannot differ"),
        ("epochs=9", "epochs cannot differ"),
        ("run-dir=x", "as --run-dir"),
    ):
        with pytest.raises(UsageError, match=message):
            reproduce(registry, "cnn", hpcai.init(), others=[other])
    with pytest.raises(UsageError, match="trained on 1 rank.*mpirun -n 1"):
        hpcai.run_threads(2, lambda comm: reproduce(registry, "mlp", comm))


def test_a_reproduction_leaves_the_files_of_the_original_run(registry, tmp_path):
    pytest.importorskip("prometheus_client")
    registered(registry, metrics_textfile="run.prom")
    (tmp_path / "run.prom").write_text("of a later run")
    reproduce(registry, "mlp", hpcai.init())
    assert (tmp_path / "run.prom").read_text() == "of a later run"
