"""Remarks at the start of a run on options that have an unexpected effect, and on options that differ from a checkpoint's."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatch
from typing import Any, NamedTuple

from hpcai.core import strict_json
from hpcai.core.text import counted
from hpcai.nn.table import MODELS, SPARSE
from hpcai.parallel.mesh import Sizes
from hpcai.strategies import named as strategies
from hpcai.train.options.options import RENAMED, Options

MATTER = (
    "lr",
    "momentum",
    "weight_decay",
    "lr_schedule",
    "lr_warmup_steps",
    "lr_decay_steps",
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
"""Options that may differ from a checkpoint's and change the results. Other options change the last bits, or nothing."""

LENGTH = ("epochs", "steps")
"""Options that change the learning rates of --lr-schedule cosine."""


def beforehand(
    o: Options, axes: Sizes, samples: int, per_epoch: int, total: int, validates: bool, arrays: Sequence[str] = ()
) -> list[str]:
    """Return a line for each option that has an unexpected effect, or no effect, on this mesh in a run of `total` steps.

    samples: for training. per_epoch: steps in an epoch. validates: whether the data have samples for validation. arrays: the
    names of the model's arrays.
    """
    length, by_epochs = counted(total, "step"), (o.epochs or 0) * per_epoch
    told = [
        (
            o.batch > samples,
            f"--batch {o.batch} is more than the {counted(samples, 'training sample')}: each step uses all of them",
        ),
        (
            bool(o.epochs and o.steps and by_epochs < o.steps),
            f"--epochs {o.epochs} ends the run after {counted(by_epochs, 'step')}, before --steps {o.steps}",
        ),
        (
            bool(o.epochs and o.steps and by_epochs > o.steps),
            f"--steps {o.steps} ends the run before --epochs {o.epochs}, which would take {counted(by_epochs, 'step')}",
        ),
        (
            o.patience is not None and (o.keep_best or ("" if validates else "test")).startswith("test"),
            f"--patience {o.patience} ends the run by the test data, so figures on them will look better than on new data; "
            "give --validation FRACTION",
        ),
        (
            o.lr_warmup_steps >= total,
            f"--lr-warmup-steps {o.lr_warmup_steps} is as long as the run of {length} or longer: the learning rate "
            "rises until the end",
        ),
        (
            o.lr_schedule == "step" and o.lr_decay_steps >= total,
            f"--lr-schedule step with --lr-decay-steps {o.lr_decay_steps} never lowers the learning rate in {length}",
        ),
        (
            o.compress != "none" and o.compress_warmup_steps >= total,
            f"--compress-warmup-steps {o.compress_warmup_steps} is as long as the run of {length} or longer: "
            "nothing is compressed",
        ),
    ]
    said = strategies.remark(o, axes.dp)
    unexpected = [words for true, words in told if true]
    return [*without_effect(o, axes), *_idle_patterns(o, arrays), *unexpected, *([said] if said else [])]


def _idle_patterns(o: Options, arrays: Sequence[str]) -> list[str]:
    """Return a line for each pattern of --compress-layers that decides for no array. The first match of an array counts."""
    patterns = [pattern for pattern, _ in o.compress_layers]
    used = {next((i for i, pattern in enumerate(patterns) if fnmatch(name, pattern)), -1) for name in arrays}
    idle = [pattern for i, pattern in enumerate(patterns) if arrays and i not in used]
    return [
        f"--compress-layers {pattern} does nothing, since patterns before it match all its arrays"
        if any(fnmatch(name, pattern) for name in arrays)
        else f"--compress-layers {pattern} matches no array of the model; it has {', '.join(arrays)}"[:900]
        for pattern in idle
    ]


def recorded(options: Options) -> dict[str, Any]:
    """Return the options that a checkpoint keeps for later comparison."""
    found: dict[str, Any] = json.loads(strict_json.dumps({name: getattr(options, name) for name in (*MATTER, *LENGTH)}))
    return found


def changed(before: Any, options: Options) -> str:
    """Describe the options that differ from a checkpoint's, to be appended to a message; empty if none differ.

    >>> from hpcai.train.options import parser
    >>> changed(recorded(parser.parse(["--lr", "0.001"])), parser.parse(["--lr", "0.1"]))
    ' with --lr 0.1 (was 0.001)'
    """
    if not isinstance(before, Mapping):
        return ""
    now, before = recorded(options), {RENAMED.get(name, name): value for name, value in before.items()}
    names = (*MATTER, *LENGTH) if options.lr_schedule == "cosine" else MATTER
    told = [
        f"--{name.replace('_', '-')} {_format_option_value(now[name])} (was {_format_option_value(before[name])})"
        for name in names
        if name in before and before[name] != now[name]
    ]
    return f" with {', '.join(told)}" if told else ""


def _format_option_value(value: Any) -> str:
    if isinstance(value, list):
        return ",".join("=".join(map(str, one)) if isinstance(one, list) else str(one) for one in value[:9]) or "none"
    return "default" if value is None else f"{value:g}" if isinstance(value, float) else str(value)[:80]


# The options that have an effect only together with others. A run names the given options that have no effect.


