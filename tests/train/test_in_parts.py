"""A run that goes on from a checkpoint comes to the parameters and figures of a run that was not
interrupted, with any option.
"""

import json

import numpy as np
import pytest

import hpcai
from tests.support.train.ignored import CODED, GPT, MLP, PRUNED, ROUNDS, data_files  # noqa: F401

pytestmark = pytest.mark.usefixtures("clean_environment")

SPOILT = {"prune": 0.99, "prune_begin": 4, "prune_end": 6, "prune_every": 1, "lr": 0.1}
"""After the first epoch the model loses nearly all that it has learned."""

KEPT = {
    "alpha": ROUNDS | {"delay": 2, "alpha": 0.25},
    "best": MLP | {"batch": 300, "validation": 0.25, "keep_best": "validation_loss"} | SPOILT,
    "class weights": MLP | {"class_weights": "balanced", "batch": 400},
    "compression": CODED | {"compress_warmup_steps": 3, "bucket_bytes": 1000, "overlap": "always"},
    "dropout": GPT | {"dropout": 0.5, "steps": 8},
    "f16": MLP | {"dtype": "f16"},
    "fragments": ROUNDS | {"fragments": 3},
    "global": MLP | {"strategy": "gossip:ring", "global_every": 3, "ranks": 3},
    "moments": MLP
    | {"optimizer": "adamw", "lr_schedule": "cosine", "lr_warmup_steps": 7, "clip_norm": 0.5},
    "movement": PRUNED | {"prune_importance": "movement", "prune_every": 3},
    "muon": MLP | {"optimizer": "muon", "hidden": (12, 8, 8)},
    "pruning": PRUNED | {"prune_begin": 2, "prune_every": 2},
    "quantised": MLP | {"quantize": "int8"},
    "random": MLP | {"compress": "randomk:0.1", "compress_smallest": 1},
    "teacher": MLP | {"teacher": "begin"},
    "warm-up": MLP | {"strategy": "local:3", "strategy_warmup_steps": 6},
    "ZeRO of more than ten ranks": MLP | {"optimizer": "adam", "zero": 1, "ranks": 12},
    "ZeRO": MLP | {"optimizer": "adam", "zero": 3},
}
"""Options of which something is kept from step to step, or that count steps.

Some runs are cut within their second epoch.
"""

SAME = [
    "epoch_losses",
    "epoch_test_accuracies",
    "test_loss",
    "test_accuracy",
    "steps",
    "parameters",
    "classes",
    "confusion",
    "weight_norm",
]


@pytest.mark.slow
@pytest.mark.parametrize("case", KEPT)
def test_a_resumed_run_equals_an_uninterrupted_run(tmp_path, data_files, case):  # noqa: F811
    options = dict(KEPT[case])
    done = 5
    ranks = options.pop("ranks", 2)
    if options["model"] == "gpt":
        options["data"] = f"text:{data_files / 'text'}"
    if "teacher" in options:
        options["teacher"] = str(data_files / "begin")

    def run(name, **more):
        return hpcai.run_threads(
            ranks,
            lambda comm: hpcai.fit(
                comm=comm, run_dir=str(tmp_path / name), checkpoint_steps=done, **options, **more
            ),
        )[0]

    whole = run("whole", keep_checkpoints=9)
    rest = run("rest", resume=str(tmp_path / "whole" / "checkpoints" / f"step-{done:09}"))
    for name in whole.parameters:
        assert np.array_equal(whole.parameters[name], rest.parameters[name]), name
    assert rest.history == whole.history
    for name in SAME:
        assert rest.summary.get(name) == whole.summary.get(name), name
    best = [
        uninterrupted.best and (uninterrupted.best["step"], uninterrupted.best["value"])
        for uninterrupted in (whole, rest)
    ]
    assert best[0] == best[1]
    assert case != "best" or best[0][0] < done  # no later epoch is better
    lines = {
        name: [
            json.loads(line)
            for line in (tmp_path / name / "metrics.jsonl").read_text().splitlines()
        ]
        for name in ("whole", "rest")
    }
    for uninterrupted, other in zip(lines["whole"][done:], lines["rest"], strict=True):
        assert all(
            uninterrupted[key] == other[key] for key in ("step", "epoch", "loss", "lr", "grad_norm")
        )
