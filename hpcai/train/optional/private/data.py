"""The data of private training, which reveal only the number and shape of the training samples.

A plain run learns classes, scales and the task from the training samples, and stores them with a
digest in its checkpoints. A private run learns them from the test samples, which are public, and
stores no digest.

Windows of a text lie at fixed bytes. At fixed tokens, a word with one more token would shift all
later windows.
"""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.comm import WorkGroup
from hpcai.common import progress
from hpcai.common.xp import Array
from hpcai.data import sources, validation
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.array_scales import Scaler
from hpcai.data.encoding.preprocessing import encoded
from hpcai.data.in_memory import arrays, npz
from hpcai.data.language import text, tokenizing
from hpcai.data.options import DataOptions
from hpcai.errors import DataError, UsageError
from hpcai.train.builders import user_objects
from hpcai.train.options import own_name
from hpcai.train.settings import TrainingSettings

_WHOLE_WORDS = re.compile(r"\S*(\s.*\S)\s+\S*", re.DOTALL)
"""Its group is a piece of text without the first and the last word, which may be cut."""


def load(settings: TrainingSettings, data_options: DataOptions) -> Dataset:
    """Return the data set. Raises: UsageError for data that cannot be private; DataError."""
    if sources.form_of(settings.data) == "text":
        return load_text(settings, data_options, WorkGroup())
    folder = Path(settings.data_dir) if settings.data_dir else None
    if own_name.is_own(settings.data):
        built = user_objects.build_data(settings.data)
        if type(built) in (tuple, list) and len(built) == 4:
            built = dict(zip(npz.SPLIT, built, strict=True))
        parts = _split_arrays(settings.data, built)
        name = own_name.short_name(settings.data)
        dataset = _dataset_from_arrays(name, parts, settings, data_options)
    elif settings.data.startswith("npz:"):
        named = npz.read(sources.files(settings.data, folder)[0])
        parts = _split_arrays(settings.data, named)
        dataset = _dataset_from_arrays(settings.data, parts, settings, data_options)
    else:  # the form of the other sources that --private allows is fixed
        dataset = sources.load_dataset(settings.data, folder, data_options)
    return _with_public_fingerprint(dataset)


def load_text(settings: TrainingSettings, data_options: DataOptions, ranks: WorkGroup) -> Dataset:
    """As `load`, for a text that all ranks tokenize. Collective.

    Only rank 0 needs the tokenizer, and gets the data set.
    """
    on_root = partial(tokenizing.only_on_root, ranks)
    folder = Path(settings.data_dir) if settings.data_dir else None
    path = on_root(lambda: sources.files(settings.data, folder)[0])
    tokens = data_options.tokens
    public = settings.test_fraction
    whole: Any = tokenizing.run(
        lambda: text.plan(path, data_options.context, tokens, public), ranks
    )
    dataset = on_root(lambda: validation.split(whole, data_options.validation))
    if ranks.broadcast_object(tokens is not text.BYTES):
        dataset = tokenizing.run(
            lambda: _plan_windows(dataset, text.content(path), tokens, public), ranks
        )
    return on_root(lambda: _with_public_fingerprint(dataset))


def _with_public_fingerprint(dataset: Dataset) -> Dataset:
    counts = {
        "training samples": dataset.train_samples,
        "test samples": dataset.test_samples,
        "classes": dataset.classes,
    }
    return dataset._replace(contents=counts)


