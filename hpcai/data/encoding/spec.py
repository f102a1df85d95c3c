"""Describes a model's samples, and matches columns and classes by name.

A source reads its data like the checkpoint's model (DataOptions.like). `require_match` then rejects
what still differs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import did_you_mean, name_list, printable
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.array_scales import unscaled_label
from hpcai.data.encoding.preprocessing import (
    MAX_ENCODED_COLUMNS,
    UNSCALED,
    is_number,
    joined_label,
    label_columns,
    label_scale,
    label_shape,
    parse_integer,
)
from hpcai.errors import DataError, UsageError

LABELS = ("label", "y", "target", "cls", "labels")
"""The names of a column that is the label unless the user names another."""

NEXT = "_next"
"""Ends the name of a column that --lead takes from a later sample."""

FORM_KEYS = ("shape", "classes", "context", "features")
"""The fields of Dataset.inputs that decide a model's sizes."""


class DataSpec(NamedTuple):
    """The samples of a data set, or those that a trained model takes.

    Attributes:
        shape, classes, scale, shift, context, features: see Dataset. The shape is empty if a
            checkpoint does not state it.
        encoding: as checkpoints store it. It names inputs by "columns" (tables), "names" (columns
            of numbers, with "scales" if these are standardized) or "input_columns" (files).
    """

    shape: tuple[int, ...] = ()
    classes: int = 0
    scale: float = 1.0
    shift: float = 0.0
    context: int = 0
    features: int = 0
    encoding: Mapping[str, Any] = {}

    @classmethod
    def parse(cls, stored: Mapping[str, Any], impute: str | None = None) -> DataSpec:
        """Return the spec of a checkpoint's inputs and encoding, merged as in DataOptions.like.

        impute: that of a run which starts from the checkpoint.
        """
        if impute:
            stored = {**stored, "impute": impute}
        fields = {
            name: stored[name]
            for name in ("classes", "scale", "shift", "context", "features")
            if name in stored
        }
        return cls(shape=tuple(stored.get("shape", ())), encoding=stored, **fields)

    @classmethod
    def of_checkpoint(cls, meta: Mapping[str, Any]) -> DataSpec:
        """Return the spec in a manifest's `meta`."""
        return cls.parse(meta.get("inputs", {}) | (meta.get("encoding") or {}))

    @classmethod
    def of(cls, dataset: Dataset) -> DataSpec:
        """Return the spec of a data set."""
        return cls.parse(dataset.inputs | (dataset.encoding or {}))

    @property
    def inputs(self) -> list[str]:
        """The names of the columns that the model reads, in its order; empty if they have none."""
        from hpcai.data.table.names import source_name

        if columns := self.encoding.get("columns"):
            return [*dict.fromkeys(map(source_name, columns))]
        return list(self.encoding.get("names") or self.encoding.get("input_columns") or ())

    @property
    def columns(self) -> list[dict[str, Any]]:
        """The named inputs with their scales, as a table's encoding has them; empty if unnamed."""
        if "columns" in self.encoding or not self.inputs:
            return list(self.encoding.get("columns") or ())
        scales = self.scales or [self.common_scale] * len(self.inputs)
        return [
            {"name": name, "kind": "number", **scale}
            for name, scale in zip(self.inputs, scales, strict=True)
        ]

    @property
    def is_numeric(self) -> bool:
        """Whether all inputs are plain numbers: no categories, dates or hashed columns."""
        columns = self.encoding.get("columns") or ()
        return not self.features and all(
            column["kind"] == "number" and "date" not in column for column in columns
        )

    @property
    def scales(self) -> list[dict[str, Any]]:
        """How each feature is standardized (see preprocessing.scale_of); empty if none is."""
        scales = list(self.encoding.get("scales", ()))
        for column in self.encoding.get("columns") or ():
            features = len(column["values"]) if "values" in column else 1
            scales += [scale_fields(column)] * features
        return scales

    @property
    def input_scales(self) -> dict[str, Any]:
        """The fields of an encoding that standardize arrays for this model; none without scales."""
        kept = {
            key: self.encoding[key]
            for key in ("scale_shape", "cell_means", "impute")
            if key in self.encoding
        }
        return {"scales": self.scales, **kept} if self.scales else {}

    @property
    def common_scale(self) -> dict[str, Any]:
        """`scale` and `shift`, which bytes have, as the scale of a column."""
        return {
            "mean": -self.shift / self.scale if self.shift else 0.0,
            "deviation": 1 / self.scale,
        }

    @property
    def label(self) -> dict[str, Any]:
        """The encoding of the label (see preprocessing.Targets); empty if there is none."""
        return self.encoding.get("label") or {}

    @property
    def output_label(self) -> dict[str, Any]:
        """`label`, or if there is none, the encoding that leaves the outputs as they are."""
        if self.classes:
            return self.label or {"kind": "classes", "values": [*range(self.classes)]}
        return self.label or unscaled_label((self.encoding.get("targets", 1),))

    @property
    def target(self) -> str:
        """The name of the label's column; empty if it has none."""
        return str(self.label.get("name", ""))

    @property
    def class_names(self) -> list[Any]:
        """The classes as the data write them, in the order of the outputs; empty if unnamed."""
        return list(self.label["values"]) if self.label.get("kind") == "classes" else []

    def table_encoding(self, label: str = LABELS[0]) -> dict[str, Any] | None:
        """Return the encoding that turns a table into this model's samples; None without names.

        Args:
            label: the name of the label's column, if the model has none for it.
        """
        if not self.inputs:
            return None
        if "columns" in self.encoding:
            return dict(self.encoding)
        fields = self.output_label
        if fields["kind"] == "array":  # which no cell of a table holds
            fields = {"kind": "number", **UNSCALED}
        return {"columns": self.columns, "label": {"name": label, **fields}, "missing": []}


