"""Every built-in model trains privately or is named on the page, and so do pretrained language
models.
"""

import re
from pathlib import Path

import numpy as np
import pytest

from hpcai.errors import UsageError
from hpcai.nn.table import LANGUAGE, MODELS
from hpcai.tools.export.cli import main as export
from tests.support.train.models import text, tiny
from tests.support.train.runs import NOISE, fit

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

PAGE = Path(__file__).parents[3] / "docs" / "training" / "private.md"


@pytest.mark.parametrize("model", MODELS)
def test_a_model_trains_or_the_page_excepts_it(tmp_path, model):
    exceptions = re.search(r"All built-in models except (.*?) work", PAGE.read_text())[1]
    if f"`{model}`" in exceptions:
        with pytest.raises(UsageError):
            fit(tmp_path / "run", private=NOISE, **tiny(model, tmp_path))
        return
    run = fit(tmp_path / "run", private=NOISE, **tiny(model, tmp_path))
    assert run.summary["privacy"]["steps"] == 2
    assert all(np.isfinite(array).all() for array in run.parameters.values())


@pytest.mark.parametrize(
    "option",
    [{"optimizer": name} for name in ("sgd", "momentum", "nesterov", "adamw", "lamb", "muon")]
    + [{"lr_schedule": name} for name in ("cosine", "step", "wsd")],
    ids=str,
)
def test_every_optimizer_and_schedule_trains(tmp_path, option):
    run = fit(tmp_path / "run", private=NOISE, **tiny("gpt", tmp_path), **option)
    assert run.summary["privacy"]["steps"] == 2
    assert all(np.isfinite(array).all() for array in run.parameters.values())


@pytest.mark.parametrize("source, context", [("base", 4), ("folder", None), ("folder", 4)])
@pytest.mark.parametrize("model", LANGUAGE)
def test_a_pretrained_model_trains_also_with_a_shorter_context(tmp_path, model, source, context):
    pytest.importorskip("safetensors")
    if source == "folder":
        pytest.importorskip("tokenizers")
    grouped = {"kv_heads": 1} if model == "llama" else {}
    base = fit(tmp_path / "base", private=None, **tiny(model, tmp_path), **grouped)
    assert export([str(tmp_path / "base"), "--to", "hf", "--output", str(tmp_path / "folder")]) == 0
    options = {
        "data": text(tmp_path),
        "test_fraction": 0.1,
        "weights": str(tmp_path / source),
        "batch": 4,
        "steps": 2,
        "lr": 1e-4,
    }
    run = fit(
        tmp_path / "run",
        2,
        model=None,
        private=NOISE,
        **options,
        **({"context": context} if context else {}),
    )
    assert (run.summary["privacy"]["steps"], run.options.context) == (2, context or 8)
    for name, array in base.parameters.items():
        assert 0 < np.abs(run.parameters[name] - array).max() < 1e-3, name
