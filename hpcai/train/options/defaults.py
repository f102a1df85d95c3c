"""The defaults that depend on other options."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from typing import Any

from hpcai.data import sources
from hpcai.nn.table import MODELS
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.strategies import named as strategies
from hpcai.train.options import compatibility, own_name
from hpcai.train.options.options import FIELDS, FINE_TUNING, OWN_LR, SMALL_TABLE, Options


@dataclasses.dataclass(frozen=True)
class PendingOptions(Options):
    """Options whose defaults and checks wait for planning/files.py to read --weights and --data."""

    given: frozenset[str] = frozenset()


def filled_or_pending(options: Options, given: Collection[str]) -> Options:
    """Return the checked options with their defaults, if no file decides these. Does no I/O.

    Args:
        given: the names of the options that the user gave.
    Raises: UsageError.
    """
    if options.weights is not None or _may_be_any_kind(options.data):
        return PendingOptions(**vars(options), given=frozenset(given))
    return filled(options, given)


def _may_be_any_kind(data: str) -> bool:
    """Return whether only the file system can tell the kind of --data, as for a folder."""
    if own_name.is_own(data) or data in sources.SOURCES or ":" in data:
        return False
    return "/" in data or sources.is_pattern(data) or not sources.kind_by_suffix(data)


def filled(options: Options, given: Collection[str]) -> Options:
    """Return the checked options with their defaults.

    They must have the shape of --weights already.
    Raises: UsageError.
    """
    data = options.data
    if not own_name.is_own(data):
        data = sources.with_kind(data) or data
    default_models = {"text": "gpt", "sparse": "logistic"}
    model = options.model or default_models.get(sources.form_of(data) or "", "mlp")
    options = options.replace(data=data, model=model)
    is_elastic = options.elastic != "never"
    mirrors_shards = is_elastic and strategies.shards(options.strategy, options.zero)
    computed = {
        "auto_options": _auto_options(options, model, given) + _for_fields(options, given),
        "epochs": 20 if options.steps is None else None,
        "lr": default_lr(options.optimizer),
        "redundancy": int(mirrors_shards),
        "pipeline_chunks": 2 if options.pipeline_schedule == "interleaved" else 1,
        "run_dir": f"runs/{own_name.short_name(data)}-{own_name.short_name(model)}",
    }
    missing: dict[str, Any] = {
        name: default for name, default in computed.items() if getattr(options, name) is None
    }
    options = options.replace(**missing)
    compatibility.check(options)
    return options


def _auto_options(options: Options, model: str, given: Collection[str]) -> tuple[str, ...]:
    """Return the options that get other defaults for fine-tuning, or for a small table."""
    excluded = set(given)  # the options that keep their values
    if compatibility.fine_tunes(options):
        if "steps" in given:
            excluded.add("epochs")
        if options.optimizer not in ("adam", "adamw"):
            excluded.add("lr")
        if not may_accumulate(options):
            excluded |= {"clip_norm", "micro_batches"}
        return tuple(name for name in FINE_TUNING if name not in excluded)
    if sources.is_chat(options.data):  # a default context must not cut conversations
        return () if "context" in given else ("context",)
    if model not in ("mlp", "softmax"):
        return ()
    may_be_table = sources.form_of(options.data) == "table" or own_name.is_own(options.data)
    if not may_be_table:
        return ()
    if model != "mlp":
        excluded.add("hidden")
    if excluded & {"epochs", "steps"}:  # the user decides when the run ends
        excluded |= {"validation", "patience", "epochs", "weight_decay"}
    if options.optimizer != "adam" or options.loss_reduction != "mean":
        excluded.add("weight_decay")
    return tuple(name for name in SMALL_TABLE if name not in excluded)


def _for_fields(options: Options, given: Collection[str]) -> tuple[str, ...]:
    """Return the options that get other defaults if inputs and targets are fields on one grid."""
    may_be_fields = sources.form_of(options.data) == "arrays" or own_name.is_own(options.data)
    # Such a start may continue an fcn's run.
    continues = options.weights is not None or options.resume not in ("requeue", "never")
    is_open = not {"model", *MODELS["mlp"].options} & {*given} and (suits_fcn(options) or continues)
    if options.model != "fcn" and not (may_be_fields and is_open):
        return ()
    excluded = set(given)
    if options.optimizer not in ("adam", "adamw"):
        excluded.add("lr")
    if not may_accumulate(options):
        excluded.add("micro_batches")
    if options.compress == "reproducible":  # its results must not depend on the ranks
        excluded.add("batch")
    return tuple(name for name in FIELDS if name not in excluded)


def may_accumulate(options: Options) -> bool:
    """Return whether a default may cut a rank's batch into micro-batches."""
    return options.strategy == "sync" and not options.private and options.compress != "reproducible"


def suits_fcn(options: Options) -> bool:
    """Return whether a fresh run may get the fcn. These options are meant for the mlp."""
    shrinks = options.teacher or options.quantize or options.prune is not None or options.lora_rank
    splits = "tp" in options.mesh or "pp" in options.mesh
    return not (shrinks or splits or options.private or options.optimizer == "muon")


def default_lr(optimizer: str) -> float:
    """Return an optimizer's default learning rate."""
    row = OPTIMIZERS.get(optimizer)
    return OWN_LR if row is None else float(row.options["lr"])