class Belongs(NamedTuple):
    """The condition under which an option has an effect, this condition in words, and, in words, the value found in its place."""

    acts: Callable[[Options, Sizes], bool]
    to: str
    instead: Callable[[Options, Sizes], str]


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _with(name: str, *values: str) -> Belongs:
    """Return the condition that another option has one of these values."""
    flag = _flag(name)
    return Belongs(
        lambda o, axes: getattr(o, name) in values, f"{flag} {' or '.join(values)}", lambda o, axes: f"{flag} {getattr(o, name)}"
    )


def _on(axis: str) -> Belongs:
    """Return the condition that the mesh has several ranks on an axis."""
    return Belongs(lambda o, axes: getattr(axes, axis) > 1, f"a --mesh with {axis}=2 or more", lambda o, axes: f"{axis}=1")


def _also(one: Belongs, other: Belongs) -> Belongs:
    """Return the condition that both conditions hold."""

    def instead(o: Options, axes: Sizes) -> str:
        return (other if one.acts(o, axes) else one).instead(o, axes)

    return Belongs(lambda o, axes: one.acts(o, axes) and other.acts(o, axes), f"{one.to} and {other.to}", instead)


def _strategies_with(option: str) -> Belongs:
    """Return the condition that --strategy names a strategy which this option affects."""
    taking = strategies.taking(option)
    return Belongs(
        lambda o, axes: option in strategies.row(o.strategy).options,
        f"--strategy {' or '.join(taking)}",
        lambda o, axes: f"--strategy {o.strategy}",
    )


def _models_with(option: str) -> list[str]:
    return [name for name, row in MODELS.items() if option in row.options]


_CODECS = Belongs(
    lambda o, axes: o.compress not in ("none", "reproducible"),
    "a codec of --compress",
    lambda o, axes: f"--compress {o.compress}",
)
_FLOATS = Belongs(
    lambda o, axes: o.compress != "reproducible",
    "sums other than --compress reproducible",
    lambda o, axes: "--compress reproducible",
)
_SUMMED = Belongs(
    lambda o, axes: o.strategy == "sync" or strategies.pushes(o),
    "--strategy sync or ps",
    lambda o, axes: f"--strategy {o.strategy}",
)
_DELAYED = Belongs(lambda o, axes: o.delay > 0, "--delay", lambda o, axes: "--delay 0")
_PRUNED = Belongs(
    lambda o, axes: o.prune not in (None, "keep"), "--prune FRACTION", lambda o, axes: f"--prune {o.prune or 'never'}"
)
_WHOLE = Belongs(
    lambda o, axes: not o.zero or o.compress != "none",
    "all-reduces, which --zero has only with --compress",
    lambda o, axes: f"--zero {o.zero}",
)

EFFECTIVE_WITH: dict[str, Belongs] = {
    **{name: _with("model", *_models_with(name)) for row in MODELS.values() for name in row.options if name != "image_channels"},
    **dict.fromkeys(
        ("context", "tokenizer"),
        Belongs(lambda o, axes: o.data.startswith("text:"), "--data text:PATH", lambda o, axes: f"--data {o.data}"),
    ),
    "hash_bits": Belongs(
        lambda o, axes: o.data.startswith("csv:") and o.model in SPARSE,
        f"--data csv:PATH with --model {' or '.join(SPARSE)}",
        lambda o, axes: f"--data {o.data} and --model {o.model}",
    ),
    **dict.fromkeys(("prune_importance", "prune_begin", "prune_end", "prune_every"), _PRUNED),
    "prune_ranking": _PRUNED._replace(acts=lambda o, axes: isinstance(o.prune, float)),
    "prune_arrays": Belongs(lambda o, axes: o.prune is not None, "--prune", lambda o, axes: "--prune never"),
    **dict.fromkeys(
        ("temperature", "teacher_weight"),
        Belongs(lambda o, axes: o.teacher is not None, "--teacher", lambda o, axes: "no --teacher"),
    ),
    "lr_decay_steps": _with("lr_schedule", "step"),
    **dict.fromkeys(("compress_warmup_steps", "compress_smallest", "no_error_feedback"), _CODECS),
    "fixed_micro_batch": _with("compress", "reproducible"),
    **{name: _strategies_with(name) for row in strategies.STRATEGIES.values() for name in row.options},
    "alpha": _also(_strategies_with("alpha"), _DELAYED),
    "gossip_rate": _also(_strategies_with("gossip_rate"), _CODECS),
    "pipeline_schedule": _on("pp"),
    "zero": _on("dp"),
    "balance": _on("dp"),
    "allreduce_algorithm": _also(_on("dp"), _WHOLE),
    "overlap": _also(_also(_on("dp"), _FLOATS), _SUMMED),
    "bucket_bytes": _also(_FLOATS, _SUMMED),
}
"""Options that have no effect together with some others. Every other option always has an effect, or checks.py rejects it."""


def without_effect(o: Options, axes: Sizes) -> list[str]:
    """Return a line for each option that has no effect here. Options with their default value are not named, since files of
    options list all options.
    """
    return [
        f"{_flag(name)} does nothing with {belongs.instead(o, axes)}; it is for {belongs.to}"
        for name, default in ((field.name, field.default) for field in dataclasses.fields(o))
        if (belongs := EFFECTIVE_WITH.get(name)) is not None and getattr(o, name) != default and not belongs.acts(o, axes)
    ]
