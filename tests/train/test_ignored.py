"""No option is ignored: another value comes to other parameters, where the documentation says that
it changes the training.

Whether they are the right ones, tests of each option tell. An option that is new belongs into one
of the tables.
"""

import dataclasses

import numpy as np
import pytest

import hpcai
from hpcai.train.options.options import Options
from tests.support.train.ignored import CODED, GPT, MLP, PRUNED, ROUNDS
from tests.support.train.ignored import data_files as data_files

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


LORA = MLP | {"weights": "begin", "lora_rank": 2}

TABLE = {
    "model": "mlp",
    "data": "csv",
    "label_column": "size",
    "categorical_columns": ("kind",),
    "hidden": (8,),
    "steps": 6,
}

CHANGES = {
    "activation": (MLP, "gelu"),
    "adam_beta1": (MLP | {"optimizer": "lamb"}, 0.5),
    "adam_beta2": (MLP | {"optimizer": "muon"}, 0.5),
    "adam_epsilon": (MLP | {"optimizer": "adam"}, 0.1),
    "alpha": (ROUNDS | {"delay": 2}, 0.25),
    "architecture": (GPT | {"model": "llama"}, '{"window": 2}'),
    "augment": (MLP, ("flip",)),
    "batch": (MLP, 50),
    "blocks": (MLP | {"model": "resnet", "hidden": None, "channels": (4,), "steps": 2}, 2),
    "categorical_columns": (TABLE, ("kind", "b")),
    "channels": (MLP | {"model": "cnn", "hidden": None, "channels": (4,)}, (5,)),
    "class_weights": (MLP, "balanced"),
    "clip_norm": (MLP, 0.1),
    "compress": (MLP | {"compress_smallest": 1}, "int4"),
    "compress_layers": (CODED, (("linear2.*", "none"),)),
    "compress_smallest": (CODED, 10**6),
    "compress_warmup_steps": (CODED, 5),
    "context": (GPT, 12),
    "delay": (ROUNDS, 2),
    "dropout": (GPT, 0.5),
    "dtype": (MLP, "bf16"),
    "epochs": (MLP | {"steps": None, "epochs": 1}, 2),
    "factors": ({"model": "fm", "data": "svmlight", "steps": 6}, 3),
    "fixed_micro_batch": (MLP | {"compress": "reproducible"}, 32),
    "fragments": (ROUNDS, 2),
    "gelu": (GPT, "tanh"),
    "global_every": (MLP | {"strategy": "gossip:ring", "ranks": 4}, 3),
    "gossip_rate": (CODED | {"strategy": "gossip:ring"}, 0.05),
    "hash_bits": (TABLE | {"model": "logistic", "hidden": None}, 12),
    "head_width": (GPT, 5),
    "heads": (GPT, 4),
    "kv_heads": (GPT | {"model": "llama"}, 1),
    "hidden": (MLP, (12, 9)),
    "hidden_width": (GPT, 24),
    "ignore_columns": (TABLE, ("a",)),
    "image_channels": ({"model": "cnn", "data": "npz", "channels": (4,), "steps": 4}, "first"),
    "label_column": (
        TABLE
        | {"label_column": "b", "ignore_columns": ("kind", "size"), "categorical_columns": ()},
        "a",
    ),
    "layers": (GPT, 2),
    "lora_alpha": (LORA, 1.0),
    "lora_rank": (LORA, 3),
    "lora_targets": (LORA, ("linear2",)),
    "loss_reduction": (MLP | {"lr": 1e-4}, "sum"),
    "lr": (MLP, 0.03),
    "lr_decay_steps": (MLP | {"lr_schedule": "step"}, 5),
    "lr_final": (MLP | {"lr_schedule": "cosine"}, 1e-4),
    "lr_schedule": (MLP, "cosine"),
    "lr_warmup_steps": (MLP, 5),
    "model": (MLP, "softmax"),
    "momentum": (MLP, 0.5),
    "no_error_feedback": (CODED, True),
    "norm": (GPT, "rms"),
    "optimizer": (MLP, "nesterov"),
    "outer_lr": (ROUNDS, 0.3),
    "outer_momentum": (ROUNDS, 0.3),
    "prune": (PRUNED, 0.25),
    "prune_arrays": (PRUNED, ("linear1.weight",)),
    "prune_begin": (PRUNED, 4),
    "prune_end": (PRUNED, 10),
    "prune_every": (PRUNED, 4),
    "prune_importance": (PRUNED, "movement"),
    "prune_ranking": (PRUNED, "layer"),
    "quantize": (MLP, "int4"),
    "robust": (MLP | {"ranks": 3}, "median"),
    "robust_momentum": (MLP | {"ranks": 3, "robust": "clip"}, 0.5),
    "seed": (
        MLP
        | {"compress": "randomk:0.1", "compress_smallest": 1, "weights": "begin", "batch": 2000},
        1,
    ),
    "steps": (MLP, 13),
    "strategy": (MLP, "local:4"),
    "strategy_warmup_steps": (MLP | {"strategy": "local:5"}, 6),
    "task": (
        TABLE
        | {"label_column": "b", "categorical_columns": (), "ignore_columns": ("kind", "size")},
        "regression",
    ),
    "teacher": (MLP, "begin"),
    "teacher_weight": (MLP | {"teacher": "begin"}, 0.2),
    "temperature": (MLP | {"teacher": "begin"}, 1.5),
    "test_fraction": (GPT, 0.3),
    "tied": (GPT, True),
    "validation": (MLP, 0.25),
    "no_decay": (MLP | {"weight_decay": 0.1}, ("biases",)),
    "weight_decay": (MLP, 0.1),
    "weights": (MLP, "begin"),
    "width": (GPT, 24),
}
"""Option -> (the other options, another value). `ranks`: 2 but for this. `begin`: a checkpoint."""

