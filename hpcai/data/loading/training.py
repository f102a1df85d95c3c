"""Loaders as the data set of a training run: which columns are inputs and labels, and which samples each step gets."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpcai.core.text import counted, name_list, short_repr
from hpcai.core.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.data.loading import columns as forms
from hpcai.data.loading.batches import SAMPLE_RATE
from hpcai.data.loading.columns import FileColumn
from hpcai.data.loading.feed import Feed
from hpcai.data.loading.file_source import FileSource
from hpcai.data.loading.formats.npy import TOKENS
from hpcai.data.loading.loader import Loader
from hpcai.data.loading.survey import intact, survey
from hpcai.data.text import Tokens
from hpcai.errors import DataError, UsageError

LABELS = ("label", "y", "target", "cls", "labels")
"""The columns that are the label unless the user names one, in this order."""

WINDOW = "samples shuffled together"
"""The entry of a checkpoint's fingerprint from which a resumed run takes its order."""

INPUTS = "input_columns"
"""The entry of a checkpoint's encoding with the columns of numbers that the model takes."""

_NO_INPUTS = (SAMPLE_RATE, "file", "__key__", *(f"__index_level_{level}__" for level in range(8)))
"""The columns that formats and pandas add."""

MAX_CLASSES = 100_000

_TOO_MANY = Ellipsis
"""Stands for more than MAX_CLASSES values in a set. No column has it, and it keeps its identity in a pickle."""

PROBED = 64
"""The number of samples from which the columns' shapes and sizes are judged."""

LARGE = 100.0
"""Inputs beyond this get a warning, since nothing standardises them."""

SIDES = ("training", "test", "validation")

Convert = Callable[[dict[str, Array]], tuple[Array, Array]]


class TrainingWishes(NamedTuple):
    """The options of a run that decide how columns become samples.

    keeps_integers: whether whole numbers other than bytes reach the model as they are. tokens: for token files, returns the
    tokenizer; only rank 0 calls it. window: that of the resumed run. inputs: the columns of numbers that an earlier model takes,
    in its order.
    """

    name: str
    dtype: Any
    label: str | None = None
    task: str | None = None
    keeps_integers: bool = False
    tokens: Callable[[], Tokens] | None = None
    window: int | None = None
    inputs: Sequence[str] = ()


def dataset_of(loaders: Sequence[Loader], wishes: TrainingWishes) -> Dataset:
    """Return the data set of loaders for training, testing and maybe validation. Collective.

    Classes without stated names cost a pass over the label's column. Skipping broken samples costs a pass over all samples, since
    a run must know its length.
    Raises: UsageError, DataError, on all ranks.
    """
    warnings: list[str] = []
    parts = [FileSource(intact(loader.feed, warnings), loader.decoder.steps, loader.workers, loader.window) for loader in loaders]
    train, ranks = parts[0], parts[0].feed.ranks
    if wishes.window is not None and bool(wishes.window) == bool(train.window):
        train.window = wishes.window
    if len(ranks.layout.nodes) == 1:
        for part in parts[1:]:
            part.feed.cache()

    def described(first: dict[str, Array]) -> tuple[str, list[str], list[str], Array, Array]:
        label = _label(first, wishes)
        inputs = _inputs(first, label, wishes)
        unused = [name for name in first if name not in (label, *inputs, *_NO_INPUTS)]
        return label, inputs, unused, _features(first, inputs), first[label]

    probe = np.arange(min(PROBED, len(train)))
    if (tokens := wishes.tokens) is not None:
        dataset = ranks.on_root(lambda: _of_tokens(tokens(), wishes.name, train.values(probe)[TOKENS]))
        for part in parts:
            part.convert = functools.partial(_token_windows, wishes.name, dataset.classes)
    else:
        dataset = _of_columns(parts, wishes, *ranks.on_root(lambda: described(train.values(probe))))
    ranks.on_root(lambda: [len(part.take(np.zeros(1, np.int64))) for part in parts])
    index = train.feed.index
    steps = "\0".join(step.name for step in loaders[0].decoder.steps)
    contents = {f"{side} samples": len(part) for side, part in zip(SIDES, parts, strict=False)}
    contents |= {f"{side} files": part.feed.index.fingerprint for side, part in zip(SIDES, parts, strict=False)}  # type: ignore[misc]
    held = (
        "cached in the ranks' memory" if train.feed.caches else f"streamed, {counted(train.window, 'sample')} shuffled together"
    )
    return dataset._replace(
        samples=tuple(parts),
        warnings=(*warnings, *dataset.warnings),
        notes=(f"{index.name}: {counted(len(train), 'training sample')}, {held}", *dataset.notes),
        contents=contents | {WINDOW: train.window, "transforms": _digest(steps)} | (dataset.contents or {}),
    )


def _digest(value: Any) -> str:
    return str(xxhash.xxh3_64(ascii(value).encode()).hexdigest())


def _empty(name: str, shape: tuple[int, ...], classes: int) -> Dataset:
    rows, labels = np.zeros((0, int(np.prod(shape)))), np.zeros(0, np.int64)
    return Dataset(name, rows, labels, rows, labels, shape, classes)


