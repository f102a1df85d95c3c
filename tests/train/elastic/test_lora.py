"""A LoRA run whose ranks are killed ends with the adapters of an undisturbed run. Needs Open MPI."""

import json

import numpy as np
import pytest

import hpcai
from tests.support.command import ulfm
from tests.train.elastic.runs import parameters, struck


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize("elastic, more", [("shrink", "--spare-ranks 1 --zero 1"), ("grow", "")])
def test_ranks_that_join_read_the_base_model(tmp_path, elastic, more):
    base = hpcai.fit("mlp", "digits", hidden=(24,), steps=5, run_dir=tmp_path / "base").checkpoint
    options = {
        "hidden": (24,),
        "steps": 40,
        "batch": 64,
        "dtype": "f64",
        "weights": base,
        "lora_rank": 2,
    }
    hpcai.fit("mlp", "digits", run_dir=tmp_path / "whole", **options)
    code, err = struck(
        tmp_path,
        "0 reducing 7",
        "--weights",
        base,
        "--lora-rank",
        "2",
        *more.split(),
        ranks=3,
        elastic=elastic,
    )
    assert code == 0, err
    assert len(json.loads((tmp_path / "run" / "summary.json").read_text())["recoveries"]) == 1
    np.testing.assert_allclose(
        parameters(tmp_path / "run"), parameters(tmp_path / "whole"), atol=1e-10
    )
