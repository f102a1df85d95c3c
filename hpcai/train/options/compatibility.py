"""Which options work together.

Every refusal of a combination of options is raised here, and has one of three sources:

1. `requires` in the row of the chosen optimizer (optim/optimizers.py), model (nn/table.py), codec
   (reduce/reducers/codec_table.py) or strategy (strategies/named.py);
2. RULES below, for plain options and for requirements that hold only if several options meet;
3. `_check_numbers` and `_check_numbers_on_mesh`, which compare numbers.

The first two share one generated sentence: "--strategy hogwild needs --device cpu, got --device
cuda". The bounds of a single option are declared in options.py. An option that is accepted but has
no effect gets a remark (remarks.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from hpcai import reduce
from hpcai.checkpoint.pretrained import hub
from hpcai.common.choices import (
    NO_MODEL_PARALLELISM,
    OFF,
    Allowed,
    Requirements,
    allowed,
    because,
    choices_with_option,
    other_than,
    unmet_requirements,
)
from hpcai.common.integers import ceil_div, round_up
from hpcai.common.options import flag
from hpcai.common.text import counted
from hpcai.data.sources import (
    TABLE_OPTIONS,
    form_of,
    is_chat,
    names_with_form,
    names_with_option,
    uses_loader,
    with_kind,
)
from hpcai.errors import UsageError
from hpcai.nn.table import LANGUAGE, MODELS, SPARSE
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.parallel.mesh import Sizes
from hpcai.strategies import named as strategies
from hpcai.train.options import privacy
from hpcai.train.options.options import FIELDS, FINE_TUNING, SMALL_TABLE, Options
from hpcai.train.options.own_name import is_own, is_own_codec
from hpcai.train.options.readers import known_signals

_FRESH = ("requeue", "never")
"""The values of --resume with which a first start begins anew."""


def data_of(names: list[str]) -> Allowed:
    """Allow --data KIND:PATH for these names of sources."""
    prefixes = tuple(name.removesuffix("PATH") for name in names)
    return Allowed(
        lambda data: data.startswith(prefixes) and not is_own(data), allowed(tuple(names)).words
    )


def strategy_of(*kinds: str) -> Allowed:
    """Allow these strategies, with any argument."""
    return Allowed(lambda strategy: strategy.partition(":")[0] in kinds, allowed(kinds).words)


def _or_own(values: Any) -> Allowed:
    """Allow these values, and the user's own model or data."""
    builtin = allowed(values)
    return builtin._replace(test=lambda name: builtin.test(name) or is_own(name))


ON = Allowed(bool)
SEVERAL = Allowed(lambda count: count > 1, "2 or more")
_ELASTIC = allowed(("shrink", "grow"))
_ROUNDS = strategy_of("local", "diloco")
_BUILTIN = Allowed(lambda name: not is_own(name))
_NO_TABLE = Allowed(
    lambda name: not is_own(name) and form_of(name) != "table" and not uses_loader(name)
)
"""Data without validation samples of their own; a small table or a folder may have some."""
_READS_TEXT = allowed(choices_with_option(MODELS, "context"))._replace(
    test=lambda name: name not in MODELS or "context" in MODELS[name].options
)
_NO_RECOVERY = {
    "elastic": because("never", "a rehearsal starts no run that could recover"),
    "spare_ranks": 0,
}
_FULL_PRECISION = because(
    ("f32", "f64"), "with 16 bits the master copy of the parameters is sharded too"
)

_FOR_LOADERS: Requirements = {
    "private": because(
        OFF,
        "loaders learn classes and a digest from the training files; give arrays x, y, x_test and "
        "y_test",
    ),
}

_FOR_CONVERSATIONS: Requirements = {
    "model": because(_BUILTIN, "only built-in models keep the conversations of a window apart"),
    "teacher": because(OFF, "a teacher's term would count the questions too"),
    "private": because(OFF, "a window holds several conversations"),
}