def _token_windows(name: str, vocabulary: int, values: dict[str, Array]) -> tuple[Array, Array]:
    """Return the tokens that a model sees, and those that follow them."""
    windows = values[TOKENS].astype(np.int64)
    if windows.size and not 0 <= windows.min() <= windows.max() < vocabulary:
        wrong = windows.min() if windows.min() < 0 else windows.max()
        raise DataError(f"{name}: expected tokens from 0 to below the tokenizer's {vocabulary:,}, got {wrong:,}")
    return np.ascontiguousarray(windows[:, :-1]), np.ascontiguousarray(windows[:, 1:])


def _of_tokens(tokens: Tokens, name: str, first: Array) -> Dataset:
    """Return the data set of token files, without samples. first: the first training samples."""
    x = _token_windows(name, tokens.size, {TOKENS: first})[0].reshape(-1)
    context = first.shape[1] - 1
    return _empty(name, (context,), tokens.size)._replace(
        context=context,
        bytes_a_token=max(1, len(tokens.decode(x.tolist()).encode())) / len(x),
        contents={"classes": tokens.size, "values a sample": [context]},
    )


def _label(first: dict[str, Array], wishes: TrainingWishes) -> str:
    label = wishes.label or next((name for name in LABELS if name in first), None)
    if label not in first:
        expected = f"a column {label!r}" if label else f"a column named {' or '.join(LABELS)}"
        raise UsageError(f"{wishes.name}: expected {expected}, got {name_list([*first])}; name the label with --label-column")
    return str(label)


def _inputs(first: dict[str, Array], label: str, wishes: TrainingWishes) -> list[str]:
    """Return the columns that the model sees: the only one of arrays, or else all of single numbers."""
    others = {name: values for name, values in first.items() if name not in (label, *_NO_INPUTS)}
    arrays = [name for name, values in others.items() if isinstance(values[0], np.ndarray)]
    inputs = arrays or [name for name, values in others.items() if values.dtype.kind in "buif"]
    if len(arrays) > 1 or not inputs:
        actual = f"arrays in {name_list(arrays)}; leave the others out with --ignore-columns" if arrays else "no numbers"
        raise UsageError(f"{wishes.name}: expected one column of arrays or columns of numbers beside the label, got {actual}")
    if wishes.inputs and {*inputs} != {*wishes.inputs}:
        raise DataError(f"{wishes.name}: expected the earlier model's inputs {name_list(wishes.inputs)}, got {name_list(inputs)}")
    return [*wishes.inputs] or inputs


def _features(values: dict[str, Array], inputs: Sequence[str]) -> Array:
    """Return the input columns as one array. Raises: DataError for samples of different shapes."""
    if missing := next((name for name in inputs if name not in values), None):
        raise DataError(f"expected a column {missing!r}, as the training data have, got {name_list([*values])}")
    first = values[inputs[0]]
    if wrong := next((name for name in inputs if not isinstance(values[name][0], (np.ndarray, np.number, np.bool_))), None):
        raise DataError(f"column {wrong!r}: expected numbers, got {short_repr(values[wrong][0])}")
    if first.dtype == object:
        shapes = dict.fromkeys(str(getattr(cell, "shape", "no array")) for cell in first)
        raise DataError(
            f"column {inputs[0]!r}: expected samples of one shape, got {name_list([*shapes])}; give hpcai.fit loaders with a "
            "transform such as resize or fixed_length"
        )
    return first if first.ndim > 1 else np.stack([values[name] for name in inputs], 1, dtype=np.float64)


