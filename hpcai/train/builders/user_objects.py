"""A user's own models, data, optimizers and codecs.

They are given by name (package.module:function or file.py:function), or as Python objects. Ranks
that are started later receive names only. So they can build a Python object only if it is a
function that can be found by its name.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import importlib.util
import math
import os
import re
import sys
from collections.abc import Callable, Sequence
from itertools import zip_longest
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from hpcai.comm import Communicator, votes
from hpcai.common.text import counted, did_you_mean
from hpcai.common.xp import Array, namespace, to_host, to_library
from hpcai.data.dataset import Dataset
from hpcai.data.in_memory.arrays import from_samples, is_table, user_dataset
from hpcai.data.options import DataOptions
from hpcai.data.validation import Validation, split
from hpcai.errors import UsageError
from hpcai.nn.external_model import (
    TOLERANCE,
    called_with,
    difference,
    is_external,
    is_module,
    of_object,
)
from hpcai.nn.layers import Params
from hpcai.nn.models import Model, caches, forward
from hpcai.nn.own_layers import with_fresh_gradients
from hpcai.ops.signature import is_array
from hpcai.optim.optimizers import Optimizer
from hpcai.train.options.own_name import NAME, short_name, value_of

_ALIAS = "hpcai_own_"
"""The prefix of the names of modules that are read from a file."""


def require_main_guard() -> None:
    """Raise UsageError if a script calls `fit` while it is only imported for its objects."""
    frame: Any = sys._getframe(2)  # the caller of `fit`, which calls this function
    if frame.f_globals.get("__name__", "").startswith(_ALIAS):
        script = frame.f_globals["__file__"]
        raise UsageError(
            f"{script} trains when it is imported, but ranks that are started later import it; "
            'put the call of fit below if __name__ == "__main__":'
        )


PROBE_SIZE = 3
"""The number of parameters for which an optimizer's state is built once, to check it."""

STATE_NAME = re.compile("[a-z][a-z0-9_]{0,99}")
"""Valid names of optimizer state in checkpoints (see manifest.schema.json)."""


def model(name: str, data: Dataset) -> Model:
    """Return the user's model, for this data. Raises: UsageError."""
    flag = f"--model {name}"
    built = _build(flag, name, data)
    if is_module(built):
        from hpcai.torch.fit import modules  # needs PyTorch, which the user's module has imported

        return modules.model(built)(data)
    return with_fresh_gradients(of_object(flag, built))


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

    Runs before any file is written. All parameters are zeros, and only one layer's parameters are
    in memory at a time. A model that computes its own gradients is not called.

    Args:
        divided: whether ranks or micro-batches divide a batch; then the loss must be a sum over
            samples.
        xp: the library of the run's arrays.
    """
    if is_external(model):
        return
    samples = np.arange(min(2, dataset.train_samples))
    x, target = dataset.source().gather(samples, np.float32)
    x = to_library(x, xp)
    target = to_library(target, xp)
    where = "" if xp is np else " on a GPU"
    for layer, cache in zip(model.layers, caches(model), strict=True):
        if layer.parameters and layer.gradients is None:
            raise UsageError(
                f"--model {name}: expected a `gradients` function for the parameters of layer "
                f"{layer.name!r}, got none; pass gradients= to nn.Layer, or for gradients of 0 "
                "gradients=lambda *_: None"
            )
        cache["moment"] = None  # no position in a training batch: the layer runs as in evaluation
        zeros = {
            key: xp.zeros(parameter.shape, np.float32)
            for key, parameter in layer.parameters.items()
        }
        inputs = f"{x.dtype} of shape {x.shape[1:]} a sample{where}"
        x = call_or_refuse(
            f"--model {name}: layer {layer.name!r} does not take {inputs}",
            layer.forward,
            zeros,
            cache,
            x,
        )
        if namespace(x) is not xp:
            raise UsageError(
                f"--model {name}: expected an array of {xp.__name__} from layer {layer.name!r}, "
                f"got {_type_name(x)}"
            )
    problem = (
        f"--model {name}: its loss does not take outputs of shape {x.shape[1:]} and targets of "
        f"{target.dtype} a sample"
    )
    call_or_refuse(problem + where, model.loss.evaluate, xp.empty_like(x), x, target, 1.0)
    if divided:
        _require_additive_loss(name, model, x, target, len(samples))


def _require_additive_loss(
    name: str, model: Model, outputs: Array, target: Array, samples: int
) -> None:
    """Raise UsageError unless the loss of these samples is the sum of their separate losses."""
    xp = namespace(outputs)
    rows = len(outputs) // samples  # text has a row for each token

    def loss_and_gradient(part: slice) -> list[Array]:
        y = outputs[part.start * rows : part.stop * rows]
        dy = xp.empty_like(y)
        loss, *_ = model.loss.evaluate(dy, y, target[part], 1.0)
        return [np.asarray(float(loss)), to_host(dy).sum(0)]

    mismatch = difference(loss_and_gradient, samples)
    if mismatch is not None:
        batch_loss, summed_losses = mismatch
        raise UsageError(
            f"--model {name}: expected a loss that returns the sum over samples, got "
            f"{batch_loss:.6g} for {counted(samples, 'sample')} and {summed_losses:.6g} as the sum "
            "of theirs; return the sum, which hpcai divides by the number of samples in the batch"
        )


def _type_name(value: Any) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"


def call_or_refuse(problem: str, call: Callable[..., Any], *arguments: Any) -> Any:
    """Return the call's result; turn errors about its arguments into UsageError(problem)."""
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