_FOR_LORA: Requirements = {
    "weights": Allowed(bool, "MODEL", "LoRA adapts a trained model"),
    "model": because(_BUILTIN, "a checkpoint's adapters are merged into built-in models only"),
    "dtype": because(
        ("f32", "f64"), "16 bits would round the adapters' small terms away when they are merged"
    ),
    "optimizer": because(
        other_than("muon"), "it would orthogonalize the factors, not their product"
    ),
    "prune": because(OFF, "the adapters' terms fill the zeros"),
    "quantize": because(OFF, "give hpcai.shrink --quantize the finished run"),
}

RULES: list[tuple[Requirements, Requirements]] = [
    # privacy
    ({"private": ON}, privacy.REQUIRES),
    (
        {"private": ON, "pp": SEVERAL},
        {"tied": because(OFF, "a sample's norm needs both uses of the embedding on one rank")},
    ),
    # data
    *(({name: ON}, {"data": _or_own(data_of(names_with_option(name)))}) for name in TABLE_OPTIONS),
    *(
        ({name: ON}, {"data": data_of(names_with_option(name))})
        for name in ("data_memory", "skip_broken")
    ),
    *(
        ({name: ON}, {"data": _or_own(data_of(names_with_option(name)))})
        for name in ("sample_dim", "lead", "input_columns", "fill_values", "test_fraction")
    ),
    ({"data": data_of(names_with_option("data_memory"))}, _FOR_LOADERS),
    ({"weight_column": ON}, {"class_weights": OFF, "teacher": OFF, "model": other_than(*SPARSE)}),
    (
        {"task": ON},
        {
            "data": because(
                _or_own(data_of(names_with_option("task"))), "other data have a fixed task"
            )
        },
    ),
    (
        {"keep_best": ("validation_loss", "validation_accuracy"), "data": _NO_TABLE},
        {"validation": Allowed(bool, "FRACTION")},
    ),
    ({"data": data_of(names_with_form("text"))}, {"model": _READS_TEXT, "class_weights": OFF}),
    ({"data": data_of(names_with_form("sparse"))}, {"model": _or_own(SPARSE)}),
    ({"task": "regression"}, {"class_weights": OFF}),
    # model and optimizer
    ({"model": LANGUAGE}, {"data": _or_own(data_of(names_with_form("text")))}),
    ({"model": SPARSE}, {"data": _or_own(data_of(names_with_form("sparse", "table")))}),
    (
        {"image_channels": ON, "augment": OFF},
        {"model": choices_with_option(MODELS, "image_channels")},
    ),
    ({"sample_bytes": ON}, {"model": LANGUAGE}),
    *(
        ({name: other_than(None)}, {"optimizer": choices_with_option(OPTIMIZERS, name)})
        for name in ("momentum", "adam_beta1", "adam_beta2", "adam_epsilon")
    ),
    ({"no_decay": ON}, {"optimizer": because(_BUILTIN, "your own decides what it decays")}),
    # fine-tuning
    ({"data": data_of(["chat:PATH"])}, _FOR_CONVERSATIONS),
    ({"lora_rank": ON}, _FOR_LORA),
    *(
        ({name: ON}, {"lora_rank": Allowed(bool, "RANK")})
        for name in ("lora_alpha", "lora_targets")
    ),
    # rehearsals
    *(
        ({name: ON}, {"dry_run": Allowed(bool, "too")})
        for name in ("job_ranks", "job_nodes", "job_memory_gb")
    ),
    (
        {"dry_run": ON},
        {
            "find_lr": because(OFF, "--find-lr writes a file, and a dry run writes nothing"),
            **_NO_RECOVERY,
        },
    ),
    (
        {"find_lr": ON},
        {
            "resume": because((*_FRESH, "auto"), "the search begins with fresh parameters"),
            **_NO_RECOVERY,
        },
    ),
    # pruning and quantization
    (
        {"prune": "keep", "resume": _FRESH},
        {"weights": Allowed(bool, "CHECKPOINT", "it keeps the zeros of a checkpoint")},
    ),
    ({"prune": ON}, {"strategy": because("sync", "replicas must be equal after each step")}),
    (
        {"quantize": ON},
        {
            "model": because(_BUILTIN, "hpcai.shrink converts only built-in models"),
            "dtype": ("f32", "f64"),
        },
    ),
    (
        {"quantize": "int8"},
        {
            "strategy": because(
                "sync", "ranks share activation ranges in each step; int4 needs none"
            )
        },
    ),
    # parallelism
    (
        {"tp": SEVERAL},
        {"teacher": because(OFF, "a rank must have the scores of all classes")},
    ),
    ({"tp": SEVERAL, "optimizer": "muon"}, {"model": LANGUAGE}),
    ({"tp": SEVERAL, "private": ON}, {"model": LANGUAGE}),
    ({"tp": SEVERAL, "quantize": ("int8", "int4")}, {"model": LANGUAGE}),
    ({"pipeline_chunks": other_than(None, 1)}, {"pipeline_schedule": "interleaved", "pp": SEVERAL}),
    (
        {"pipeline_schedule": "zb-h1"},
        {"recompute": because(OFF, "the delayed weight gradients need their activations")},
    ),
    # Two stages hold the tied embedding and sum its full gradient.
    ({"tied": ON, "pp": SEVERAL}, {"zero": (0, 1), "compress": "none"}),
    (
        {"balance": "auto"},
        {"strategy": because("sync", "ranks exchange their speeds with each step's gradients")},
    ),
    ({"overlap": "always"}, NO_MODEL_PARALLELISM),
    ({"allreduce_algorithm": "nccl"}, {"device": "cuda"}),
    # compression
    ({"compress": other_than("none")}, {"dtype": ("f32", "bf16", "f16")}),
    ({"compress": "auto"}, NO_MODEL_PARALLELISM),
    (
        {"compress_layers": ON},
        {
            "compress": Allowed(
                lambda name: name != "none", "CODEC", "it lists exceptions to that codec"
            )
        },
    ),
    # failures
    ({"spare_ranks": ON}, {"elastic": _ELASTIC}),
    (
        {"elastic": _ELASTIC},
        {"zero": because((0, 1, 2), "every rank must hold all parameters"), **NO_MODEL_PARALLELISM},
    ),
    ({"elastic": _ELASTIC, "zero": ON}, {"dtype": _FULL_PRECISION}),
    (
        {"elastic": _ELASTIC},
        {
            "allreduce_algorithm": because(
                other_than("mpi"), "MPI's sums are unreliable when a rank fails"
            )
        },
    ),
    (
        {"redundancy": ON, "zero": 0},
        {"strategy": because(strategy_of("ps"), "only it and --zero shard optimizer state")},
    ),
    (
        {"redundancy": ON},
        {
            "zero": because((0, 1, 2), "it copies optimizer state, not parameters"),
            "dtype": _FULL_PRECISION,
        },
    ),
    # ranks that compute wrongly
    (
        {"guard": ON},
        {
            "strategy": because("sync", "replicas must be equal after each step"),
            "zero": because(0, "a shard has no copy to compare it with"),
            "device": because("cpu", "replays on GPUs are not known to give the same bits"),
            "compress": because(other_than("reproducible"), "the guard compares bits without it"),
        },
    ),
    ({"guard": ON, "guard_action": "drop"}, {"balance": "equal", **NO_MODEL_PARALLELISM}),
    (
        {"guard": ON, "guard_action": "drop", "elastic": "never"},
        {"robust": because(OFF, "a rank without samples would vote")},
    ),
    (
        {"robust": ON},
        {
            "strategy": "sync",
            "compress": because("none", "a rule needs each rank's gradient"),
            **NO_MODEL_PARALLELISM,
            "zero": because((0, 1), "a rule needs each rank's whole gradient"),
            "dtype": ("f32", "f64"),
            "balance": because("equal", "a rule gives all ranks the same weight"),
            "device": because("cpu", "the rules have no GPU kernels"),
        },
    ),
    # strategies
    # Tensor- and pipeline-parallel ranks communicate during steps, which is when --delay sends.
    ({"strategy": _ROUNDS, "delay": ON}, NO_MODEL_PARALLELISM),
    # A failed exchange is repeated, which --delay prevents. Synchronous warm-up steps have no such
    # recovery.
    ({"strategy": _ROUNDS, "elastic": _ELASTIC}, {"delay": 0, "strategy_warmup_steps": 0}),
    (
        {"strategy": strategy_of("local", "diloco", "ps"), "elastic": _ELASTIC},
        {"compress": because("none", "a failed rank's residuals would be lost")},
    ),
    (
        {"strategy": strategy_of("gossip"), "compress": other_than("none")},
        {
            "strategy": because(
                "gossip:ring",
                "other topologies have new peers in each round, which lack the earlier messages",
            )
        },
    ),
    (
        {"strategy": strategy_of("ps"), "pulls": "bf16"},
        {
            "strategy": Allowed(lambda name: name not in ("ps", "ps:sync"), "ps:async or ps:ssp:S"),
            "dtype": "f32",
        },
    ),
]
"""Pairs (conditions, requirements): options that meet the former must meet the latter too."""


