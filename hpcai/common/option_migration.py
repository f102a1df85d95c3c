"""Migrates the options of training that run files and checkpoints have stored."""

from collections.abc import Mapping
from typing import Any

from hpcai.common.urls import without_secrets

RENAMED = {
    "run": "run_dir",
    "checkpoints": "checkpoint_dir",
    "keep": "keep_checkpoints",
    "clip": "clip_norm",
    "schedule": "lr_schedule",
    "warmup": "lr_warmup_steps",
    "decay_steps": "lr_decay_steps",
    "metrics": "metrics_file",
    "trace": "trace_file",
    "label": "label_column",
    "ignore": "ignore_columns",
    "categorical": "categorical_columns",
    "chunks": "pipeline_chunks",
    "pipeline": "pipeline_schedule",
    "spares": "spare_ranks",
    "sample": "sample_bytes",
    "grain": "fixed_micro_batch",
    "reduction": "loss_reduction",
    "algorithm": "allreduce_algorithm",
    "compress_warmup": "compress_warmup_steps",
}
"""The option that each of these stored names stands for. No command or function accepts them."""


def migrated_options(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored options of hpcai.train under the names of its Options, without secrets.

    >>> migrated_options({"clip": 1.0, "lr": 0.1})
    {'clip_norm': 1.0, 'lr': 0.1}
    """
    return {RENAMED.get(name, name): without_secrets(value) for name, value in stored.items()}
