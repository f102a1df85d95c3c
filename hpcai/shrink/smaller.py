"""Applies shrinking methods to a checkpoint in order, and records the model's size and quality
after each method.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import signal
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import finding, privacy, weights
from hpcai.checkpoint.weights import Weights
from hpcai.comm import job
from hpcai.comm.communicator import Communicator
from hpcai.comm.handlers import handling
from hpcai.core.text import did_you_mean
from hpcai.data import older
from hpcai.errors import UsageError
from hpcai.export import pretrained
from hpcai.predict.predictions import predictions
from hpcai.shrink.methods import METHODS, OPTIONS, read
from hpcai.shrink.shrunken import ShrinkContext, Shrunken, require_finite


class Stage(NamedTuple):
    """The model after a method; the first stage is the checkpoint itself.

    name: of the method, with its value; empty for the checkpoint. parameters, stored: their number
    and their bytes in the file.
    figures: on the test rows of the data, under the names of a run's summary.json; empty without
    data. said: the method's notes.
    """

    name: str
    parameters: int
    stored: int
    figures: dict[str, Any]
    said: tuple[str, ...] = ()


class Smaller(NamedTuple):
    """The result of `smaller`.

    path: the run's folder with the smaller checkpoint. stages: the model after each method.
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
    comm: Any = None,
    told: Callable[[Stage], object] = lambda stage: None,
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
        data_dir: the folder of data files. comm: the ranks that share the rows, as for `fit`.
        told: a callback, called with each stage on all ranks. options: of the methods (see
            shrink.methods.OPTIONS).
    Returns: the same Smaller on all ranks.
    Raises: CheckpointError, DataError, UsageError, NonFiniteError, OSError; the same error on all
        ranks.
    Cost: a rank holds the whole model, plus the method's working memory.
    """
    comm = job.default(comm)
    output = os.path.expanduser(output)
    steps, values = comm.on_root(lambda: _checked(methods, options, Path(output)))
    unfinished = Path(
        comm.on_root(lambda: str(Path(output).with_name(f".{Path(output).name}-{os.getpid()}")))
    )
    setting = ShrinkContext(comm, data, data_dir, values, unfinished / "work")
    model, source = _load(checkpoint, comm)
    stages = [_evaluate("", model, setting, told)]
    with _temporary(unfinished) if comm.rank == 0 else contextlib.nullcontext():
        comm.on_root(lambda: _begin(unfinished, source["path"]))
        for name, value in steps:
            # the methods raise their own errors for non-finite values
            with np.errstate(all="ignore"):
                model = METHODS[name].shrink(model._replace(notes=()), value, setting)
            model = model._replace(parents=(*model.parents, source | {"relation": name}), ranges={})
            model = model._replace(path=comm.on_root(functools.partial(_write, model, unfinished)))
            stages.append(_evaluate(f"{name.replace('_', '-')} {value}", model, setting, told))
        comm.on_root(lambda: unfinished.rename(output))
    return Smaller(str(output), stages)


@contextlib.contextmanager
def _temporary(folder: Path) -> Iterator[None]:
    """Remove a folder after this context, and also if SIGTERM ends the process within it."""

    def end(number: int, frame: object) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)

    # A program's own handler stays.
    ends = signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    try:
        with handling({signal.SIGTERM: end} if ends else {}):
            yield
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _checked(
    methods: Any, options: dict[str, Any], output: Path
) -> tuple[list[tuple[str, Any]], dict[str, Any]]:
    """Return the methods and the values of all options. Raises: UsageError."""
    steps = [*(methods.items() if isinstance(methods, Mapping) else methods)]
    if not steps:
        raise UsageError(
            "expected a method that shrinks the model, got none; give "
            f"{' or '.join(f'--{name}' for name in METHODS)}"
        )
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
            raise UsageError(
                f"--{option.replace('_', '-')} is for {' and '.join(flags) or 'no method'}; leave "
                "it out"
            )
    if output.exists():
        raise UsageError(f"--output {output} exists; give a new name, or delete it")
    values = {
        name: read(name, option.read, options[name]) if name in options else option.default
        for name, option in OPTIONS.items()
    }
    return [(name, read(name, METHODS[name].read, value)) for name, value in steps], values


def _load(checkpoint: str, comm: Communicator) -> tuple[Shrunken, dict[str, Any]]:
    """Return the model of a checkpoint, and the checkpoint's record as a parent."""
    stored = comm.on_all(lambda: weights.read(checkpoint, older.completed))
    comm.on_all(lambda: stored.require_unquantised("made smaller"))
    comm.on_all(lambda: require_finite(stored.arrays, stored.path))
    model = Shrunken(
        stored.arrays,
        stored.identity,
        stored.inputs,
        stored.encoding,
        stored.path,
        ranges=stored.ranges,
    )
    return model, comm.on_root(lambda: privacy.parent("shrink", finding.newest(stored.path)))


def _evaluate(
    name: str, model: Shrunken, setting: ShrinkContext, callback: Callable[[Stage], object]
) -> Stage:
    """Return the model's stage, with metrics on the test rows if there are data, and pass it to the
    callback.
    """
    figures = dict[str, Any]()
    if setting.data:
        figures = predictions(
            model.path, setting.data, setting.comm, rows="test", data_dir=setting.folder
        ).summary
    size = sum(array.size for array in model.arrays.values())
    stored = setting.comm.on_root(lambda: weights.stored_bytes(model.path))
    stage = Stage(name, size, stored, figures, model.notes)
    callback(stage)
    return stage


def _write(model: Shrunken, folder: Path) -> str:
    return weights.write(
        Weights(model.arrays, model.identity, model.inputs, "", model.encoding, model.parents),
        folder,
    )


def _begin(unfinished: Path, source: str) -> None:
    """Create the run's folder with the tokenizer's files, which the evaluation of each stage needs."""
    unfinished.mkdir(parents=True, exist_ok=True)
    pretrained.copy_files(source, unfinished)