def scale_fields(column: Mapping[str, Any]) -> dict[str, Any]:
    """Return the scale in the encoding of a column or a label."""
    return UNSCALED | {
        key: column[key] for key in ("mean", "deviation", "exponent") if key in column
    }


def _folded(name: str) -> str:
    from hpcai.data.table.names import normalize_name

    return normalize_name(name).casefold()


def _class_key(value: Any) -> str:
    """Return a key that is equal for 1, 1.0, "1" and "True", and for "Cat" and "cat"."""
    text = _folded(str(value))
    if not is_number(text):
        return {"false": "0", "true": "1"}.get(text, text)
    integer = parse_integer(text)
    return str(float(text) if integer is None else integer)


def _positions(
    wanted: Sequence[Any], present: Sequence[Any], key: Callable[[Any], str]
) -> list[int]:
    """Return each wanted value's position, or -1: by equality, else by an unambiguous key."""
    from hpcai.data.table.names import match_names

    position_of = {value: position for position, value in enumerate(present)}
    matches = match_names(wanted, position_of, key)
    return [position_of[matches[value]] if value in matches else -1 for value in wanted]


def column_positions(wanted: Sequence[str], present: Sequence[str]) -> list[int]:
    """Return the position of each wanted column among those present, or -1. See `match_columns`."""
    return _positions(wanted, present, _folded)


def class_positions(wanted: Sequence[Any], present: Sequence[Any]) -> list[int]:
    """Return the position of each wanted class among those present, or -1.

    >>> class_positions(["Bee", 7.0, "elk"], ["7", "ant", "bee"])
    [2, 0, -1]
    """
    return _positions(wanted, present, _class_key)


def _unmatched(wanted: Sequence[Any], positions: Sequence[int]) -> list[Any]:
    """Return the wanted values whose position is -1."""
    return [value for value, position in zip(wanted, positions, strict=True) if position < 0]


def _listed(values: Iterable[Any]) -> str:
    return name_list([str(value) for value in values])


def match_columns(wanted: Sequence[str], present: Sequence[str], where: str) -> list[str]:
    """Return the present name of each wanted column: exact, else the only match ignoring case.

    Raises: DataError that names the columns that are missing, or one that is present twice.

    >>> match_columns(["a", "b"], ["id", "B", "a"], "x")
    ['a', 'B']
    """
    from hpcai.data.table.names import list_columns

    positions = column_positions(wanted, present)
    if missing := _unmatched(wanted, positions):
        others = f" (nor {name_list(missing[1:])})" if missing[1:] else ""
        raise DataError(
            f"{where} has no column {printable(missing[0])!r}{others}, which the model was "
            f"trained on; its columns are {list_columns(present)}"
        )
    matched = {present[position]: position for position in positions}
    for position, name in enumerate(present):
        if matched.get(name, position) != position:
            raise DataError(
                f"{where} has two columns {printable(name)!r}; rename the one that training did "
                "not have"
            )
    return [present[position] for position in positions]


