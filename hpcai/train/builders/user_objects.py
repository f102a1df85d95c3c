"""A user's own models, data, optimizers and codecs, by name (package.module:function or
file.py:function) or as Python objects.

Ranks that are started later receive names only. So they can build a Python object only if it is a
function that can be found by its name.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import math
import os
import re
import sys
from collections.abc import Callable
from itertools import zip_longest
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.core.text import counted, did_you_mean
from hpcai.core.xp import Array, namespace, to_host, to_library
from hpcai.data.arrays import from_arrays, from_samples, is_table
from hpcai.data.dataset import Dataset
from hpcai.data.options import DataOptions
from hpcai.data.validation import Validation, split
from hpcai.errors import UsageError
from hpcai.nn.external import TOLERANCE, called_with, difference, is_external, is_module, of_object
from hpcai.nn.models import Model, caches, forward, per_layer
from hpcai.ops.signature import is_array
from hpcai.optim.optimizers import Optimizer
from hpcai.train.options.own_name import NAME, OwnObject, short_name

_ALIAS = "hpcai_own_"
"""The prefix of the names of modules that are read from a file."""


def require_guard() -> None:
    """Raise UsageError if a script starts to train while it is only imported for the user's own
    objects in it.
    """
    frame: Any = sys._getframe(2)
    if frame.f_globals.get("__name__", "").startswith(_ALIAS):
        raise UsageError(
            f"{frame.f_globals['__file__']} trains when it is imported, but ranks that are started later import it; put the call "
            'of fit below if __name__ == "__main__":'
        )


PROBE_SIZE = 3
"""The number of parameters for which an optimizer's state is built once, to check it."""

STATE_NAME = re.compile("[a-z][a-z0-9_]{0,99}")
"""Valid names of optimizer state in checkpoints (see manifest.schema.json)."""


def model(own: OwnObject, data: Dataset) -> Model:
    """Return the user's model, for this data. Raises: UsageError."""
    flag = f"--model {own.name}"
    built = _build(flag, own, data)
    if is_module(built):
        from hpcai.torch import modules  # needs PyTorch, which the user's module has imported

        return modules.model(built)(data)
    return of_object(flag, built)


def require_supported(model: Model, recompute: bool, dtype: str, device: str) -> Model:
    """Return the model if it supports these options. Raises: UsageError."""
    if not is_external(model):
        return model
    if recompute:
        raise UsageError(
            f"--recompute is for layers of hpcai; model {model.name} keeps its own activations; "
            "leave it out"
        )
    if device == "cuda":
        raise UsageError(
            f"--device cuda is for layers of hpcai; model {model.name} has its own device; leave "
            "--device out"
        )
    if dtype in ("bf16", "f16"):
        raise UsageError(
            f"--dtype {dtype} is for layers of hpcai; model {model.name} does its own arithmetic; "
            "take f32 or f64"
        )
    return model


def check_forward(
    name: str, model: Model, dataset: Dataset, divided: bool = False, xp: Any = np
) -> None:
    """Raise UsageError if the layers or the loss do not accept training samples.

    Runs before any file is written.

    divided: whether ranks or micro-batches divide a batch; then the loss must be a sum over
    samples.
    xp: the library of the run's arrays.

    All parameters are zeros, and only one layer's parameters are in memory at a time. A model that
    computes its own gradients is not called.
    """
    if is_external(model):
        return
    samples = np.arange(min(2, dataset.train_samples))
    x, target = dataset.source().gather(samples, np.float32)
    x = to_library(x, xp)
    target = to_library(target, xp)
    where = "" if xp is np else " on a GPU"
    for layer, cache in zip(model.layers, caches(model), strict=True):
        cache["moment"] = None
        zeros = {
            key: xp.zeros(parameter.shape, np.float32)
            for key, parameter in layer.parameters.items()
        }
        inputs = f"{x.dtype} of shape {x.shape[1:]} a sample{where}"
        x = _call_or_refuse(
            f"--model {name}: layer {layer.name!r} does not take {inputs}",
            layer.forward,
            zeros,
            cache,
            x,
        )
        if namespace(x) is not xp:
            raise UsageError(
                f"--model {name}: expected an array of {xp.__name__} from layer {layer.name!r}, "
                f"got {_kind_of(x)}"
            )
    problem = (
        f"--model {name}: its loss does not take outputs of shape {x.shape[1:]} and targets of "
        f"{target.dtype} a sample"
    )
    _call_or_refuse(problem + where, model.loss.evaluate, xp.empty_like(x), x, target, 1.0)
    rows = len(x) // len(samples)  # text has a row for each token

    def summed(part: slice) -> list[Array]:
        y = x[part.start * rows : part.stop * rows]
        dy = xp.empty_like(y)
        return [
            np.asarray(float(model.loss.evaluate(dy, y, target[part], 1.0)[0])),
            to_host(dy).sum(0),
        ]

    if divided and (sums := difference(summed, len(samples))) is not None:
        raise UsageError(
            f"--model {name}: expected a loss that returns the sum over samples, got "
            f"{sums[0]:.6g} for {counted(len(samples), 'sample')} and {sums[1]:.6g} as the sum of "
            "theirs; return the sum, which hpcai divides by the number of samples in the batch"
        )