OTHERS = {
    *("data", "data_dir", "impute", "tokenizer", "data_memory", "skip_broken"),  # what is read
    # tests/data/table/test_guesses.py
    *("columns", "missing_values", "decimal", "encoding", "no_header"),
    *("group_column", "time_column", "weight_column", "auto_options"),  # tests/train/test_tables.py
    # who computes
    *(
        "mesh",
        "micro_batches",
        "pipeline_schedule",
        "pipeline_chunks",
        "balance",
        "zero",
        "recompute",
        "device",
    ),
    "tf32",  # only on GPUs
    # and sends: the same but for rounding
    *("overlap", "bucket_bytes", "allreduce_algorithm", "pulls", "servers", "redundancy"),
    *(
        "run_dir",
        "metrics_file",
        "metrics_textfile",
        "metrics_port",
        "tensorboard",
        "plot",
        "trace_file",
        "carbon_intensity",
    ),
    *(
        "sample_bytes",
        "dry_run",
        "job_ranks",
        "job_nodes",
        "job_memory_gb",
        "find_lr",
        "checkpoint_dir",
        "checkpoint_steps",
        "checkpoint_minutes",
        "keep_checkpoints",
        "keep_best",
        "patience",
    ),
    *("eval_steps", "eval_samples"),  # tests/train/test_preemptible_work.py
    "complete_step",  # tests/train/test_long_steps.py
    *("lead", "sample_dim"),  # tests/train/test_fields.py
    *("input_columns", "target_scale"),  # tests/train/test_channels.py
    "fill_values",  # tests/train/test_fill_values.py
    "private",  # random, so any two runs differ: tests/train/private
    *("resume", "signals", "elastic", "spare_ranks", "stall_timeout"),
    *("guard", "guard_every", "guard_action"),  # tests/train/test_guard.py
}
"""Options that change no parameters, or only what is trained on, or when it ends."""


@pytest.mark.promise
def test_every_option_is_in_one_of_the_tables():
    names = {field.name for field in dataclasses.fields(Options)}
    assert names == CHANGES.keys() | OTHERS


def trained(data_files, folder, options):
    ranks = options.get("ranks", 2)
    options = {
        name: value for name, value in options.items() if name != "ranks" and value is not None
    }
    if options["model"] in ("gpt", "llama"):
        options["data"] = "text"
    if options["data"] != "digits":
        options["data"] = f"{options['data']}:{data_files / options['data']}"
    options |= {
        name: str(data_files / "begin") for name in ("weights", "teacher") if name in options
    }
    return hpcai.run_threads(
        ranks, lambda comm: hpcai.fit(comm=comm, run_dir=str(folder), **options)
    )[0].parameters


@pytest.mark.promise
@pytest.mark.parametrize("name", CHANGES)
def test_another_value_gives_other_parameters(tmp_path, data_files, name):
    options, value = CHANGES[name]
    first, other = (
        trained(data_files, tmp_path / f"{i}", changed)
        for i, changed in enumerate((options, options | {name: value}))
    )
    assert first.keys() != other.keys() or any(
        not np.array_equal(first[key], other[key]) for key in first
    )


@pytest.mark.parametrize(
    "name",
    ["compress", "delay", "dropout", "dtype", "fixed_micro_batch", "prune", "quantize", "teacher"],
)
def test_a_run_leaves_nothing_to_the_next_one_of_the_process(tmp_path, data_files, name):
    """The same options come to the same bits, also after a run with others."""
    options, value = CHANGES[name]
    runs = (options | {name: value}, options, options | {name: value})
    first, _, again = (trained(data_files, tmp_path / f"{i}", run) for i, run in enumerate(runs))
    assert all(np.array_equal(first[key], again[key]) for key in first)