def check(options: Options) -> None:
    """Raise UsageError for options that do not work together, on whatever mesh."""
    _check_reducers(options)
    _check_signals(options)
    is_like_fine_tuning = fine_tunes(options) or is_chat(options.data)
    automatic = FINE_TUNING if is_like_fine_tuning else SMALL_TABLE | FIELDS
    for name in options.auto_options or ():
        if name not in automatic:
            raise UsageError(f"--auto-options: expected some of {', '.join(automatic)}, got {name}")
    _enforce([*_rules_of_rows(options), *RULES], _settings(options))
    _check_numbers(options)


def _check_reducers(options: Options) -> None:
    """Raise UsageError for unknown codecs or robust rules, and for codecs in the wrong place."""
    layer_codecs = [codec for _, codec in options.compress_layers]
    is_auto = options.compress == "auto"
    codecs = layer_codecs if is_auto else [options.compress, *layer_codecs]
    for codec in codecs:
        if codec != "none" and not is_own_codec(codec):
            reduce.by_name(codec, 1)  # raises for an unknown name
        if options.zero > 1 and codec not in reduce.FOR_SHARDS:
            raise UsageError(
                f"--zero {options.zero} keeps no residuals: expected --compress "
                f"{', '.join(reduce.FOR_SHARDS)} or auto, got {codec}; --zero 1 takes every codec"
            )
    user_codecs = [codec for codec in layer_codecs if is_own_codec(codec)]
    if is_auto and user_codecs:
        raise UsageError(
            "--compress auto times only built-in codecs, but --compress-layers has "
            f"{user_codecs[0]}; name a codec instead"
        )
    if options.robust is not None:
        reduce.robust.by_name(options.robust)  # raises for an unknown name
    if "reproducible" in layer_codecs:
        raise UsageError(
            "--compress reproducible applies to all arrays; leave --compress-layers out"
        )


