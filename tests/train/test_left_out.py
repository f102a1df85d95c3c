"""An option that is left out is what --help-all says, and one that is 0 is not taken for one that
is left out.

The values are written down here as the documentation has them, so that a default cannot change
unnoticed.
"""

import dataclasses

import numpy as np
import pytest

import hpcai
from hpcai.train.options.options import Options
from tests.support.train.ignored import CODED, GPT, MLP, PRUNED, ROUNDS, data_files  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

CNN = {"model": "cnn", "data": "digits", "channels": (4,), "steps": 3, "batch": 50}

LEFT_OUT = {
    "adamw": (MLP | {"optimizer": "adamw"}, {"lr": 0.001, "weight_decay": 0.01}),
    "adam": (MLP | {"optimizer": "adam"}, {"lr": 0.001, "weight_decay": 0.0}),
    "lamb": (MLP | {"optimizer": "lamb"}, {"lr": 0.005, "weight_decay": 0.01}),
    "momentum": (
        MLP | {"optimizer": "momentum"},
        {"lr": 0.02, "momentum": 0.9, "weight_decay": 0.0},
    ),
    "muon": (MLP | {"optimizer": "muon"}, {"lr": 0.001, "momentum": 0.95, "weight_decay": 0.01}),
    "nesterov": (
        MLP | {"optimizer": "nesterov"},
        {"lr": 0.02, "momentum": 0.9, "weight_decay": 0.0},
    ),
    "sgd": (MLP | {"optimizer": "sgd"}, {"lr": 0.1, "momentum": 0.0, "weight_decay": 0.0}),
    "diloco": (ROUNDS | {"delay": 2}, {"alpha": 0.5, "outer_lr": 0.7, "outer_momentum": 0.9}),
    "local": (MLP | {"strategy": "local:4", "delay": 2}, {"alpha": 0.5}),
    "gossip": (CODED | {"strategy": "gossip:ring"}, {"gossip_rate": 0.2}),  # topk:0.1
    "gossip of random elements": (
        CODED | {"strategy": "gossip:ring", "compress": "randomk:0.5"},
        {"gossip_rate": 0.25},
    ),
    "pruning": (
        MLP | {"prune": 0.5, "prune_begin": 2, "steps": 42},
        {"prune_end": 22, "prune_every": 1},
    ),
    "pruning every few steps": (PRUNED | {"prune_end": 40, "steps": 41}, {"prune_every": 2}),
    "epochs": (MLP | {"steps": None, "batch": 1438}, {"epochs": 20}),
    "cnn": (CNN, {"hidden_width": 128}),
    "gpt": (GPT, {"hidden_width": 64, "head_width": 8}),
    "lora": (MLP | {"weights": "begin", "lora_rank": 2}, {"lora_alpha": 4.0}),
    "teacher": (MLP | {"teacher": "begin"}, {"temperature": 4.0, "teacher_weight": 0.9}),
}
"""Options, and what others are that are not given, by --help-all."""

NOTHING = {
    "momentum": (MLP | {"lr": 0.02, "momentum": 0.0}, {"optimizer": "sgd", "momentum": None}),
    "nesterov": (
        MLP | {"optimizer": "nesterov", "lr": 0.02, "momentum": 0.0},
        {"optimizer": "sgd", "momentum": None},
    ),
    "weight decay": (MLP | {"optimizer": "adamw", "weight_decay": 0.0}, {"optimizer": "adam"}),
    "outer momentum": (
        ROUNDS | {"outer_lr": 1.0, "outer_momentum": 0.0},
        {"strategy": "local:4", "outer_lr": None, "outer_momentum": None},
    ),
    "a teacher that does not count": (
        MLP | {"teacher": "begin", "teacher_weight": 0.0},
        {"teacher": None, "teacher_weight": None},
    ),
}
"""Options of which one is 0, and what else comes to the same."""


DEFAULTS = {
    "data": "digits",
    "blocks": 1,
    "guard_every": 500,
    "guard_action": "stop",
    "hash_bits": 20,
    "batch": 128,
    "temperature": 4.0,
    "teacher_weight": 0.9,
    "hidden": (512, 256),
    "channels": (32, 64),
    "activation": "relu",
    "factors": 8,
    "layers": 4,
    "width": 128,
    "heads": 4,
    "context": 128,
    "norm": "layer",
    "gelu": "exact",
    "loss_reduction": "mean",
    "optimizer": "adam",
    "lr_schedule": "constant",
    "lr_decay_steps": 1000,
    "prune_importance": "magnitude",
    "prune_ranking": "global",
    "micro_batches": 1,
    "pipeline_schedule": "1f1b",
    "balance": "equal",
    "dtype": "f32",
    "device": "cpu",
    "overlap": "auto",
    "allreduce_algorithm": "auto",
    "strategy": "sync",
    "fragments": 1,
    "pulls": "exact",
    "servers": 1,
    "compress": "none",
    "compress_smallest": 4096,
    "fixed_micro_batch": 8,
    "resume": "requeue",
    "checkpoint_steps": 500,
    "keep_checkpoints": 2,
    "signals": ("USR1", "TERM"),
    "elastic": "never",
}
"""All options but those that are nothing, 0 or off."""


@pytest.mark.promise
def test_defaults_stay():
    """Programs rely on what they leave out."""
    defaults = {field.name: field.default for field in dataclasses.fields(Options)}
    assert {
        name: value for name, value in defaults.items() if value not in (None, (), False, "")
    } == DEFAULTS


def trained(data_files, folder, options):  # noqa: F811
    options = {name: value for name, value in options.items() if value is not None}
    if options["model"] == "gpt":
        options["data"] = f"text:{data_files / 'text'}"
    if "teacher" in options:
        options["teacher"] = str(data_files / "begin")
    if options.get("weights"):
        options["weights"] = str(data_files / "begin")
    return hpcai.run_threads(2, lambda comm: hpcai.fit(comm=comm, run_dir=str(folder), **options))[
        0
    ].parameters


@pytest.mark.parametrize("case", LEFT_OUT)
def test_an_omitted_option_has_its_documented_default(tmp_path, data_files, case):  # noqa: F811
    options, documented = LEFT_OUT[case]
    first, other = (
        trained(data_files, tmp_path / str(i), some)
        for i, some in enumerate((options, options | documented))
    )
    assert all(np.array_equal(first[name], other[name]) for name in first | other)


@pytest.mark.parametrize("case", NOTHING)
def test_0_is_a_value(tmp_path, data_files, case):  # noqa: F811
    options, same = NOTHING[case]
    first, other = (
        trained(data_files, tmp_path / str(i), some)
        for i, some in enumerate((options, options | same))
    )
    assert all(
        np.allclose(first[name], other[name], rtol=1e-5, atol=1e-6) for name in first | other
    )


@pytest.mark.parametrize(
    ("options", "name"),
    [
        (ROUNDS | {"delay": 2}, "alpha"),
        (ROUNDS, "outer_momentum"),
        (PRUNED | {"prune_end": None}, "prune_end"),
        (MLP | {"compress": "topk:0.1"}, "compress_smallest"),
        (MLP | {"optimizer": "lamb"}, "weight_decay"),
    ],
)
def test_0_is_not_the_default(tmp_path, data_files, options, name):  # noqa: F811
    first, other = (
        trained(data_files, tmp_path / str(i), some)
        for i, some in enumerate((options, options | {name: 0}))
    )
    assert any(not np.allclose(first[key], other[key], rtol=1e-4, atol=1e-6) for key in first)