def classes_like(model: DataSpec, data_classes: Sequence[Any]) -> list[Any]:
    """Return the classes of a run that starts from a model.

    Shared classes keep their numbers, and new ones take those of the classes that the data lack.
    If no class is shared, the data's classes stay as they are.

    >>> model = DataSpec.parse({"label": {"kind": "classes", "values": ["cat", "bee", "ant"]}})
    >>> classes_like(model, ["ant", "cat"]), classes_like(model, ["ant", "cat", "dog"])
    (['cat', 'bee', 'ant'], ['cat', 'dog', 'ant'])
    >>> classes_like(model, [1, 2])
    [1, 2]
    """
    classes = model.class_names or [*range(model.classes)]
    numbers = class_positions(data_classes, classes)
    new = _unmatched(data_classes, numbers)
    if len(new) == len(data_classes) or (new and not model.class_names):
        return list(data_classes)
    if len(data_classes) >= len(classes):
        # no class is only the model's, so all can have the data's spelling
        spelling = dict(zip(numbers, data_classes, strict=True))
        classes = [spelling.get(number, name) for number, name in enumerate(classes)]
    free = sorted(set(range(len(classes))) - set(numbers))
    for number, name in zip(free, new, strict=False):
        classes[number] = name
    classes += new[len(free) :]
    return [*map(str, classes)] if any(isinstance(name, str) for name in classes) else classes


class ChosenLabel(NamedTuple):
    """The label's column, and notes for the user if another could have been meant."""

    name: str
    notes: tuple[str, ...] = ()


def choose_label(names: Sequence[str], requested: str | None, where: str) -> ChosenLabel:
    """Return the requested column, else the only one named in LABELS, else the one named label.

    Case is ignored.

    Raises: UsageError that asks for --label-column.

    >>> choose_label(["a", "Target"], None, "data").name
    'Target'
    """
    from hpcai.data.table.names import list_columns

    advice = "name the label with --label-column"
    if requested:
        [position] = column_positions([requested], names)
        if position < 0:
            hint = did_you_mean(requested, names[:1000])
            raise UsageError(
                f"{where}: expected a column {printable(requested)!r}{hint}, got "
                f"{list_columns(names)}; {advice}"
            )
        return ChosenLabel(names[position])
    candidates = [name for name in names if _folded(name) in LABELS]
    if not candidates:
        raise UsageError(
            f"{where}: expected a column named {' or '.join(LABELS)}, got {list_columns(names)}; "
            f"{advice}"
        )
    if len(candidates) == 1:
        return ChosenLabel(candidates[0])
    [position] = column_positions(LABELS[:1], candidates)
    if position < 0:
        raise UsageError(
            f"{where}: expected one column that may be the label, got {name_list(candidates)}; "
            f"{advice}"
        )
    label = candidates.pop(position)
    note = (
        f"the label is the column {label!r}, not {name_list(candidates)}; --label-column names "
        "another"
    )
    return ChosenLabel(label, (note,))


def require_match(model: DataSpec, data: DataSpec, where: str, transfer: bool = False) -> list[str]:
    """Raise DataError unless a model's inputs and outputs mean the same in these data.

    Args:
        where: names the model in messages.
        transfer: whether the model is trained further, so that it may learn other classes, another
            target or renamed columns. Its parameters then decide which shapes fit.
    Returns: warnings about what is transferred or cannot be checked.
    """
    warnings = []
    for compare in (_compare_inputs, _compare_classes, _compare_targets, _compare_forms):
        difference = compare(model, data)
        if difference is None:
            continue
        is_tolerated = difference.is_unknown or (transfer and difference.can_be_learned)
        if not is_tolerated:
            raise DataError(f"{where} {difference.text}")
        if compare is not _compare_forms:
            warnings.append(f"{where} {difference.text}")
    return warnings


class _Mismatch(NamedTuple):
    """A difference between a model and data.

    Attributes:
        text: the message, after the model's name.
        can_be_learned: whether further training can bridge it.
        is_unknown: whether one side has no names to compare.
    """

    text: str
    can_be_learned: bool = False
    is_unknown: bool = False