def _check_signals(options: Options) -> None:
    """Raise UsageError if --signals names an unknown signal, or one that it cannot take over."""
    for name in options.signals:
        if name not in known_signals():
            raise UsageError(f"--signals knows {', '.join(known_signals())}; got {name}")
        if name in ("KILL", "STOP", "INT"):
            raise UsageError(
                "--signals: KILL and STOP cannot be handled, and INT (Ctrl-C) always asks the run "
                "to leave"
            )


def cpu_only_options(options: Options) -> str:
    """Return the first options that rule out a GPU, as on a command line; empty if none does."""
    settings = vars(options)
    for conditions, requires in [*_rules_of_rows(options), *RULES]:
        if needs_cpu(requires) and _conditions_hold(conditions, settings):
            return _describe_conditions(conditions, settings)
    return ""


def _conditions_hold(conditions: Requirements, settings: Mapping[str, Any]) -> bool:
    """Return whether a rule applies. One about the mesh does not while the mesh is unknown."""
    return conditions.keys() <= settings.keys() and not unmet_requirements(conditions, settings)


def _describe_conditions(conditions: Requirements, settings: Mapping[str, Any]) -> str:
    return " with ".join(format_option(option, settings[option]) for option in conditions)


def needs_cpu(requires: Requirements) -> bool:
    """Return whether these requirements rule out a GPU."""
    return bool(unmet_requirements(requires, {"device": "cuda"}))


def _settings(options: Options) -> dict[str, Any]:
    """Return the options by name, with the CPU for --device auto if an option needs it."""
    if options.device == "auto" and cpu_only_options(options):
        return vars(options) | {"device": "cpu"}
    return vars(options)