def _kind_of(value: Any) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"


def _call_or_refuse(problem: str, call: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of the call; turn the errors of unsuitable arguments into a UsageError that
    begins with `problem`.
    """
    try:
        return call(*arguments)
    except (TypeError, ValueError, LookupError, AttributeError) as error:
        reason = " ".join(str(error).split())
        is_for_cupy = (
            "cupy" in sys.modules
            and "numpy.ndarray" in reason
            and all(namespace(x) is np for x in arguments)
        )
        advice = "; code for cupy needs --device cuda" if is_for_cupy else ""
        raise UsageError(f"{problem}: {reason}{advice}") from error


def synchronize_model(model: Model, initial: Array, comm: Communicator) -> None:
    """Give a user's own model the same start on all ranks: a model that computes its own gradients
    gets rank 0's parameters.

    Collective.
    Raises: UsageError, on all ranks, if names or shapes of parameters differ between ranks.
    """
    slots = [(slot.name, slot.shape) for slot in model.layout.slots]
    pairs = zip_longest(comm.broadcast_object(slots), slots)
    own_difference = next(((comm.rank, *pair) for pair in pairs if pair[0] != pair[1]), None)
    if first_difference := votes.first(comm, own_difference):
        rank, expected, actual = first_difference
        raise UsageError(
            f"the model is not the same on all ranks: rank 0 has {_describe_slot(expected)} "
            f"where rank {rank} has {_describe_slot(actual)}"
        )
    if is_external(model):
        comm.broadcast(initial)


LOSS_CHECK_SAMPLES = 32
"""The number of samples on which a model's loss is checked."""


def require_sum(model: Model, initial: Array, dataset: Dataset, comm: Communicator) -> None:
    """Raise UsageError, on all ranks, if the loss of a model that computes its own gradients is not
    a sum over samples.

    All ranks try the same samples, since the model may call collectives. Collective.
    """
    trial = model.loss.trial
    if trial is None or dataset.train_samples < 2:
        return
    index = _spread_over_targets(dataset)
    (params,) = per_layer(model, initial)
    comm.on_all(lambda: trial(params, *dataset.source().gather(index, initial.dtype)))


COMPARED_SAMPLES = 8
"""The number of samples on which ranks compare their models."""

REPETITIONS = 16
"""A model whose loss is the same in so many further calls is not taken for random."""


def require_same_function(
    model: Model, initial: Array, dataset: Dataset, comm: Communicator, tolerant: bool
) -> None:
    """Raise UsageError, on all ranks, if they compute different losses from the same parameters and
    samples.

    Collective.

    That finds state which hpcai cannot reach, such as a random matrix in a closure. tolerant: a
    minority of ranks may differ.
    """
    if is_external(model) and model.loss.trial is None:
        # the loss of a batch may depend on the rank
        return
    index = np.linspace(
        0, dataset.train_samples - 1, min(COMPARED_SAMPLES, dataset.train_samples)
    ).astype(np.int64)
    samples = comm.on_all(lambda: dataset.source().gather(index, initial.dtype))
    x, target = comm.on_root(lambda: samples)  # a user's samples may be random
    params = initial.copy()
    zeros = params == 0  # they would hide the values that they multiply
    params[zeros] = np.random.default_rng(0).random(np.count_nonzero(zeros), np.float32)

    def losses() -> Array:
        """Return this rank's losses of pairs of samples; a single number could agree by chance."""
        return np.array(
            [_loss_of(model, params, x[i : i + 2], target[i : i + 2]) for i in range(0, len(x), 2)]
        )

    own = losses()
    if votes.all_true(comm, np.array_equal(own, comm.broadcast(own.copy()), equal_nan=True)):
        return
    first = np.zeros((comm.size, own.size))
    first[comm.rank] = own
    comm.allgather(first)
    medians = np.sort(first, axis=0)[comm.size // 2]
    with np.errstate(all="ignore"):
        differs = np.abs(first - medians) > TOLERANCE * np.abs(medians).mean()
    if not differs.any() or (tolerant and 2 * differs.any(1).sum() < comm.size):
        return
    if all(votes.all_true(comm, np.array_equal(losses(), own)) for _ in range(REPETITIONS)):
        rank, pair = np.argwhere(differs)[0]
        raise UsageError(
            f"expected the same model on all ranks, got the loss {first[rank, pair]:.6g} on rank "
            f"{rank} and {medians[pair]:.6g} on another rank for the same parameters and samples; "
            "it uses values besides its parameters that differ between ranks. Make them from the "
            "same seed, or register them as buffers of a PyTorch module; if they are meant to "
            "differ, give reduction='batch'"
        )


def _loss_of(model: Model, params: Array, x: Array, target: Array) -> float:
    """Return the loss of these samples in evaluation; NaN if the model does not take them."""
    try:
        with np.errstate(all="ignore"):
            y = forward(model, per_layer(model, params), caches(model), x.copy(), target=target)
            return float(model.loss.evaluate(np.empty(y.shape, y.dtype), y, target, 1.0)[0])
    except Exception:
        # the model may reject a batch of this size; training will hit and report any other error
        return math.nan


def _spread_over_targets(dataset: Dataset) -> Array:
    """Return (at most LOSS_CHECK_SAMPLES,) i64 indices of training samples, spread over the range
    of targets and sorted by target.

    If a loss gives some targets less weight, these targets are probably neighbors in this order.
    """
    if dataset.context or not dataset.source().in_memory:
        return np.linspace(
            0, dataset.train_samples - 1, min(LOSS_CHECK_SAMPLES, dataset.train_samples)
        ).astype(np.int64)
    labels = dataset.y_train.reshape(dataset.train_samples, -1)[:, 0]
    order = np.argsort(labels, kind="stable")
    firsts = np.flatnonzero(np.r_[True, np.diff(labels[order]) != 0])
    chosen = [
        positions[
            np.linspace(0, len(positions) - 1, min(LOSS_CHECK_SAMPLES // 2, len(positions))).astype(
                int
            )
        ]
        for positions in (firsts, np.arange(len(order)))
    ]
    return order[np.unique(np.concatenate(chosen))]


def _describe_slot(slot: tuple[str, tuple[int, ...]] | None) -> str:
    return "nothing" if slot is None else f"{slot[0]} of shape {slot[1]}"


def optimizer(own: OwnObject, model: Model, xp: Any = np) -> Optimizer:
    """Return the user's optimizer. xp: the library of the run's arrays. Raises: UsageError."""
    name = own.name
    built = _build(f"--optimizer {name}", own, model)
    if not isinstance(built, Optimizer):
        raise UsageError(
            f"--optimizer {name} gave {type(built).__name__}; expected an hpcai.optim.Optimizer"
        )
    problem = f"--optimizer {name} does not take parameters of {xp.__name__}"
    _require_state(name, _call_or_refuse(problem, built.init, xp.zeros(PROBE_SIZE, np.float32)), xp)
    return built


def _require_state(name: str, state: Any, xp: Any) -> None:
    """Raise UsageError if checkpoints could not hold this state, which an optimizer made for
    PROBE_SIZE parameters.
    """
    if not isinstance(state, dict):
        raise UsageError(
            f"the state of --optimizer {name} is {type(state).__name__}; expected a dict of "
            "arrays by name"
        )
    for key, value in state.items():
        if not isinstance(key, str) or not STATE_NAME.fullmatch(key):
            raise UsageError(
                f"--optimizer {name} has state of the name {key!r}; expected lower-case letters, "
                "digits and _, as in moment1"
            )
        if is_array(value) and namespace(value) is not xp:
            raise UsageError(
                f"--optimizer {name}: expected {key} as an array of {xp.__name__}, got "
                f"{_kind_of(value)}"
            )
        if (
            not isinstance(value, xp.ndarray)
            or value.shape != (PROBE_SIZE,)
            or value.dtype.kind != "f"
        ):
            actual = (
                f"{value.dtype} of shape {value.shape}"
                if isinstance(value, xp.ndarray)
                else type(value).__name__
            )
            raise UsageError(
                f"--optimizer {name} keeps {key} as {actual} for {PROBE_SIZE} parameters; "
                "expected an array of floats as long as the parameters, since ranks divide both"
            )


def data(
    own: OwnObject, validation: Validation | None = None, options: DataOptions | None = None
) -> Dataset:
    """Return the user's data set, with samples held out if `validation` asks for it.

    options: for a DataFrame.

    Raises: UsageError, DataError.
    """
    name = own.name
    built = built_data(own)
    options = (options or DataOptions())._replace(validation=validation)
    if is_table(built, options):
        from hpcai.data.table.reader import read_frames  # here, since it imports Arrow

        return read_frames(
            short_name(name), built if isinstance(built, (tuple, list)) else (built,), options
        )
    if isinstance(built, Dataset):
        allows_task = options.task == ("classification" if built.classes else "regression")
    else:
        allows_task = isinstance(built, (tuple, list, dict)) and not _are_samples(built)
    if options.task and not allows_task:
        raise UsageError(
            f"--task is for tables and arrays, but --data {name} has a fixed task; leave it out"
        )
    if isinstance(built, Dataset):
        _require_single_validation(name, built.validates, validation)
        return split(built, validation)
    held_out: Any = validation
    if isinstance(built, dict) and {"x_validation", "y_validation"} <= set(built):
        _require_single_validation(name, True, validation)
        held_out = built["x_validation"], built["y_validation"]
        built = {key: value for key, value in built.items() if not key.endswith("_validation")}
    if isinstance(built, dict) and set(built) <= {
        "x",
        "y",
        "x_test",
        "y_test",
        "x_train",
        "y_train",
    }:
        built = tuple(built.get(key, built.get(f"{key}_train")) for key in ("x", "y")) + tuple(
            built[key] for key in ("x_test", "y_test") if key in built
        )
    if isinstance(built, (tuple, list)) and len(built) in (2, 4):
        if _are_samples(built):
            dataset = from_samples(
                *built, classes=getattr(built[0], "classes", 0), name=short_name(name)
            )
            return split(dataset, validation)
        return from_arrays(*built, task=options.task, name=short_name(name), validation=held_out)
    raise UsageError(
        f"--data {name} gave {type(built).__name__}; expected (x, y), (x, y, x_test, y_test), "
        "(DataFrame, LABEL), a pair of objects with __len__ and take(index) for training and "
        "testing, or the result of hpcai.data.from_arrays or from_samples"
    )


def built_data(own: OwnObject) -> Any:
    """Return the user's data as they are. Raises: UsageError."""
    return _build(f"--data {own.name}", own, None)


def built_codec(name: str) -> Any:
    """Return the user's codec of that name as it is. Raises: UsageError."""
    return _build(f"--compress {name}", OwnObject(name), None)


def _are_samples(parts: Any) -> bool:
    return all(
        hasattr(part, "take") and hasattr(part, "__len__") and not hasattr(part, "__array__")
        for part in parts
    )


def _require_single_validation(
    name: str, has_validation: bool, validation: Validation | None
) -> None:
    """Raise UsageError if --validation is given for data that have their own samples for
    validation.
    """
    if has_validation and validation is not None:
        raise UsageError(
            f"--validation {validation.fraction:g} would hold samples out, but --data {name} "
            "already has samples for validation; leave --validation out"
        )


def _build(flag: str, own: OwnObject, argument: Any) -> Any:
    """Return the user's object; if it is a function, call it, with `argument` if it takes one.

    Raises: UsageError.
    """
    value = _import_object(flag, own.name) if own.value is None else own.value
    return called_with(
        flag, value, argument, "data set" if isinstance(argument, Dataset) else "model"
    )


@functools.cache
def _import_object(flag: str, name: str) -> Any:
    """Import and return the object that `name` names. Raises: UsageError."""
    match = NAME.fullmatch(name)
    if match is None:
        raise UsageError(
            f"{flag} is an object of another process, and has no name by which this process could "
            "build it"
        )
    module = (
        _import_file(flag, Path(os.path.expanduser(match["module"])))
        if match["module"].endswith(".py")
        else _import_module(flag, match["module"])
    )
    if not hasattr(module, match["function"]):
        near = did_you_mean(
            match["function"],
            [attribute for attribute in vars(module) if not attribute.startswith("_")],
        )
        raise UsageError(f"{flag}: {match['module']} has no {match['function']}{near}")
    return getattr(module, match["function"])


def _import_module(flag: str, name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{name}.".startswith(f"{error.name}."):
            raise  # another module is missing, which this module imports
        raise UsageError(
            f"{flag}: there is no module {error.name} here; its folder must be in $PYTHONPATH or "
            "be the current folder"
        ) from None


def _import_file(flag: str, path: Path) -> ModuleType:
    if not path.is_file():
        raise UsageError(f"{flag}: there is no file {path}")
    alias = f"{_ALIAS}{re.sub(r'[^0-9A-Za-z]', '_', str(path.absolute()))}"
    if alias in sys.modules:
        return sys.modules[alias]
    spec = importlib.util.spec_from_file_location(alias, path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[alias] = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[alias]
        raise
    return module