def _plan_windows(
    dataset: Dataset, content: Array, tokens: text.Tokens, test_fraction: float | None
) -> text.TokenizingPlan:
    """Plan the text data set with each training window tokenized from its own span of bytes.

    A span begins every `stride` bytes, the mean length of a window in the public test part. It has
    two strides, so that it rarely lacks tokens.
    Raises: DataError if the text has no span.
    """
    stride = max(1, round(dataset.context * dataset.bytes_a_token))
    train_bytes = text.first_test_byte(content, text.BYTES, test_fraction)
    starts = range(0, train_bytes - 2 * stride + 1, stride)
    if not starts:
        raise DataError(
            f"--private: expected {2 * stride:,} bytes of training text at least, got "
            f"{train_bytes:,}; take a longer text or a smaller --context"
        )
    spans = content[: starts[-1] + 2 * stride]
    per_chunk = max(1, tokenizing.RANK_BYTES // 4 // stride)  # a byte is tokenized up to 4 times
    chunks = [
        text.TextChunk(spans[start : start + (per_chunk + 1) * stride])
        for start in starts[::per_chunk]
    ]
    dtype = dataset.x_test.dtype.name
    note = (
        f"--private: each training sample is a window of {dataset.context + 1:,} tokens, and one "
        f"begins every {stride:,} bytes of the text. Some text may fall between windows and not be "
        "learned. Privacy is not affected, and no action is needed."
    )

    def assemble(results: list[bytes]) -> Dataset:
        windows = text.join_tokens(results, dtype).reshape(len(starts), dataset.context + 1)
        return dataset._replace(x_train=windows, notes=(*dataset.notes, note))

    layout = (stride, dataset.context + 1, dtype)
    return text.TokenizingPlan(chunks, tokens, partial(_tokenize_spans, *layout), layout, assemble)


def _tokenize_spans(
    stride: int, length: int, dtype: str, tokens: text.Tokens, chunk: text.TextChunk
) -> bytes:
    """Return the bytes of a window of `length` tokens for each span of a chunk."""
    windows = []
    for start in range(0, len(chunk.content) - stride, stride):
        progress.advance()
        # its ends may cut characters
        span = chunk.content[start : start + 2 * stride].tobytes().decode(errors="ignore")
        windows.append(_first_tokens(span, tokens, length))
    return np.array(windows, dtype).tobytes()


def _first_tokens(span: str, tokens: text.Tokens, count: int) -> Array:
    """Return the first `count` tokens of a span, of whole words if it has enough.

    Too few tokens are repeated.
    """
    words = _WHOLE_WORDS.fullmatch(span)
    encoded_span = tokens.encode(words[1]) if words else ()
    if len(encoded_span) < count:
        encoded_span = tokens.encode(span)
    return np.resize(np.array(encoded_span, np.int64), count)


def _split_arrays(name: str, named: Any) -> dict[str, Any]:
    """Return the four arrays by the names of npz.SPLIT. Raises: UsageError for anything else."""
    for keys in (npz.SPLIT, npz.SPLIT_SHORT):
        if isinstance(named, dict) and set(named) == set(keys):
            parts = {
                key: named[source_key] for key, source_key in zip(npz.SPLIT, keys, strict=True)
            }
            if all(map(_is_array_like, parts.values())):
                return parts
    kind = type(named).__name__
    if isinstance(named, dict):
        got = ", ".join(map(str, named))
    elif kind == "tuple":
        got = f"a tuple of {len(named)}"
    else:
        got = f"a {kind}"
    raise UsageError(
        f"--private: expected the arrays x, y, x_test and y_test as data, but {name} has "
        f"{got[:200]}. Only x and y are protected; the test samples must be public or made up, "
        "since classes, scales and metrics come from them"
    )


def _is_array_like(value: Any) -> bool:
    return hasattr(value, "__array__") or type(value) in (tuple, list)


def _is_cut_from(x: Array, x_test: Array) -> bool:
    """Return whether the test rows are a view of x, or a copy of its first or last rows.

    Other copies go unnoticed.
    """
    if np.shares_memory(x, x_test):
        return True
    rows = len(x_test)
    return np.array_equal(x[:rows], x_test) or np.array_equal(x[-rows:], x_test)


def _dataset_from_arrays(
    name: str, parts: dict[str, Any], settings: TrainingSettings, data_options: DataOptions
) -> Dataset:
    """Return the data set that has the test samples' encoding."""
    columns = arrays.column_names(parts["x_test"])
    x = arrays.as_array(name, "x", parts["x_train"], columns or ())
    y = arrays.as_array(name, "y", parts["y_train"])
    tests = {
        "x_test": arrays.as_array(name, "x_test", parts["x_test"]),
        "y_test": arrays.as_array(name, "y_test", parts["y_test"]),
    }
    arrays.check_pair(name, {"x": x, "y": y})
    arrays.require_like_training(name, {"x_train": x, "y_train": y} | tests, "test")
    if _is_cut_from(x, tests["x_test"]):
        raise UsageError(
            f"--private: expected public test samples, but x_test of {name} has training samples; "
            "give others"
        )
    # The test samples stand in for the training samples, so that all is learned from them.
    pair = parts["x_test"], parts["y_test"]
    public = arrays.user_dataset(name, DataOptions(task=settings.task), None, *pair, *pair)
    if data_options.like is None and not settings.own_model:
        public = arrays.standardize_if_needed(public)
    assert public.encoding is not None
    try:
        targets = encoded(y, public.encoding["label"])
    except DataError as error:
        raise DataError(
            f"{name}: y: {error}; with --private the classes are those of y_test, so give it a "
            "row of each"
        ) from None
    notes = tuple(note.replace("training rows", "test rows") for note in public.notes)
    rows = Scaler(public.inputs | public.encoding).inputs("x", np.ascontiguousarray(x))
    return public._replace(x_train=rows.reshape(len(x), -1), y_train=targets, notes=notes)