def fine_tunes(options: Options) -> bool:
    """Return whether a run gets the defaults for fine-tuning a language model.

    A full run on a text from one of hpcai's checkpoints does not get them: it is taken to
    continue the pretraining.
    """
    if not options.weights or form_of(options.data) != "text" or is_own(options.data):
        return False
    if options.lora_rank or is_chat(options.data):
        return True
    return hub.folder_of(options.weights) is not None


def require_for_loaders(options: Options) -> None:
    """Raise UsageError for options that do not work with data that the ranks read together."""
    for name in unmet_requirements(_FOR_LOADERS, vars(options)):
        expected = allowed(_FOR_LOADERS[name])
        raise UsageError(_refusal("data from loaders", name, getattr(options, name), expected))


def check_mesh(options: Options, dp: int, tp: int, pp: int) -> None:
    """Raise UsageError for options that do not work on this mesh.

    If sizes do not divide, the message suggests sizes that do.
    """
    axes = Sizes(dp, tp, pp)
    mesh_rules = [
        (conditions, requires)
        for conditions, requires in RULES
        if any(axis in conditions or axis in requires for axis in Sizes._fields)
    ]
    _enforce([*_rules_of_rows(options), *mesh_rules], _settings(options) | axes._asdict())
    _check_numbers_on_mesh(options, axes)


def check_start(options: Options, dp: int) -> None:
    """Raise UsageError if a run starts with too few replicas.

    After failures it may continue with fewer.
    """
    if options.guard and dp < 2:
        raise UsageError(
            "--guard needs 2 or more data-parallel ranks, and 3 to tell which one is wrong; got 1"
        )
    if options.guard and options.guard_action == "drop" and dp < 3:
        raise UsageError(
            "--guard-action drop needs 3 or more data-parallel ranks to tell which one is wrong, "
            f"got {dp}"
        )
    if options.robust is not None:
        min_ranks = reduce.robust.min_ranks(options.robust)
        if dp < min_ranks:
            raise UsageError(
                f"--robust {options.robust} needs {min_ranks} or more data-parallel ranks for a "
                f"right majority, got {dp}"
            )


def _rules_of_rows(options: Options) -> Iterator[tuple[Requirements, Requirements]]:
    """Yield a rule for the row of each chosen optimizer, model, codec and strategy.

    The user's own objects have no row.
    """
    has_codec_row = options.compress not in ("none", "auto") and not is_own_codec(options.compress)
    rows = {
        "optimizer": OPTIMIZERS.get(options.optimizer),
        "model": MODELS.get(options.model or ""),
        "compress": reduce.codec_table.row(options.compress) if has_codec_row else None,
        "strategy": strategies.row(options.strategy),
    }
    return (
        ({name: getattr(options, name)}, row.requires)
        for name, row in rows.items()
        if row is not None
    )


def _enforce(rules: list[tuple[Requirements, Requirements]], settings: Mapping[str, Any]) -> None:
    """Raise UsageError for the first rule whose conditions hold and whose requirements do not."""
    for conditions, requires in rules:
        if _conditions_hold(conditions, settings):
            for name in unmet_requirements(requires, settings):
                subject = _describe_conditions(conditions, settings)
                raise UsageError(_refusal(subject, name, settings[name], allowed(requires[name])))


def _refusal(subject: str, name: str, actual: Any, expected: Allowed) -> str:
    """Return the sentence that refuses the value of the option `name`.

    subject: the options that forbid this value.
    """
    got = format_option(name, actual)
    if expected.words:
        sentence = f"{subject} needs {format_option(name, expected.words)}, got {got}"
    else:
        sentence = f"{subject} does not work with {got}"
    if name == "data" and not is_own(actual):  # a path that lacks its kind is the usual mistake
        completed = with_kind(actual, expected.words.partition(":")[0])
        if expected.test(completed):
            return f"{sentence}; write --data {completed}"
    return f"{sentence}; {expected.reason}" if expected.reason else sentence


