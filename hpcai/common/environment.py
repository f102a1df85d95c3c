"""The HPCAI_ environment variables: their valid values, and a warning about unknown ones.

A program checks them at its start, so code that reads a variable may rely on a valid value. An
empty variable counts as not set, but is an error for those of NEVER_EMPTY and for training options
(see train/options/parser.py).
"""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from hpcai.common import log
from hpcai.errors import UsageError

PREFIX = "HPCAI_"

MAX_TIMEOUT_S = 1e7
"""The longest time limit: a third of a year."""

BARRIERS = ("flat", "cache", "numa", "one")
"""The values of HPCAI_BARRIER, which selects the tree of a node's barrier.

They mean no tree, one by last-level caches and NUMA domains, one by domains, and one of all ranks.
"""

LANES = ("v3", "none")
"""The values of HPCAI_LANES, which limits the kernels' vector instructions.

"v3" allows those of older processors, and "none" allows none.
"""


class Variable(NamedTuple):
    """The valid values of a variable: a predicate on its text, and a description for messages."""

    is_valid: Callable[[str], bool]
    expected: str


def _one_of(*values: str) -> Variable:
    *others, last = values
    expected = f"{', '.join(others)} or {last}" if others else last
    return Variable(lambda text: text in values, expected)


def _integer(minimum: int) -> Variable:
    return Variable(
        lambda text: text.isascii() and text.isdigit() and int(text) >= minimum,
        f"an integer from {minimum}",
    )


def _is_timeout(text: str) -> bool:
    try:
        return is_valid_timeout(float(text))
    except ValueError:
        return False


def is_valid_timeout(seconds: float) -> bool:
    """Return whether a time limit is valid: above 0 and at most MAX_TIMEOUT_S."""
    return 0 < seconds <= MAX_TIMEOUT_S  # false for NaN


VALID_TIMEOUTS = f"a number of seconds above 0, {MAX_TIMEOUT_S:.0f} at most"

_TEXT = Variable(lambda text: "\0" not in text, "a text")

VARIABLES: dict[str, Variable] = {
    "ALGORITHM": _TEXT,  # comm has the names, for `check_choice`
    "BARRIER": _one_of(*BARRIERS),
    "CACHE": _TEXT,
    "CHECKPOINT_PATTERN": _TEXT,
    "CONNECTIONS": _one_of("0", "1"),
    "CUDNN": _one_of("auto", "0"),
    "EXECUTOR": _one_of("auto", "python"),
    "DATA": _TEXT,
    "ENCRYPT": _one_of("0", "1"),
    "FIRST_JOB": _TEXT,
    "FSDP_OVERLAP": _one_of("0", "1"),
    "GPU_MPI": _one_of("auto", "0", "1"),
    "IDENTITY": _TEXT,
    "INTERFACE": _TEXT,
    "JOB_FILE": _TEXT,
    "JOB_KEY_FILE": _TEXT,
    "KERNELS": _one_of("required"),
    "LANES": _one_of(*LANES),
    "LAUNCHER": Variable(
        lambda text: re.fullmatch(r"auto|srun(-[a-z][a-z0-9_]*)?|mpirun|pals", text) is not None,
        "auto, srun, srun-PLUGIN (as srun-pmix or srun-pmi2), mpirun or pals",
    ),
    "LAUNCHER_OPTIONS": _TEXT,
    "LOG": _TEXT,  # log.py reads it before any check, and warns of an invalid value
    "LOSSLESS": _one_of("auto", "0", "1"),
    "NODE": _one_of("0", "1"),
    "PROGRAM": _TEXT,
    "PROGRAM_SIZES": Variable(
        lambda text: all(map(_integer(1).is_valid, text.split(","))),
        "the number of ranks of each program, such as 1,10",
    ),
    "RANKS_PER_NODE": _integer(1),
    "RANKS_PER_NUMA": _integer(1),
    "REACH": _one_of("0", "1"),
    "RESTARTS": _integer(0),
    "SIGNED_URLS": _TEXT,
    "SITE": _TEXT,
    "STAGE": _TEXT,
    "STAGED_BYTES": _integer(0),
    "SWEEP_INDEX": _integer(0),
    "TIMEOUT_S": Variable(_is_timeout, VALID_TIMEOUTS),
    "ZERO_COPY": _one_of("0", "1"),
    # For the project's own tests.
    "ALL": _TEXT,
    "CUPY": _one_of("real", "required"),
    "FUZZ": _integer(1),
    "FUZZ_SEED": _integer(0),
    "PREDICTED_ROWS": _integer(1),
    "PROMPTS": _integer(1),
    "TORTURE": _integer(1),
    "TORTURE_SEED": _integer(0),
}
"""All variables except TRAIN_OPTIONS, by their names without the prefix."""

