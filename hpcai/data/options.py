"""The options that decide how a data source is read."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from hpcai.data.encoding.preprocessing import Task
from hpcai.data.language.text import BYTES, Tokens
from hpcai.data.validation import Validation

if TYPE_CHECKING:
    from hpcai.data.language.chat import ChatTemplate

KINDS = ("number", "category", "date", "date:dmy", "date:mdy", "ignore")
"""The kinds that --columns gives to a table's columns."""

SMALL_TABLE_ROWS = 10_000
"""A table of at most this many labeled rows is small: training takes other defaults for it."""

ADVICE = "These options read the table: "
"""Introduces the options that resolve all problems, at the end of a table's error."""


class ReadingRules(NamedTuple):
    """What the samples of a file depend on, besides the options. A checkpoint records them.

    Attributes:
        template_time: the time for a chat template that reads the clock, in ISO format; else empty.
        encoding: the character encoding of a table, unless the options name one; empty for UTF-8.
        keeps_comments: whether the rows of a table that are commented out are data.
        verbatim_chat: see `conversations.load`.
        only_added_tokens, with_settings: see `text.read_tokenizer`.
    """

    template_time: str = ""
    encoding: str = ""
    keeps_comments: bool = False
    verbatim_chat: bool = False
    only_added_tokens: bool = False
    with_settings: bool = False


class DataOptions(NamedTuple):
    """Every source receives all options, and uses the ones that apply to its format.

    Attributes:
        label: the column of a table that the model predicts, or several regression targets.
        ignore: columns of a table to leave out.
        context: the number of tokens in a sample of a text.
        categorical: columns of a table whose values are names.
        task: whether labels are classes or regression targets; None decides by their values (see
            `make_targets`).
        validation: the fraction of the training samples to hold out, and the seed that draws them.
        tokens: the tokenizer of a text.
        hash_bits: if not 0, a table becomes sparse samples whose features are hashed into
            2**hash_bits buckets.
        impute: "mean" replaces a table's missing numbers by the mean of the training rows, and
            leaves out rows without a label. With None these are errors. A missing name is always a
            category of its own.
        columns: (name, one of KINDS) for the columns of a table whose kind is not to be guessed.
        missing: further cells that stand for a missing value. If it is empty but not None, texts
            such as NA are names.
        decimal: the decimal mark of a table; None guesses it.
        encoding: the character encoding of a table; None is UTF-8.
        has_header: whether a table names its columns; otherwise they are column1, column2 and so
            on.
        group, time: the column whose groups stay on one side of the split, or whose latest rows are
            for testing.
        weight: the column with each row's weight in the training loss.
        validation_if_small: applies to a small table if `validation` is None.
        like: the inputs and the encoding of a checkpoint (see DataSpec.parse). The data get its
            order of columns, their kinds, scales and categories, its class numbers and its target's
            scale.
        resumes: whether that checkpoint is resumed, so that a fingerprint checks the data.
        template: turns a conversation into text; None: a plain template.
        keeps_comments: see ReadingRules.
        sample_dim, lead, target_scale, test_fraction: as the options of training.
        inputs: the variables of named arrays that the model takes; () for all.
        convolves: whether fields on one grid will get the model fcn.
    """

    label: str | Sequence[str] | None = None
    ignore: Collection[str] = ()
    context: int = 128
    categorical: Collection[str] = ()
    task: Task | None = None
    validation: Validation | None = None
    tokens: Tokens = BYTES
    hash_bits: int = 0
    impute: Literal["mean"] | None = None
    columns: Sequence[tuple[str, str]] = ()
    missing: Collection[str] | None = None
    decimal: str | None = None
    encoding: str | None = None
    has_header: bool = True
    group: str | None = None
    time: str | None = None
    weight: str | None = None
    validation_if_small: Validation | None = None
    like: dict[str, Any] | None = None
    resumes: bool = False
    template: ChatTemplate | None = None
    keeps_comments: bool = False
    sample_dim: str | None = None
    lead: int = 0
    convolves: bool = False
    inputs: Sequence[str] = ()
    target_scale: str | None = None
    test_fraction: float | None = None
