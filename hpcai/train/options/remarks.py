"""Remarks at the start of a run, on options that are idle, surprising or changed since a resume.

An idle option is refused if the run would lack what it asks for. Combinations that cannot work are
in compatibility.py.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatch
from typing import Any

from hpcai.common import strict_json
from hpcai.common.choices import (
    Allowed,
    Requirements,
    allowed,
    choices_with_option,
    unmet_requirements,
)
from hpcai.common.option_migration import migrated_options
from hpcai.common.options import flag
from hpcai.common.text import counted
from hpcai.data.sources import form_of, names_with_option
from hpcai.errors import UsageError
from hpcai.nn.table import LANGUAGE, MODELS, SPARSE
from hpcai.ops.wire import FORMATS
from hpcai.parallel.mesh import Sizes
from hpcai.strategies import named as strategies
from hpcai.train.options.compatibility import (
    SEVERAL,
    data_of,
    format_option,
    strategy_of,
    value_text,
)
from hpcai.train.options.options import Options
from hpcai.train.settings import TrainingSettings


def _strategy_taking(option: str) -> Requirements:
    """Return the condition that --strategy names a strategy which this option configures."""
    names = allowed(tuple(strategies.affected_by(option))).words
    return {"strategy": Allowed(lambda strategy: option in strategies.row(strategy).options, names)}


_CODEC = {"compress": Allowed(lambda name: name not in ("none", "reproducible"), "CODEC")}
_BUCKETED = {
    "compress": Allowed(lambda name: name != "reproducible", "none or CODEC"),
    "strategy": strategy_of("sync", "ps"),
}
_HASHED = data_of(names_with_option("hash_bits"))._replace(
    test=lambda data: form_of(data) in ("table", None)
)
_GATHERED = ("topk", "dynamiq")
"""The codecs, besides wire formats, whose payloads an all-reduce cannot sum."""

_DECAYING = ("cosine", "wsd")
_PRUNING = {"prune": Allowed(lambda prune: prune not in (None, "keep"), "FRACTION")}

EFFECTIVE_WITH: dict[str, Requirements] = {
    **{
        name: {"model": choices_with_option(MODELS, name)}
        for row in MODELS.values()
        for name in row.options
        if name != "image_channels"
    },
    **{name: {"data": data_of(names_with_option(name))} for name in ("context", "tokenizer")},
    "hash_bits": {"data": _HASHED, "model": SPARSE},
    **dict.fromkeys(("prune_importance", "prune_begin", "prune_end", "prune_every"), _PRUNING),
    "prune_ranking": {"prune": Allowed(lambda prune: isinstance(prune, float), "FRACTION")},
    "prune_arrays": {"prune": Allowed(bool, "FRACTION or keep")},
    **{
        name: {"teacher": Allowed(bool, "CHECKPOINT")} for name in ("temperature", "teacher_weight")
    },
    "lr_decay_steps": {"lr_schedule": ("step", "wsd")},
    "lr_final": {"lr_schedule": _DECAYING},
    **dict.fromkeys(("compress_warmup_steps", "compress_smallest", "no_error_feedback"), _CODEC),
    "fixed_micro_batch": {"compress": "reproducible"},
    **{
        name: _strategy_taking(name)
        for row in strategies.STRATEGIES.values()
        for name in row.options
    },
    "alpha": {**_strategy_taking("alpha"), "delay": Allowed(bool, "STEPS")},
    "gossip_rate": {**_strategy_taking("gossip_rate"), **_CODEC},
    **{name: {"guard": Allowed(bool, "true")} for name in ("guard_every", "guard_action")},
    "robust_momentum": {"robust": Allowed(bool, "RULE")},
    "tf32": {"device": Allowed(lambda device: device != "cpu", "cuda"), "dtype": "f32"},
    "pipeline_schedule": {"pp": SEVERAL},
    "zero": {"dp": SEVERAL},
    "balance": {"dp": SEVERAL},
    "allreduce_algorithm": {
        "dp": SEVERAL,
        "zero": Allowed(lambda stage: stage == 0, "0"),
    },
    "overlap": {"dp": SEVERAL, **_BUCKETED},
    "bucket_bytes": _BUCKETED,
}
"""Option -> the conditions under which it has an effect.

Any other option always has one, or compatibility.py refuses it.
"""

REFUSED_IF_IDLE = (
    "dropout",
    "lr_final",
    "prune_importance",
    "prune_begin",
    "prune_end",
    "prune_every",
    "prune_ranking",
    "prune_arrays",
    "temperature",
    "teacher_weight",
    "robust_momentum",
)
"""The options whose user expects another training, such as with a regularization or a decay.