def _compare_forms(model: DataSpec, data: DataSpec) -> _Mismatch | None:
    """Return the first difference in FORM_KEYS, which decide a model's sizes; None if none."""
    for key in FORM_KEYS:
        expected = model.encoding.get(key)
        actual = data.encoding.get(key)
        if expected is not None and expected != actual:
            return _Mismatch(
                f"was trained on data with {key} {expected}, but this run has {key} {actual}",
                can_be_learned=True,
            )
    return None


def _compare_inputs(model: DataSpec, data: DataSpec) -> _Mismatch | None:
    """Compare a model's inputs with the data's: by name if both have names, else by scaling."""
    if model.inputs and data.inputs:
        return _compare_columns(model, data)
    if not model.shape or (prod(model.shape) != prod(data.shape) and not model.features):
        return None  # nothing is known, or the shapes are the difference
    if _scaling(model) != _scaling(data):
        text = (
            f"was trained on inputs with {_describe_scaling(model)}, but this run's have others: "
            f"{_describe_scaling(data)}"
        )
        return _Mismatch(f"{text}; give numbers of the same scale and type", can_be_learned=True)
    if model.inputs:
        text = (
            f"was trained on the columns {name_list(model.inputs)}; this run's have no names, and "
            "are taken in that order"
        )
        return _Mismatch(text, is_unknown=True)
    if data.inputs:
        return _Mismatch(
            f"has no names for its inputs; it gets {name_list(data.inputs)} in this order",
            is_unknown=True,
        )
    return None


def _scaling(spec: DataSpec) -> list[dict[str, Any]]:
    """Return the scale of each number of a sample, or the one that all have."""
    scales = spec.scales or [spec.common_scale]
    return scales[:1] if all(scale == scales[0] for scale in scales) else scales


def _describe_scaling(spec: DataSpec) -> str:
    if spec.scales:
        return "scales for each column"
    return f"scale {spec.scale:.6g} and shift {spec.shift:.6g}"


def _compare_columns(model: DataSpec, data: DataSpec) -> _Mismatch | None:
    """Compare the input columns by name, and then how each is encoded."""
    positions = column_positions(model.inputs, data.inputs)
    summary = (
        f"was trained on the columns {name_list(model.inputs)}, but this run has "
        f"{name_list(data.inputs)}"
    )
    if max(positions) < 0:
        return _Mismatch(
            f"{summary}; give the same names to columns that mean the same", can_be_learned=True
        )
    if missing := _unmatched(model.inputs, positions):
        is_in_place = all(position in (-1, i) for i, position in enumerate(positions))
        is_renamed = is_in_place and len(positions) == len(data.inputs)
        text = f"{summary}, without {name_list(missing)}; add or rename these"
        return _Mismatch(text, can_be_learned=is_renamed)
    if extra := _unmatched(data.inputs, column_positions(data.inputs, model.inputs)):
        return _Mismatch(f"{summary}; leave out {name_list(extra)}")
    expected = _feature_fields(model)
    actual = _feature_fields(data)
    for name, meaning, position in zip(model.inputs, expected, positions, strict=True):
        if meaning != actual[position]:
            text = (
                f"read the column {printable(name)!r} as {_describe(meaning)}, but this run as "
                f"{_describe(actual[position])}"
            )
            return _Mismatch(
                f"{text}; give the table itself as data, without options that change this column"
            )
    if positions != sorted(positions) and not model.features:
        # a hashed feature's place follows from its name
        return _Mismatch(f"{summary}; give them in the model's order")
    return None


def _feature_fields(spec: DataSpec) -> list[list[dict[str, Any]]]:
    """Return, for each input, the fields that decide its features.

    The notation of numbers and dates is not among them.
    """
    from hpcai.data.table.names import source_name

    meanings = defaultdict(list)
    for column in spec.columns:
        keys = ("kind", "part", "values", "mean", "deviation", "exponent")
        meanings[source_name(column)].append({key: column[key] for key in keys if key in column})
    return [*meanings.values()]


