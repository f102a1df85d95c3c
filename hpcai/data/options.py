"""The options that decide how a data source is read."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal, NamedTuple

from hpcai.data.preprocessing import Task
from hpcai.data.text import BYTES, Tokens
from hpcai.data.validation import Validation


class DataOptions(NamedTuple):
    """Every source receives all options, and uses the ones that apply to its format.

    Attributes:
        label: the column of a table that the model predicts.
        ignore: columns of a table to leave out.
        context: the number of tokens in a sample of a text.
        categorical: columns of a table whose values are names.
        task: whether labels are classes or regression targets; None decides by their values (see `make_targets`).
        validation: the fraction of the training samples to hold out, and the seed that draws them.
        tokens: the tokenizer of a text.
        hash_bits: if not 0, a table becomes sparse samples whose features are hashed into 2**hash_bits buckets.
        impute: "mean" replaces a table's missing numbers by the mean of the training rows, makes missing names a category of
            their own, and leaves out rows without a label. With None a missing cell is an error.
    """

    label: str | None = None
    ignore: Collection[str] = ()
    context: int = 128
    categorical: Collection[str] = ()
    task: Task | None = None
    validation: Validation | None = None
    tokens: Tokens = BYTES
    hash_bits: int = 0
    impute: Literal["mean"] | None = None