The others size another model, or tune the speed or a check.
"""

AFFECT_RESULTS = (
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
    "clip_norm",
    "strategy",
    "strategy_warmup_steps",
    "fragments",
    "delay",
    "alpha",
    "outer_lr",
    "outer_momentum",
    "global_every",
    "gossip_rate",
    "servers",
    "pulls",
    "robust",
    "robust_momentum",
    "compress",
    "compress_layers",
    "compress_warmup_steps",
    "compress_smallest",
    "no_error_feedback",
    "fixed_micro_batch",
    "class_weights",
    "temperature",
    "teacher_weight",
    "prune",
    "prune_importance",
    "prune_begin",
    "prune_end",
    "prune_every",
    "prune_ranking",
    "prune_arrays",
)
"""Options that may differ from a checkpoint's and change the results.

Other options change the last bits, or nothing.
"""

AFFECT_COSINE = ("epochs", "steps")
"""Options that change the learning rates of --lr-schedule cosine and wsd."""

MAX_LINE_LENGTH = 900
"""A remark that lists the model's arrays is cut to this many characters."""


def at_start(
    options: Options,
    axes: Sizes,
    samples: int,
    per_epoch: int,
    total: int,
    validates: bool,
    arrays: Sequence[str] = (),
) -> list[str]:
    """Return a line for each option that has no effect in this run, or a surprising one.

    Args:
        axes: the sizes of the mesh.
        samples: the number of training samples.
        per_epoch, total: the steps in an epoch, and in the run.
        validates: whether the data have validation samples.
        arrays: the names of the model's arrays.
    """
    lines = [
        *without_effect(options, axes),
        *_algorithm_of_codec(options, axes),
        *_unused_patterns(options, arrays),
        *_surprises(options, samples, per_epoch, total, validates),
        *_limits_of_robust(options),
        strategies.remark(
            options.strategy, axes.dp, options.servers, options.elastic != "never", options.seed
        ),
    ]
    return [line for line in lines if line]


def require_effect(settings: TrainingSettings) -> None:
    """Raise UsageError if a new run would not train as one of its options asks."""
    for name, reason in _idle(settings, settings.axes):
        if name in REFUSED_IF_IDLE:
            raise UsageError(f"{reason}. Pass that too, or remove {flag(name)}")
    if settings.lr_schedule in _DECAYING and settings.lr_final > settings.lr:
        raise UsageError(
            f"expected an --lr-final of at most --lr {settings.lr:g}, got {settings.lr_final:g}; "
            "it is the last learning rate, not a factor. For a decay to a tenth, pass --lr-final "
            f"{settings.lr / 10:g}"
        )


def without_effect(options: Options, axes: Sizes) -> list[str]:
    """Return a line for each option that has no effect."""
    return [
        f"{reason}. The option is ignored, so you can remove it."
        for _, reason in _idle(options, axes)
    ]


def _idle(options: Options, axes: Sizes) -> Iterator[tuple[str, str]]:
    """Yield the name of each option that has no effect, and the reason.

    Options at their default are skipped, since files list all options.
    """
    settings = vars(options) | axes._asdict()
    if options.compress != "none":
        settings["zero"] = 0  # compressed gradients are all-reduced in full, also with --zero 1
    for field in dataclasses.fields(options):
        if getattr(options, field.name) == field.default:
            continue
        conditions = EFFECTIVE_WITH.get(field.name, {})
        missing = unmet_requirements(conditions, settings)
        if missing:
            actual = format_option(missing[0], settings[missing[0]])
            expected = " and ".join(
                format_option(name, allowed(values).words) for name, values in conditions.items()
            )
            yield field.name, f"{flag(field.name)} does nothing with {actual}; it is for {expected}"


def _algorithm_of_codec(options: Options, axes: Sizes) -> Iterator[str]:
    """Yield a line if the compressed gradients do not take the all-reduce that was asked for."""
    codec = options.compress.partition(":")[0]
    is_wire = codec in FORMATS
    if options.allreduce_algorithm == "auto" or axes.dp == 1:
        return
    if is_wire and options.allreduce_algorithm == "nccl":  # which carries a wire format's records
        return
    if is_wire or codec in _GATHERED:
        yield (
            f"--allreduce-algorithm {options.allreduce_algorithm} does nothing for gradients that "
            f"--compress {options.compress} has encoded, since they have an exchange of their own. "
            "It applies only to what stays uncompressed. To compare algorithms, leave --compress "
            "out."
        )


def _unused_patterns(options: Options, arrays: Sequence[str]) -> list[str]:
    """Return a line for each pattern of --compress-layers that applies to no array.

    An array takes its first match.
    """
    if not arrays:
        return []
    lines = []
    unmatched = set(arrays)
    for pattern, _ in options.compress_layers:
        matches = {name for name in arrays if fnmatch(name, pattern)}
        subject = f"--compress-layers {pattern}"
        if not matches:
            line = (
                f"{subject} matches no array of the model, so it is ignored. Change the pattern to "
                f"match one of: {', '.join(arrays)}"
            )
            lines.append(line[:MAX_LINE_LENGTH])
        elif not matches & unmatched:
            lines.append(
                f"{subject} does nothing, since patterns before it match all its arrays. The first "
                "match wins, so move this pattern to the front."
            )
        unmatched -= matches
    return lines