def require_same_layout(model: Model, comm: Communicator) -> None:
    """Raise UsageError, on all ranks, if names or shapes of parameters differ. Collective."""
    slots = [(slot.name, slot.shape) for slot in model.layout.slots]
    local_mismatch = None
    for expected, actual in zip_longest(comm.broadcast_object(slots), slots):
        if expected != actual:
            local_mismatch = (comm.rank, expected, actual)
            break
    mismatch = votes.first(comm, local_mismatch)
    if mismatch:
        rank, expected, actual = mismatch
        raise UsageError(
            f"the model is not the same on all ranks: rank 0 has {_describe_slot(expected)} "
            f"where rank {rank} has {_describe_slot(actual)}"
        )


LOSS_CHECK_SAMPLES = 32
"""The number of samples on which a model's loss is checked."""


def require_sum(
    model: Model, weights: Sequence[Params], dataset: Dataset, dtype: np.dtype, comm: Communicator
) -> None:
    """Raise UsageError, on all ranks, if an external model's loss is not a sum over samples.

    All ranks try the same samples, since the model may call collectives. Collective.
    """
    trial = model.loss.trial
    if trial is None or dataset.train_samples < 2:
        return
    index = _spread_over_targets(dataset)
    params = weights[0]
    comm.on_all(lambda: trial(params, *dataset.source().gather(index, dtype)))


COMPARED_SAMPLES = 8
"""The number of samples on which ranks compare their models."""

REPETITIONS = 16
"""A model whose loss is the same in this many further calls counts as deterministic."""