def _describe(parts: Sequence[Mapping[str, Any]]) -> str:
    """Return the encoding of a column or a label in words."""
    if "values" in parts[0]:
        return f"the categories {_listed(parts[0]['values'])}"
    if "mean" not in parts[0]:
        return "hashed categories"
    return ", ".join(
        f"{part.get('part', 'numbers')} with mean {part['mean']:g} and std {part['deviation']:g}"
        for part in parts
    )


def _compare_classes(model: DataSpec, data: DataSpec) -> _Mismatch | None:
    """Compare the model's classes with the data's, by name and by position."""
    if not (model.classes and data.classes and (model.class_names or data.class_names)):
        return None
    expected = model.class_names or [*range(model.classes)]
    actual = data.class_names or [*range(data.classes)]
    numbers = class_positions(actual, expected)
    if numbers == [*range(len(actual))]:
        return None
    summary = f"has the classes {_listed(expected)}, but this run has {_listed(actual)}"
    if data.classes > model.classes and not model.encoding.get("own_model"):
        return _Mismatch(
            f"{summary}; its {model.classes:,} outputs are too few for "
            f"{_listed(_unmatched(actual, numbers))}"
        )
    if not model.class_names or not data.class_names:
        return _Mismatch(f"{summary}, which are taken in this order", is_unknown=True)
    if any(number not in (-1, position) for position, number in enumerate(numbers)):
        return _Mismatch(f"{summary}; give them in the model's order")
    return _Mismatch(
        f"{summary}: it has not learned {_listed(_unmatched(actual, numbers))}", can_be_learned=True
    )


def has_other_target(model: DataSpec, data: DataSpec) -> bool:
    """Return whether the labels' names differ. A name such as y says nothing about a target."""
    names = {_folded(model.target), _folded(data.target)}
    return len(names - {"", *LABELS}) == 2


def _compare_targets(model: DataSpec, data: DataSpec) -> _Mismatch | None:
    """Compare the regression targets of model and data, by name and by scale."""
    if model.classes or data.classes or not model.shape or model.label == data.label:
        return None
    expected = label_columns(model.label)
    actual = label_columns(data.label)
    if has_other_target(model, data):
        actual_names = [column["name"] for column in actual]
        positions = column_positions(actual_names, [column["name"] for column in expected])
        is_in_place = all(position in (-1, i) for i, position in enumerate(positions))
        text = (
            f"predicts {printable(model.target)}, but this run {printable(data.target)}; see "
            "--label-column"
        )
        return _Mismatch(text, can_be_learned=is_in_place)
    before = label_scale(model.output_label)
    now = label_scale(data.output_label)
    shared = min(len(before.mean), len(now.mean))
    differs = (np.stack(before)[:, :shared] != np.stack(now)[:, :shared]).any(0)
    if not differs.any():
        return None
    first = int(differs.argmax())
    text = (
        f"predicts {_describe([before.described(first)])}, but this run's targets count as "
        f"{_describe([now.described(first)])}"
    )
    kinds = (model.output_label["kind"], data.output_label["kind"])
    return _Mismatch(text, can_be_learned="array" in kinds)


def label_like(model: DataSpec, label: dict[str, Any]) -> dict[str, Any]:
    """Return a regression's label with the scales of a model, if that predicts the same."""
    shape = label_shape(label)
    data = DataSpec.parse({"label": label})
    if not model.shape or model.classes or has_other_target(model, data):
        return label
    saved = model.output_label
    if label["kind"] == saved["kind"] == "array" and shape == label_shape(saved):
        keys = ["scales", "scale_shape", "cell_means"]
        if "masked" in saved:
            keys += ["masked", "mask"]
        if "channels" not in label:  # arrays have the layout of the model's files
            keys += ["channels", "outputs"]
        own = {key: value for key, value in label.items() if key not in keys}
        return own | {key: saved[key] for key in keys if key in saved}
    scale = label_scale(saved)
    if len(scale.mean) != prod(shape) or prod(shape) > MAX_ENCODED_COLUMNS:
        return label
    scales = [scale.described(i) for i in range(prod(shape))]
    if label["kind"] == "array":
        return label | {"scales": scales, "scale_shape": [*shape]}
    return joined_label([*map(with_scale, label_columns(label), scales)])


def with_scale(column: Mapping[str, Any], scale: dict[str, Any]) -> dict[str, Any]:
    """Return the encoding of a column with another scale, without any old exponent."""
    return {key: value for key, value in column.items() if key != "exponent"} | scale