def _surprises(
    options: Options, samples: int, per_epoch: int, total: int, validates: bool
) -> Iterator[str]:
    """Yield a line for each option whose effect is surprising for this much data and training."""
    if options.batch > samples:
        yield (
            f"--batch {options.batch} is more than the {counted(samples, 'training sample')}: each "
            "step uses all of them, so an epoch is only one update. For more updates, pass a "
            "smaller --batch."
        )

    epochs = options.epochs
    steps = options.steps
    if epochs and steps:
        epoch_steps = counted(epochs * per_epoch, "step")
        if epochs * per_epoch < steps:
            yield (
                f"--epochs {epochs} ends the run after {epoch_steps}, before --steps {steps}. To "
                "train for all the steps, remove --epochs."
            )
        elif epochs * per_epoch > steps:
            yield (
                f"--steps {steps} ends the run before --epochs {epochs}, which would take "
                f"{epoch_steps}. To train for all the epochs, remove --steps."
            )

    stops_by_test = options.keep_best.startswith("test") if options.keep_best else not validates
    if options.patience is not None and stops_by_test:
        yield (
            f"--patience {options.patience} uses the test data for early stopping, so the test "
            "scores will look better than on new data. Pass --validation 0.1 --keep-best "
            "validation_loss."
        )
    if options.lora_rank and options.zero:
        yield (
            f"--zero {options.zero} shards only the state of the adapters, not LoRA's frozen "
            "model, so it saves little memory. To shard the frozen model, pass --mesh tp=N or "
            "--mesh pp=N."
        )

    run_length = counted(total, "step")
    too_long = f"is as long as the run of {run_length} or longer"
    if options.lr_warmup_steps >= total:
        yield (
            f"--lr-warmup-steps {options.lr_warmup_steps} {too_long}: the learning rate rises "
            "until the end, so the model may learn too little. Try --lr-warmup-steps "
            f"{total // 10}"
        )
    if options.lr_schedule == "step" and options.lr_decay_steps >= total:
        yield (
            f"--lr-schedule step with --lr-decay-steps {options.lr_decay_steps} never lowers the "
            f"learning rate in {run_length}. For a decay within this run, try --lr-decay-steps "
            f"{max(1, total // 3)}"
        )
    if options.lr_schedule == "wsd" and options.lr_decay_steps > total:
        yield (
            f"--lr-decay-steps {options.lr_decay_steps} is longer than the run of {run_length}, so "
            "--lr-schedule wsd lowers the learning rate without first holding it constant. Try "
            f"--lr-decay-steps {max(1, total // 5)}"
        )
    if options.compress != "none" and options.compress_warmup_steps >= total:
        yield (
            f"--compress-warmup-steps {options.compress_warmup_steps} {too_long}: nothing is "
            "compressed, so --compress saves no traffic. Try --compress-warmup-steps "
            f"{total // 10}"
        )


def _limits_of_robust(options: Options) -> Iterator[str]:
    """Yield a line for each part of the run that --robust harms or does not protect."""
    if options.robust is None:
        return
    is_sparse = options.model in SPARSE or form_of(options.data) == "sparse"
    has_embedding = options.model in LANGUAGE and not options.lora_rank
    if options.robust.startswith(("median", "trimmed")) and (is_sparse or has_embedding):
        unit = "feature" if is_sparse else "token"
        yield (
            f"--robust {options.robust} drops the gradient of a {unit} that only a few ranks see "
            f"in a step, so rare {unit}s are hardly learned. Use --robust clip."
        )
    if options.keep_best is not None or options.patience is not None:
        misled = "--keep-best" if options.patience is None else "--patience"
        yield (
            f"--robust does not protect evaluations: a faulty rank can mislead {misled} into "
            "choosing a worse checkpoint. After the run, check the chosen checkpoint with `hpcai "
            "predict` on a node that you trust."
        )


def recorded(options: Options) -> dict[str, Any]:
    """Return the options that a checkpoint stores for a later comparison, as JSON values."""
    values = {name: getattr(options, name) for name in (*AFFECT_RESULTS, *AFFECT_COSINE)}
    return dict(json.loads(strict_json.dumps(values)))


def changed(before: Any, options: Options) -> str:
    """Describe the options that differ from a checkpoint's, to end a message; "" if none does.

    >>> from hpcai.train.options import parser
    >>> changed(recorded(parser.parse(["--lr", "0.001"])), parser.parse(["--lr", "0.1"]))
    ' with --lr 0.1 (was 0.001)'
    """
    if not isinstance(before, Mapping):
        return ""
    now = recorded(options)
    before = migrated_options(before)
    decays = options.lr_schedule in _DECAYING
    names = (*AFFECT_RESULTS, *AFFECT_COSINE) if decays else AFFECT_RESULTS
    changes = [
        f"{flag(name)} {_short_text(now[name])} (was {_short_text(before[name])})"
        for name in names
        if name in before and before[name] != now[name]
    ]
    return f" with {', '.join(changes)}" if changes else ""


def _short_text(value: Any) -> str:
    if isinstance(value, list):
        return value_text(value) or "none"
    return "default" if value is None else value_text(value)[:80]