def _of_columns(
    parts: Sequence[FileSource], wishes: TrainingWishes, label: str, inputs: list[str], unused: list[str], x: Array, y: Array
) -> Dataset:
    """Return the data set of these columns. unused: the other columns; x, y: the first training samples."""
    if x.dtype.kind not in "buif":
        raise DataError(f"column {inputs[0]!r}: expected real numbers, got {x.dtype}")
    is_regression = wishes.task == "regression" or (wishes.task is None and y.dtype.kind == "f")
    if y.ndim > 1 + is_regression or y.dtype.kind not in ("buif" if is_regression else "buifO"):
        expected = "numbers to predict" if is_regression else "one class for each sample"
        raise DataError(f"column {label!r}: expected {expected}, got {y.dtype} of shape {y.shape[1:]}")
    scale, shift = (2 / 255, -1.0) if x.dtype == np.uint8 else (1.0, 0.0)
    dtype = np.int64 if wishes.keeps_integers and x.dtype.kind in "iu" and scale == 1 else wishes.dtype
    found = [] if is_regression else [_classes(part.feed, label) for part in parts]
    classes = _merged(found, label)
    if found and not all({*found[0].values()} & {*part.values()} for part in found):
        raise DataError(f"column {label!r}: expected the training data's classes in all splits, got a split with none of them")
    numbers = {name: number for number, name in enumerate(classes)}
    outputs = y[0].size if is_regression else 0

    def converter(labels: dict[Any, int]) -> Convert:
        def convert(values: dict[str, Array]) -> tuple[Array, Array]:
            if label not in values:
                raise DataError(f"expected a column {label!r}, as the training data have, got {name_list([*values])}")
            targets = values[label]
            features = _features(values, inputs) if len(targets) else x[:0]
            if features.shape[1:] != x.shape[1:] or (features.dtype == np.uint8) != (x.dtype == np.uint8):
                raise DataError(
                    f"column {inputs[0]!r}: expected samples like the first, {x.dtype} of shape {x.shape[1:]}, got "
                    f"{features.dtype} of shape {features.shape[1:]}"
                )
            if not np.isfinite(features).all() or (is_regression and (targets.dtype == object or not np.isfinite(targets).all())):
                raise DataError(f"expected finite numbers in {name_list([*inputs, *[label] * is_regression])}, got NaN or others")
            features = features.astype(dtype, order="C", copy=False)
            if scale != 1:
                features *= scale
                features += shift
            if is_regression:
                return features, targets.astype(np.float64).reshape(len(targets), outputs)
            try:
                return features, np.array([labels[target] for target in targets.tolist()], np.int64)
            except KeyError as error:
                raise DataError(f"column {label!r}: expected a class of the files, got {short_repr(error.args[0])}") from None

        return convert

    for i, part in enumerate(parts):
        part.gives_integers = dtype == np.int64
        part.convert = converter({value: numbers[name] for value, name in found[i].items()} if found else {})
    largest = float(np.abs(x, dtype=np.float64).max(initial=0)) if scale == 1 and dtype != np.int64 else 0.0
    target = f"{counted(len(classes), 'class', 'classes')}" if classes else "regression"
    encoding: dict[str, Any] = {"label": {"name": label, "kind": "classes", "values": classes}} if classes else {}
    if outputs == 1:
        encoding = {"label": {"name": label, "kind": "number", "mean": 0.0, "deviation": 1.0}}
    if x.shape[1:] == (len(inputs),) and len(inputs) > 1:
        encoding[INPUTS] = inputs
    if x.dtype.kind == "f" and (x % 1).any():  # predictions then refuse bytes that have missed the transforms
        encoding["whole"] = False
    return _empty(wishes.name, x.shape[1:], len(classes) and max(2, len(classes)))._replace(
        scale=scale,
        shift=shift,
        target_unit=(1.0,) * outputs if outputs > 1 else 1.0,
        encoding=encoding if "label" in encoding else None,
        notes=(
            f"x: {name_list(inputs)}{', bytes scaled to [-1, 1]' * (scale != 1)}; y: {label}, {target}"
            + f"; not used: {name_list(unused)}" * bool(unused),
        ),
        warnings=(
            f"inputs reach {largest:.3g}, and samples from files are not standardised; models learn best from values near 1",
        )
        * (largest > LARGE),
        contents={
            "classes": len(classes),
            "values a sample": [*x.shape[1:]],
            "columns or classes": _digest((inputs, label, classes)),
        },
    )


def _classes(feed: Feed, label: str) -> dict[Any, Any]:
    """Return the class for each value of the label's column. Collective."""
    column = next((column for column in feed.index.columns if column.name == label), None)
    if column is None or column.kind not in ("numbers", "text"):
        raise UsageError(f"{feed.index.name}: expected classes as numbers or texts in a column {label!r} of the files")
    if column.classes:
        return dict(enumerate(column.classes))
    values: set[Any] = set()
    only_label = copy.copy(feed.index)
    only_label.columns = (column,)
    for part in survey(only_label, feed.ranks, lambda rows, ids, broken: _distinct(column, rows[label]), _union, values):
        values = _union(values, part)
        if None in values or _TOO_MANY in values:
            actual = (
                "a missing one" if None in values else f"more than {MAX_CLASSES:,} classes; for numbers give --task regression"
            )
            raise DataError(f"{feed.index.name}: expected a class for each sample in column {label!r}, got {actual}")
    return {value: int(value) if isinstance(value, bool) else value for value in sorted(values)}


def _distinct(column: FileColumn, values: Any) -> set[Any]:
    cells = forms.cells_of(column, values)
    return {cell if cell == cell else None for cell in (cells if cells.dtype == object else np.unique(cells)).tolist()}


def _union(first: set[Any], second: set[Any]) -> set[Any]:
    """Return the values of both. Too many become _TOO_MANY, so that no rank collects all ranks' numbers; None stays."""
    values = first | second
    if _TOO_MANY in values or len(values) > MAX_CLASSES:
        return {_TOO_MANY} | (values & {None})
    return values


def _merged(found: Sequence[dict[Any, Any]], label: str) -> list[Any]:
    """Return the classes of all parts, those of the training data first."""
    classes = list(dict.fromkeys(name for part in found for name in part.values()))
    if len({isinstance(name, str) for name in classes}) > 1:
        raise DataError(f"column {label!r}: expected classes of one kind for training and testing, got names and numbers")
    return classes