def require_same_function(
    model: Model,
    weights: Sequence[Params],
    dataset: Dataset,
    dtype: np.dtype,
    comm: Communicator,
    tolerant: bool,
) -> None:
    """Raise UsageError if ranks get different losses from the same inputs. Collective.

    That finds state which hpcai cannot reach, such as a random matrix in a closure.

    tolerant: whether a minority of ranks may differ.
    """
    if is_external(model) and model.loss.trial is None:
        # the loss of a batch may depend on the rank
        return
    index = _evenly_spaced(dataset.train_samples, COMPARED_SAMPLES)
    samples = comm.on_all(lambda: dataset.source().gather(index, dtype))
    x, target = comm.on_root(lambda: samples)  # a user's samples may be random

    def losses() -> Array:
        """Return this rank's losses of pairs of samples; a single number could agree by chance."""
        pairs = [(x[i : i + 2], target[i : i + 2]) for i in range(0, len(x), 2)]
        return np.array(_losses_of(model, weights, pairs))

    local_losses = losses()
    if votes.all_true(
        comm, np.array_equal(local_losses, comm.broadcast(local_losses.copy()), equal_nan=True)
    ):
        return
    by_rank = np.zeros((comm.size, local_losses.size))
    by_rank[comm.rank] = local_losses
    comm.allgather(by_rank)
    medians = np.sort(by_rank, axis=0)[comm.size // 2]
    with np.errstate(all="ignore"):
        differs = np.abs(by_rank - medians) > TOLERANCE * np.abs(medians).mean()
    differing_ranks = differs.any(axis=1).sum()
    if not differing_ranks or (tolerant and 2 * differing_ranks < comm.size):
        return
    is_deterministic = all(
        votes.all_true(comm, np.array_equal(losses(), local_losses)) for _ in range(REPETITIONS)
    )
    if is_deterministic:
        rank, pair = np.argwhere(differs)[0]
        raise UsageError(
            f"expected the same model on all ranks, got the loss {by_rank[rank, pair]:.6g} on rank "
            f"{rank} and {medians[pair]:.6g} on another rank for the same parameters and samples; "
            "it uses values besides its parameters that differ between ranks. Make them from the "
            "same seed, or register them as buffers of a PyTorch module; if they are meant to "
            "differ, give reduction='batch'"
        )


def _losses_of(
    model: Model, weights: Sequence[Params], batches: Sequence[tuple[Array, Array]]
) -> list[float]:
    """Return the loss of each batch in evaluation; NaN if the model does not take them.

    Collective with ZeRO, which gathers each layer once, whatever fails.
    """
    outputs: list[Any] = [x.copy() for x, _ in batches]
    all_caches = [caches(model) for _ in batches]
    rng = np.random.default_rng(0)
    losses = [math.nan] * len(batches)
    for i, layer_params in enumerate(weights):
        params = {key: array.copy() for key, array in layer_params.items()}
        for array in params.values():
            zeros = array == 0  # they would hide the values that they multiply
            array[zeros] = rng.random(np.count_nonzero(zeros), np.float32)
        for b, (_, target) in enumerate(batches):
            x, outputs[b] = outputs[b], None
            # The model may reject a batch of this size; training will report any other error.
            with contextlib.suppress(Exception), np.errstate(all="ignore"):
                if x is not None:
                    alone = [params] * len(weights)
                    y = forward(model, alone, all_caches[b], x, slice(i, i + 1), target=target)
                    if i == len(weights) - 1:
                        dy = np.empty(y.shape, y.dtype)
                        losses[b] = float(model.loss.evaluate(dy, y, target, 1.0)[0])
                    outputs[b] = y
    return losses


def _spread_over_targets(dataset: Dataset) -> Array:
    """Return up to LOSS_CHECK_SAMPLES indices of training samples that span the range of targets.

    They are sorted by target. If a loss gives some targets less weight, these targets are probably
    neighbors in this order.
    """
    if dataset.context or not dataset.source().in_memory:
        return _evenly_spaced(dataset.train_samples, LOSS_CHECK_SAMPLES)
    labels = dataset.y_train.reshape(dataset.train_samples, -1)[:, 0]
    order = np.argsort(labels, kind="stable")
    # Half are spread over the distinct targets, so that rare ones occur, and half over all samples.
    first_of_label = np.flatnonzero(np.r_[True, np.diff(labels[order]) != 0])
    by_label = first_of_label[_evenly_spaced(len(first_of_label), LOSS_CHECK_SAMPLES // 2)]
    by_sample = _evenly_spaced(len(order), LOSS_CHECK_SAMPLES // 2)
    return order[np.unique(np.concatenate([by_label, by_sample]))]


def _evenly_spaced(length: int, max_count: int) -> Array:
    """Return up to `max_count` evenly spaced i64 indices into a sequence of this length."""
    return np.linspace(0, length - 1, min(max_count, length)).astype(np.int64)


def _describe_slot(slot: tuple[str, tuple[int, ...]] | None) -> str:
    if slot is None:
        return "nothing"
    name, shape = slot
    return f"{name} of shape {shape}"


def optimizer(name: str, model: Model, xp: Any = np) -> Optimizer:
    """Return the user's optimizer, for arrays of the library `xp`. Raises: UsageError."""
    built = _build(f"--optimizer {name}", name, model)
    if not isinstance(built, Optimizer):
        raise UsageError(
            f"--optimizer {name} gave {type(built).__name__}; expected an hpcai.optim.Optimizer"
        )
    problem = f"--optimizer {name} does not take parameters of {xp.__name__}"
    state = call_or_refuse(problem, built.init, xp.zeros(PROBE_SIZE, np.float32))
    _require_state(name, state, xp)
    return built


def _require_state(name: str, state: Any, xp: Any) -> None:
    """Raise UsageError if checkpoints could not hold this state of PROBE_SIZE parameters."""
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
                f"{_type_name(value)}"
            )
        if not isinstance(value, xp.ndarray):
            actual = type(value).__name__
        elif value.shape != (PROBE_SIZE,) or value.dtype.kind != "f":
            actual = f"{value.dtype} of shape {value.shape}"
        else:
            continue
        raise UsageError(
            f"--optimizer {name} keeps {key} as {actual} for {PROBE_SIZE} parameters; "
            "expected an array of floats as long as the parameters, since ranks divide both"
        )


def data(
    name: str, validation: Validation | None = None, options: DataOptions | None = None
) -> Dataset:
    """Return the user's data set, with samples held out if `validation` asks for it.

    Args:
        options: how to read a DataFrame.
    Raises: UsageError, DataError.
    """
    built = build_data(name)
    options = (options or DataOptions())._replace(validation=validation)
    if is_table(built, options):
        from hpcai.data.table.reader import read_frames  # here, since it imports Arrow

        frames = built if isinstance(built, (tuple, list)) else (built,)
        return read_frames(short_name(name), frames, options)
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
    array_names = {"x", "y", "x_test", "y_test", "x_train", "y_train"}
    if isinstance(built, dict) and set(built) <= array_names:
        x = built.get("x", built.get("x_train"))
        y = built.get("y", built.get("y_train"))
        test = [built[key] for key in ("x_test", "y_test") if key in built]
        built = (x, y, *test)
    if isinstance(built, (tuple, list)) and len(built) in (2, 4):
        if _are_samples(built):
            classes = getattr(built[0], "classes", 0)
            dataset = from_samples(*built, classes=classes, name=short_name(name))
            return split(dataset, validation)
        return user_dataset(short_name(name), options, held_out, *built)
    raise UsageError(
        f"--data {name} gave {type(built).__name__}; expected (x, y), (x, y, x_test, y_test), "
        "(DataFrame, LABEL), a pair of objects with __len__ and take(index) for training and "
        "testing, or the result of hpcai.data.from_arrays or from_samples"
    )


def build_data(name: str) -> Any:
    """Return the user's data as they are. Raises: UsageError."""
    return _build(f"--data {name}", name, None)


def build_codec(name: str) -> Any:
    """Return the user's codec of that name as it is. Raises: UsageError."""
    return _build(f"--compress {name}", name, None)


def _are_samples(parts: Any) -> bool:
    return all(
        hasattr(part, "take") and hasattr(part, "__len__") and not hasattr(part, "__array__")
        for part in parts
    )


def _require_single_validation(
    name: str, has_validation: bool, validation: Validation | None
) -> None:
    """Raise UsageError if --validation is given for data that have a validation split already."""
    if has_validation and validation is not None:
        raise UsageError(
            f"--validation {validation.fraction:g} would hold samples out, but --data {name} "
            "already has samples for validation; leave --validation out"
        )


def _build(flag: str, name: str, argument: Any) -> Any:
    """Return the user's object; if it is a function, call it, with `argument` if it takes one.

    Raises: UsageError.
    """
    value = value_of(name)
    if value is None:
        value = _import_object(flag, name)
    argument_name = "data set" if isinstance(argument, Dataset) else "model"
    return called_with(flag, value, argument, argument_name)


@functools.cache
def _import_object(flag: str, name: str) -> Any:
    """Import and return the object that `name` names. Raises: UsageError."""
    match = NAME.fullmatch(name)
    if match is None:
        raise UsageError(
            f"{flag} is an object of another process, and has no name by which this process could "
            "build it"
        )
    module_name = match["module"]
    function = match["function"]
    if module_name.endswith(".py"):
        module = _import_file(flag, Path(os.path.expanduser(module_name)))
    else:
        module = _import_module(flag, module_name)
    if not hasattr(module, function):
        public = [attribute for attribute in vars(module) if not attribute.startswith("_")]
        raise UsageError(f"{flag}: {module_name} has no {function}{did_you_mean(function, public)}")
    return getattr(module, function)


def _import_module(flag: str, name: str) -> ModuleType:
    """Import and return a user's module by its dotted name.

    Raises: UsageError, which begins with `flag`, if the module does not exist.
    """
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
    """Import and return a user's Python file, once, under a module name made from its path.

    Raises: UsageError, which begins with `flag`, if the file does not exist.
    """
    if not path.is_file():
        raise UsageError(f"{flag}: there is no file {path}")
    alias = f"{_ALIAS}{re.sub(r'[^0-9A-Za-z]', '_', str(path.absolute()))}"
    if alias in sys.modules:
        return sys.modules[alias]
    spec = importlib.util.spec_from_file_location(alias, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[alias] = module
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[alias]
        raise
    return module
