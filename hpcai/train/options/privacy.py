"""The options that are known to keep the guarantee of --private.

Any other option must have its default. So a new option is refused until it is listed here.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from hpcai.common.choices import Allowed, Requirements, because
from hpcai.train.options.options import Options
from hpcai.train.options.own_name import is_own

FREE = (
    # The model's shape; nn/per_sample.py checks its layers and loss.
    "model",
    "weights",
    "hidden",
    "channels",
    "image_channels",
    "activation",
    "layers",
    "width",
    "heads",
    "context",
    "head_width",
    "hidden_width",
    "norm",
    "tied",
    "gelu",
    "dropout",
    "blocks",
    "seed",
    "kv_heads",
    "architecture",
    # Public constants.
    "private",
    "data_dir",
    "task",
    "test_fraction",
    "tokenizer",
    "auto_options",
    "batch",
    "epochs",
    "steps",
    # These see only the noisy gradient, the parameters or the test samples.
    "optimizer",
    "lr",
    "momentum",
    "weight_decay",
    "no_decay",
    "adam_beta1",
    "adam_beta2",
    "adam_epsilon",
    "lr_schedule",
    "lr_warmup_steps",
    "lr_decay_steps",
    "lr_final",
    "eval_samples",
    "patience",
    "sample_bytes",
    "run_dir",
    "metrics_file",
    "metrics_textfile",
    "metrics_port",
    "tensorboard",
    "carbon_intensity",
    "plot",
    # These change who computes the same sum.
    "mesh",
    "micro_batches",
    "zero",
    "bucket_bytes",
    "allreduce_algorithm",
    # The ledger counts lost and repeated steps.
    "resume",
    "checkpoint_steps",
    "checkpoint_minutes",
    "checkpoint_dir",
    "keep_checkpoints",
    "signals",
    "complete_step",
    "elastic",
    "spare_ranks",
    "redundancy",
    "stall_timeout",
)
"""Options that may have any value."""

_DATA = Allowed(
    lambda data: (
        data in ("digits", "mnist", "fashion-mnist")
        or data.startswith(("npz:", "text:"))
        or is_own(data)
    ),
    "npz:PATH, text:PATH, a built-in data set or your own arrays",
    "other sources learn columns, categories and scales from the training rows",
)

RESTRICTED: Requirements = {
    "data": _DATA,
    "dtype": because(("f32", "f64"), "rounding to 16 bits would lengthen clipped gradients"),
    "keep_best": Allowed(
        lambda name: name in (None, "test_loss", "test_accuracy"), "test_loss or test_accuracy"
    ),
    "pipeline_chunks": Allowed(lambda chunks: chunks in (None, 1)),
}
"""Options that may have some values."""

REASONS = {
    "tf32": "rounding to TF32 would lengthen clipped gradients",
    "validation": (
        "validation samples are training samples, and their metrics have no noise; stop by the "
        "public test samples"
    ),
    "class_weights": (
        "the mean would be divided by the weights in the batch, and balanced weights count the "
        "training labels"
    ),
    "compress": "codecs and their error feedback would see gradients before the noise",
    "clip_norm": "give the limit of each sample's gradient as --private clip=NORM",
    "find_lr": "the search prints training losses; search on public data",
    "strategy": "the noise is complete only in the sum over all ranks",
    "loss_reduction": "the noisy sum is always divided by --batch",
    "device": "each sample's gradient is clipped on the CPU",
    "recompute": "clipping needs the activations of all layers at once; give more --micro-batches",
}
"""Why some of the other options are refused."""


def _at_default(name: str, default: Any) -> Allowed:
    return Allowed(
        lambda value: value == default,
        reason=REASONS.get(name, "it is not known to keep the guarantee"),
    )


REQUIRES: Requirements = {
    field.name: RESTRICTED.get(field.name) or _at_default(field.name, field.default)
    for field in dataclasses.fields(Options)
    if field.name not in FREE
}
"""The requirements of --private."""