def format_option(name: str, value: Any) -> str:
    """Return an option or a mesh axis with its value, as on a command line.

    >>> format_option("find_lr", True), format_option("tp", 2), format_option("teacher", None)
    ('--find-lr', '--mesh tp=2', 'no --teacher')
    >>> format_option("ignore_columns", ("a", "b"))
    '--ignore-columns a,b'
    """
    if name in Sizes._fields:
        return f"--mesh {name}={value}"
    if value is None or value is False or value == ():
        return f"no {flag(name)}"
    return flag(name) if value is True else f"{flag(name)} {value_text(value)}"


def chosen_flags(options: Options) -> str:
    """Return the options that were chosen for the user, as on a command line."""
    return " ".join(
        format_option(name, getattr(options, name)) for name in options.auto_options or ()
    )


def value_text(value: Any) -> str:
    """Return an option's value as on a command line; of a list, the first nine parts."""
    if isinstance(value, (list, tuple)):
        parts = []
        for part in value[:9]:
            is_pair = isinstance(part, (list, tuple))
            parts.append("=".join(map(str, part)) if is_pair else str(part))
        return ",".join(parts)
    return f"{value:g}" if isinstance(value, float) else str(value)


def _check_numbers(options: Options) -> None:
    """Raise UsageError for numbers that do not fit each other."""
    batch = options.batch
    strategy = options.strategy
    if (
        options.compress == "reproducible"
        and batch > options.fixed_micro_batch * reduce.MAX_CONTRIBUTIONS
    ):
        raise UsageError(
            f"--compress reproducible sums up to {reduce.MAX_CONTRIBUTIONS} micro-batches; "
            f"--fixed-micro-batch {options.fixed_micro_batch} is too small for --batch {batch}"
        )
    if options.prune_end is not None and options.prune_end < options.prune_begin:
        raise UsageError(
            f"--prune-end {options.prune_end} is before --prune-begin {options.prune_begin}"
        )
    if _ROUNDS.test(strategy):
        _, _, argument = strategy.partition(":")  # as in local:8
        round_steps = int(argument)
        for name, min_steps in (("fragments", options.fragments), ("delay", options.delay + 1)):
            if round_steps < min_steps:
                subject = format_option(name, getattr(options, name))
                raise UsageError(
                    f"{subject} needs rounds of at least {counted(min_steps, 'step')}, got "
                    f"--strategy {strategy}"
                )


def micro_batch_count(options: Options, samples: int, max_size: int, pp: int) -> int:
    """Return the fewest micro-batches of up to `max_size` for a rank's samples."""
    count = ceil_div(samples, max_size)
    return round_up(count, pp) if options.pipeline_schedule == "interleaved" else count


def _check_numbers_on_mesh(options: Options, axes: Sizes) -> None:
    """Raise UsageError for numbers that do not fit the number of data-parallel ranks."""
    batch = options.batch
    workers = strategies.workers(options.strategy, options.servers, axes.dp)
    if strategies.has_servers(options.strategy) and axes.dp <= options.servers:
        raise UsageError(
            f"--strategy {options.strategy} with {counted(options.servers, 'server')} needs "
            f"workers too: start {counted(options.servers + 1, 'rank')} at least, not {axes.dp}, "
            "or give fewer --servers"
        )
    # A resumed run must keep its batch; planning/checks.py covers runs without a checkpoint.
    is_fresh = options.resume in _FRESH
    most = micro_batch_count(options, ceil_div(batch, workers), 1, axes.pp)
    if is_fresh and options.micro_batches > most and options.elastic == "never":
        raise UsageError(
            f"--batch {batch} does not divide into {options.micro_batches} micro-batches on each "
            f"of dp={workers} ranks; take at most --micro-batches {most}, or --batch "
            f"{workers * options.micro_batches}"
        )
    if is_fresh and batch < workers:
        raise UsageError(
            f"--batch {batch} is smaller than the number of ranks, {workers}; give each rank at "
            "least one sample"
        )
    balances_micro_batches = options.compress == "reproducible" and options.balance == "auto"
    if balances_micro_batches and ceil_div(batch, options.fixed_micro_batch) < axes.dp:
        raise UsageError(
            f"--balance auto needs a fixed micro-batch for each rank, but --batch {batch} has "
            f"fewer than dp={axes.dp}; take a smaller --fixed-micro-batch"
        )
