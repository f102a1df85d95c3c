"""Applies shrinking methods to a checkpoint in order, and records size and quality after each."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import finding, privacy, weights
from hpcai.checkpoint.weights import Weights
from hpcai.comm import READING, Communicator, WorkGroup, job
from hpcai.common import files
from hpcai.common.options import flag
from hpcai.common.text import did_you_mean
from hpcai.data import migration
from hpcai.errors import UsageError
from hpcai.tools.export import pretrained
from hpcai.tools.export.temporary import temporary, temporary_path_for
from hpcai.tools.predict.predictions import predictions
from hpcai.tools.shrink.methods import METHODS, OPTIONS, read
from hpcai.tools.shrink.shrunken import ShrinkContext, require_finite


class Stage(NamedTuple):
    """The model after a method; the first stage is the checkpoint itself.

    Attributes:
        name: of the method, with its value; empty for the checkpoint.
        parameters: their number.
        stored: their bytes in the file.
        figures: the metrics on the test rows, under the names of a run's summary.json; empty
            without data.
        said: the method's notes.
    """

    name: str
    parameters: int
    stored: int
    figures: dict[str, Any]
    said: tuple[str, ...] = ()


class Smaller(NamedTuple):
    """The result of `smaller`.

    Attributes:
        path: the run's folder with the smaller checkpoint.
        stages: the model after each method.
    """

    path: str
    stages: list[Stage]


def smaller(
    checkpoint: str,
    output: str | Path,
    methods: Mapping[str, Any] | Iterable[tuple[str, Any]],
    *,
    data: str = "",
    data_dir: str | None = None,
    encoding: str | None = None,
    comm: Any = None,
    on_stage: Callable[[Stage], object] = lambda stage: None,
    **options: Any,
) -> Smaller:
    """Make the model of a checkpoint smaller. Collective; all ranks give the same arguments.

    Args:
        checkpoint: a run's folder, a folder of checkpoints, or a checkpoint (step-N); or a URL.
        output: a run's folder for the result, which must not exist. It appears complete or not at
            all.
        methods: names and values, as {"prune": 0.5}; they are applied in this order (see
            shrink.methods.METHODS).
        data: a name as for `hpcai.fit`, such as "mnist" or "csv:PATH". Methods learn from its
            training rows; the model before and after each method is evaluated on its test rows.
        data_dir: the folder of data files.
        encoding: the character encoding of a table; by default that of training.
        comm: the ranks that share the rows, as for `fit`.
        on_stage: a callback, called with each stage on all ranks.
        options: of the methods (see shrink.methods.OPTIONS).
    Returns: the same Smaller on all ranks.
    Raises: CheckpointError, DataError, UsageError, NonFiniteError, OSError; the same error on all
        ranks.
    Cost: a rank holds the whole model, plus the method's working memory.
    """
    comm = job.default(comm)
    output = os.path.expanduser(output)
    output_path = Path(output)
    method_values, option_values = comm.on_root(lambda: _validate(methods, options, output_path))
    temporary_folder = comm.on_root(lambda: temporary_path_for(output_path))
    ctx = ShrinkContext(comm, data, data_dir, encoding, option_values, temporary_folder / "work")
    model, source = _load(checkpoint, comm)
    stages = [_evaluate("", model, (), ctx, on_stage)]
    with temporary(temporary_folder) if comm.rank == 0 else contextlib.nullcontext():
        comm.on_root(lambda: _create_folder(temporary_folder, source["path"]))
        for name, value in method_values:
            with np.errstate(all="ignore"):  # the methods raise their own errors for NaN
                model, notes = METHODS[name].shrink(model, value, ctx)
            parent = source | {"relation": name}
            model = model._replace(parents=(*model.parents, parent), ranges={})
            write = functools.partial(weights.write, model, temporary_folder)
            path = WorkGroup(comm).on_root(write, "writing the model")
            model = model._replace(path=path)
            title = f"{name.replace('_', '-')} {value}"
            stages.append(_evaluate(title, model, notes, ctx, on_stage))
    comm.on_root(lambda: files.publish(temporary_folder, output_path))
    return Smaller(str(output), stages)


def _validate(
    methods: Any, options: dict[str, Any], output: Path
) -> tuple[list[tuple[str, Any]], dict[str, Any]]:
    """Return the methods and the values of all options. Raises: UsageError."""
    steps = [*(methods.items() if isinstance(methods, Mapping) else methods)]
    if not steps:
        choices = " or ".join(f"--{name}" for name in METHODS)
        raise UsageError(f"expected a method that shrinks the model, got none; give {choices}")
    for name, _ in steps:
        if name not in METHODS:
            raise UsageError(
                f"there is no method {name!r}{did_you_mean(name, METHODS)}; take "
                f"{', '.join(METHODS)}"
            )
    if "quantize" in dict(steps[:-1]):
        raise UsageError("--quantize comes last, since the other methods need unrounded weights")
    known = {option for name, _ in steps for option in METHODS[name].options}
    for option in options:
        if option not in known:
            flags = [f"--{name}" for name, method in METHODS.items() if option in method.options]
            owners = " and ".join(flags) or "no method"
            raise UsageError(f"{flag(option)} is for {owners}; leave it out")
    if os.path.lexists(output):
        raise UsageError(f"--output {output} exists; give a new name, or delete it")
    values = {
        name: read(name, option.read, options[name]) if name in options else option.default
        for name, option in OPTIONS.items()
    }
    return [(name, read(name, METHODS[name].read, value)) for name, value in steps], values


def _load(checkpoint: str, comm: Communicator) -> tuple[Weights, dict[str, Any]]:
    """Return the model of a checkpoint, and the checkpoint's record as a parent."""
    ranks = WorkGroup(comm)
    read = functools.partial(weights.read, checkpoint, migration.complete_manifest)
    stored = ranks.on_all(read, READING)
    comm.on_all(lambda: stored.require_unquantized("made smaller"))
    ranks.on_all(lambda: require_finite(stored.arrays, stored.path), READING)
    parent = ranks.on_root(lambda: privacy.parent("shrink", finding.newest(stored.path)), READING)
    return stored._replace(parents=()), parent


def _evaluate(
    name: str,
    model: Weights,
    notes: tuple[str, ...],
    ctx: ShrinkContext,
    callback: Callable[[Stage], object],
) -> Stage:
    """Return the model's stage, with test metrics if there is data, and pass it to the callback."""
    metrics = dict[str, Any]()
    if ctx.data:
        metrics = predictions(
            model.path, ctx.data, ctx.comm, rows="test", data_dir=ctx.folder, encoding=ctx.encoding
        ).summary
    parameter_count = sum(array.size for array in model.arrays.values())
    stored_bytes = WorkGroup(ctx.comm).on_root(lambda: weights.stored_bytes(model.path), READING)
    stage = Stage(name, parameter_count, stored_bytes, metrics, notes)
    callback(stage)
    return stage


def _create_folder(unfinished: Path, source: str) -> None:
    """Create the run's folder, with the tokenizer's files that each evaluation needs."""
    unfinished.mkdir(parents=True, exist_ok=True)
    pretrained.copy_files(source, unfinished)
