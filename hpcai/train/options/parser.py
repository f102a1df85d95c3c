"""Read options from flags, --config FILE, HPCAI_ variables or Python, fill in defaults, and check them."""

from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Sequence
from typing import Any

from hpcai.core import environment
from hpcai.data import sources
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.strategies import named as strategies
from hpcai.train.options import compatibility, own_name
from hpcai.train.options import sources as given
from hpcai.train.options.options import OWN_LR, RENAMED, Options

_DESCRIPTION = """Train a model on all ranks that the launcher started; by default synchronously and data-parallel:

  mpirun -n 4 python -m hpcai.train --data fashion-mnist --model cnn --epochs 5

Every option can also be set in a YAML file (--config FILE) or in a variable HPCAI_OPTION (HPCAI_LR=0.1, HPCAI_DATA_DIR).
Flags win over variables, and variables over files. $HPCAI_DATA is a data set, like --data, or a folder, like HPCAI_DATA_DIR."""


def parse(arguments: Sequence[str]) -> Options:
    """Return the checked options from flags, variables and files, with the defaults that depend on other options filled in.

    Raises: UsageError, one line. `--help` and `--print_config` print and raise SystemExit(0).
    """
    values, print_only = given.collect(Options, _DESCRIPTION, arguments, _variables())
    options = Options(**values)
    if print_only:
        print("\n".join(f"{name}: {json.dumps(value)}" for name, value in dataclasses.asdict(options).items()))
        raise SystemExit(0)
    return _with_defaults(options)


def from_values(values: dict[str, Any]) -> Options:
    """Return options from Python values, checked and filled in as in `parse`. None means not given. Raises: UsageError."""
    return _with_defaults(Options(**given.from_python(Options, values)))


def only_prints(arguments: Sequence[str]) -> bool:
    """Return whether the arguments ask only for text (--help, --print_config), not for training."""
    return any(
        argument in ("-h", "--help") or argument.startswith(("--print_config", "--print-config")) for argument in arguments
    )


def _variables() -> dict[str, str]:
    """Return the values of HPCAI_ variables by option name, and of HPCAI_CONFIG. HPCAI_DATA is left out if it is a folder."""
    names = [
        "config",
        *(field.name for field in dataclasses.fields(Options) if field.name != "data" or sources.read_environment()[0]),
    ]
    names += [name for name in RENAMED if name.upper() not in environment.VARIABLES]
    return {name: os.environ[given.variable(name)] for name in names if given.variable(name) in os.environ}


def _with_defaults(options: Options) -> Options:
    """Fill in the defaults that depend on other options, and check the combination."""
    by_data = {"text": "gpt", "svmlight": "logistic"}
    model = options.model or by_data.get(options.data.partition(":")[0], "mlp")
    filled = dataclasses.replace(
        options,
        model=model,
        epochs=options.epochs if options.epochs is not None or options.steps is not None else 20,
        lr=options.lr if options.lr is not None else _default_lr(options.optimizer),
        redundancy=options.redundancy
        if options.redundancy is not None
        else int(options.elastic != "never" and strategies.shards(options)),
        pipeline_chunks=options.pipeline_chunks
        if options.pipeline_chunks is not None
        else 2
        if options.pipeline_schedule == "interleaved"
        else 1,
        run_dir=options.run_dir or f"runs/{own_name.short_name(options.data)}-{own_name.short_name(model)}",
    )
    compatibility.check(filled)
    return filled


def _default_lr(optimizer: str) -> float:
    row = OPTIMIZERS.get(optimizer)
    return OWN_LR if row is None else float(row.options["lr"])
