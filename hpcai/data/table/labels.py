"""A table's label column: classes, told apart by their exact spelling, or a regression target."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.preprocessing import (
    FEW_CLASSES,
    MAX_CLASSES,
    MAX_EXACT,
    MAX_REQUESTED_CLASSES,
    Targets,
    class_targets,
    encoded_targets,
    is_number,
    make_targets,
    parse_integer,
    round_trips,
    scale_of,
)
from hpcai.data.encoding.spec import DataSpec, class_positions, classes_like
from hpcai.data.options import DataOptions
from hpcai.data.table import cells, guess
from hpcai.data.table.cells import Cells, CodedTexts, Notation, quote_cell
from hpcai.data.table.featurize import sort_codes
from hpcai.data.table.guess import DecimalMark, Guess, Problem

CODE = re.compile(r"\s*[+-]?(?:0[0-9]+|[0-9]+E[0-9]+)\s*")
"""Digits that are a code rather than a number if they name classes: 007 is not 7, and 12E4 is not
120000. (Programs that write numbers put a sign into such an exponent.)
"""


class Labels(NamedTuple):
    """A label column.

    Attributes:
        numbers: (rows,) f64, or Python integers if some are beyond f64; None for names.
        names: the labels as texts, if these may be the classes.
        present: (rows,) whether a row has a label.
    """

    numbers: Array | None
    names: CodedTexts | None
    present: Array
    is_boolean: bool = False

    @property
    def strata(self) -> Array:
        """A value for each row that is equal within a class."""
        if self.numbers is None and self.names is not None:
            return self.names.codes
        return np.asarray(self.numbers)


def guess_label(
    name: str, column: Cells, mark: DecimalMark, options: DataOptions, kind: str = ""
) -> Guess:
    """Guess whether a label is a "number", which may still be a class, or a "category".

    Args:
        kind: the kind that --columns or a checkpoint prescribes; "" to guess it.
    """
    notation = Notation(mark.mark, missing=tuple(options.missing or ()))
    wants_classes = options.task == "classification" or kind == "category"
    read = guess.read_numbers(column, notation)
    strays = np.count_nonzero(read.invalid)
    all_plain_numbers = not strays and read.is_plain
    keeps_spelling = kind == "category" or (wants_classes and mark.mark == ",")
    if all_plain_numbers and not keeps_spelling:
        number = guess.as_number(name, column, read, mark)
        known = read.values[~np.isnan(read.values)]
        is_quantity = not wants_classes and (
            options.task == "regression" or (known % 1).any() or len(np.unique(known)) > MAX_CLASSES
        )
        is_exact = (np.abs(known) < MAX_EXACT).all()
        return number if is_quantity and is_exact else number._replace(is_settled=False)

    coded = cells.categories(column, guess.missing_texts(options, is_label=True))
    distinct = sum(map(bool, coded.values))
    is_few = distinct <= FEW_CLASSES and 2 * distinct <= len(column)
    if options.task == "regression" or kind == "number":
        is_number_label = True
    elif wants_classes:
        is_number_label = False
    elif strays:
        is_number_label = (read.valid > strays and not is_few) or guess.are_strays(column, read)
    else:
        # A few values with a unit, or booleans, are names of classes.
        are_booleans = all(value.lower() in ("", *cells.TRUTH) for value in coded.values)
        is_number_label = not (is_few and (read.notation.unit or are_booleans))
    if is_number_label:
        return _as_target(guess.as_number(name, column, read, mark))

    reason = ""
    if read.notation.unit and not strays and not wants_classes:
        reason = "--task regression takes its values as numbers"
    return Guess(
        "category",
        reason,
        notation,
        is_settled=False,
        problem=_class_problem(name, column, coded, wants_classes),
        warning=_placeholder_warning(coded.values),
    )


def _placeholder_warning(classes: list[str]) -> str:
    """Return a warning if a dot or a dash is a class among words."""
    marks = [value for value in classes if value in (".", "-", "--")]
    if not marks or not any(map(str.isalpha, "".join(classes))):
        return ""
    return (
        f"{marks[0]!r} is a class; if it means missing, give --missing-values={marks[0]} --impute "
        "mean"
    )


def _as_target(number: Guess) -> Guess:
    """Return the guess for a label of numbers, without any advice to leave its column out."""
    problem = number.problem
    if problem is None or "--columns" not in dict(problem.options or ()):
        return number._replace(is_settled=False)
    text = problem.text.replace(
        ", or leave the column out", "; --task classification takes every text as a class"
    )
    return number._replace(problem=problem._replace(text=text, options=None))


def _class_problem(
    name: str, column: Cells, coded: CodedTexts, is_requested: bool
) -> Problem | None:
    """Return why these texts cannot be classes; None if they can."""
    values = [value for value in coded.values if value]
    limit = MAX_REQUESTED_CLASSES if is_requested else MAX_CLASSES
    if problem := guess.long_name_problem(name, coded):
        return problem
    if is_requested and len(values) <= limit:
        return None
    distinct = len(values)
    present = np.count_nonzero(coded.present)
    has_digits = distinct > FEW_CLASSES and all(
        re.match(r"\W{0,3}\d(?!\d*\s*-\s*\d+$)", value) for value in values
    )
    is_mostly_unique = distinct > 5 and 2 * distinct > present
    looks_measured = has_digits and 5 * distinct > present
    if distinct > limit or is_mostly_unique or looks_measured:
        advice = f"--task classification takes up to {MAX_REQUESTED_CLASSES:,} classes"
        if guess.as_date(name, column, Notation(), required=False):
            advice = f"write dates as numbers, such as days since a start; {advice}"
        elif 2 * sum(re.search(r"\d", value) is not None for value in values) > distinct:
            advice = f"if they are quantities, write them as numbers of one unit; {advice}"
        text = (
            f"{distinct:,} different values in {present:,} rows, such as {quote_cell(values[0])}, "
            "are too many to be classes"
        )
        return Problem(name, f"{text}; {advice}")
    return None


def read_labels(
    column: Cells, label: Guess, options: DataOptions, kept: Collection[str] = ()
) -> Labels:
    """Return the labels of a column. kept: classes that keep their spelling."""
    if label.kind == "category":
        spellings = cells.texts(column).values
        are_codes = len(spellings) > 2 and all(
            re.fullmatch("|[A-Z]{2}", text) and text != "NO" for text in spellings
        )
        # Among two-letter codes such as EU and AS, NA is North America.
        codes = {"NA"} - {*(options.missing or ())} if are_codes else ()
        names = cells.categories(
            column, guess.missing_texts(options, is_label=True), {*kept, *codes}
        )
        return Labels(numbers=None, names=names, present=names.present)
    values = cells.numbers(column, label.notation).values
    present = ~np.isnan(values)
    is_large = bool((np.abs(values) >= MAX_EXACT).any())
    spelling_may_matter = is_large or (cells.is_text(column) and not label.is_settled)
    if cells.is_float(column) or not spelling_may_matter:
        return Labels(values, None, present, cells.is_boolean(column))

    names = cells.texts(column)
    by_code = np.empty(len(names.values))
    by_code[names.codes] = values
    names = names.renamed(
        ["" if np.isnan(value) else text for text, value in zip(names.values, by_code, strict=True)]
    )
    spellings = [text for text in names.values if is_number(text)]
    loses_digits = any(
        abs(float(text)) >= MAX_EXACT and not round_trips(text, float(text)) for text in spellings
    )
    if loses_digits:
        integers = [parse_integer(text or "0") for text in names.values]
        if None not in integers and not any(map(CODE.fullmatch, spellings)):
            return Labels(np.array(integers, object)[names.codes], None, present)
        return Labels(None if options.task != "regression" else values, names, present)
    fractions = [float(text) for text in spellings if float(text) % 1]
    # 007, or 1.1 beside 1.10
    is_ambiguous = any(map(CODE.fullmatch, spellings)) or len(set(fractions)) < len(fractions)
    return Labels(values, names if is_ambiguous else None, present)


def encode_labels(
    labels: Labels, train: Array, others: Array, options: DataOptions, like: Mapping[str, Any]
) -> Targets:
    """Return the targets of these rows.

    Args:
        like: the label in a checkpoint's encoding, whose scale it keeps.

    Raises: DataError.
    """
    if labels.numbers is not None and options.task == "regression" and like.get("kind") == "number":
        encoding = {"kind": "number"} | scale_of([like]).described(0)
        return encoded_targets(labels.numbers[train], labels.numbers[others], encoding)
    if labels.numbers is not None:
        task = options.task
        if like.get("kind") == "classes" and not task:
            distinct = set(labels.numbers[labels.present].tolist())
            if distinct <= set(like["values"]):
                task = "classification"  # some of many classes would look like a quantity
        targets = make_targets(labels.numbers[train], labels.numbers[others], task)
        if targets.classes and labels.is_boolean:
            return targets._replace(encoding=targets.encoding | {"boolean": True})
        if not targets.classes or labels.names is None:
            return targets
    assert labels.names is not None
    codes, values = labels.names
    order = sort_codes(values, [code for code, value in enumerate(values) if value])
    class_of_code = np.zeros(len(values), np.int64)
    class_of_code[order] = np.arange(len(order))
    names = [values[code] for code in order]
    return class_targets(
        class_of_code[codes[train]], class_of_code[codes[others]], names, requested=True
    )


def numbered_like(model: DataSpec, targets: Targets) -> Targets:
    """Renumber the targets' classes as in a checkpoint's model."""
    current = targets.encoding.get("values", [])
    classes = classes_like(model, current)
    if classes == current:
        return targets
    numbers = np.array(class_positions(current, classes))
    renumbered = class_targets(
        numbers[targets.train], numbers[targets.test], classes, requested=True
    )
    if {*classes} <= {0, 1}:  # keep the field "boolean"
        return renumbered._replace(encoding=targets.encoding | renumbered.encoding)
    return renumbered