SIMILARITY = 0.8
"""An unknown name that is this close to a known one is refused, as HPCAI_ENCRYPTION is."""

NEVER_EMPTY = ("ENCRYPT", "JOB_KEY_FILE")
"""The variables that protect a job.

An empty value, as from a shell variable that is not set, must not select their default.
"""

_TRAIN_OPTIONS = """
    data data_dir label_column columns ignore_columns categorical_columns impute missing_values
    decimal encoding no_header group_column time_column weight_column auto_options task hash_bits
    tokenizer validation augment data_memory skip_broken batch model weights teacher temperature
    teacher_weight hidden channels blocks image_channels activation factors layers width heads
    context head_width hidden_width norm tied gelu dropout tf32 sample_bytes loss_reduction
    sample_dim lead input_columns target_scale fill_values
    class_weights seed optimizer lr momentum weight_decay find_lr lr_schedule lr_warmup_steps
    lr_decay_steps clip_norm prune prune_importance prune_begin prune_end prune_every prune_ranking
    prune_arrays quantize epochs steps patience mesh micro_batches pipeline_schedule pipeline_chunks
    balance zero recompute dtype device overlap bucket_bytes allreduce_algorithm strategy
    strategy_warmup_steps fragments delay alpha outer_lr outer_momentum global_every gossip_rate
    pulls servers compress compress_layers compress_warmup_steps compress_smallest no_error_feedback
    job_ranks job_nodes job_memory_gb
    fixed_micro_batch run_dir dry_run metrics_file metrics_textfile metrics_port tensorboard
    carbon_intensity plot trace_file resume checkpoint_steps checkpoint_dir keep_best
    keep_checkpoints signals kv_heads architecture lora_rank lora_alpha lora_targets elastic
    spare_ranks redundancy stall_timeout private guard guard_every guard_action robust
    robust_momentum adam_beta1 adam_beta2 adam_epsilon lr_final eval_steps eval_samples
    test_fraction no_decay checkpoint_minutes complete_step config
"""
TRAIN_OPTIONS = tuple(_TRAIN_OPTIONS.split())
"""The options of hpcai.train; each may be a variable (HPCAI_LR).

A test compares them with Options.
"""


def check(environment: Mapping[str, str] = os.environ) -> None:
    """Raise UsageError, one line, if a variable has an invalid value or a misspelled name."""
    for name in VARIABLES:
        value_of(name, environment)  # called only for its error
    for name in _unread(environment):
        import difflib  # here, since every rank imports this module

        # Without the prefix, which would make all names look alike.
        if near := difflib.get_close_matches(name.removeprefix(PREFIX), _known(), 1, SIMILARITY):
            raise UsageError(f"nothing reads {name}; write {PREFIX}{near[0]}, or unset it")


def check_choice(name: str, choices: Sequence[str]) -> None:
    """Raise UsageError if a variable is set to none of the choices, which a higher layer knows."""
    value = value_of(name)
    if value and value not in choices:
        raise UsageError(f"{PREFIX}{name} is {value!r}; expected {_one_of(*choices).expected}")


def value_of(name: str, environment: Mapping[str, str] = os.environ) -> str:
    """Return the value of a variable of VARIABLES, or "" if it is not set.

    Raises: UsageError if it is invalid.
    """
    value = environment.get(PREFIX + name, "")
    is_valid, expected = VARIABLES[name]
    if name in NEVER_EMPTY and environment.get(PREFIX + name) == "":
        raise UsageError(
            f"{PREFIX}{name} is empty; expected {expected}: give it a value or unset it"
        )
    if value and not is_valid(value):
        raise UsageError(f"{PREFIX}{name} is {value!r}; expected {expected}")
    return value


def _known() -> list[str]:
    return [*VARIABLES, *map(str.upper, TRAIN_OPTIONS)]


def _unread(environment: Mapping[str, str]) -> list[str]:
    names = (name for name in environment if name.startswith(PREFIX))
    return sorted(name for name in names if name.removeprefix(PREFIX) not in _known())


@functools.cache
def warn_unknown(program: str) -> None:
    """Name unknown variables once per process. They may be a site's own, such as HPCAI_HOME."""
    if unread := _unread(os.environ):
        log.notice(f"nothing reads {', '.join(unread)}", program)


def host_algorithm() -> str:
    """Return the all-reduce algorithm that $HPCAI_ALGORITHM chooses for host arrays."""
    name = os.environ.get("HPCAI_ALGORITHM") or "auto"
    return "auto" if name == "nccl" else name
