"""Files as the data set of a training run: a source per split, their spec and their fingerprint."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import xxhash

from hpcai.common.text import counted, name_list
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset, empty_dataset
from hpcai.data.encoding import array_scales
from hpcai.data.encoding.channels import channels_in, outputs_in
from hpcai.data.encoding.preprocessing import label_unit
from hpcai.data.encoding.spec import DataSpec
from hpcai.data.fingerprint import FILE_CHECKSUMS
from hpcai.data.language.text import Tokens
from hpcai.data.loading import encoders, fields, fitting, held_out
from hpcai.data.loading.encoders import (
    ArrayInputs,
    Columns,
    TableInputs,
)
from hpcai.data.loading.file_source import FileSource
from hpcai.data.loading.fitting import FileOptions, FittedInputs, FittedLabel, TrainingRows
from hpcai.data.loading.formats.named_arrays import JoinedBlock, NamedArrays
from hpcai.data.loading.formats.npy import TOKENS, Npy

WINDOW = "samples shuffled together"
"""The entry of a checkpoint's fingerprint from which a resumed run takes its order."""

SPLIT_NAMES = ("training", "test", "validation")


def dataset_of(
    sources: Sequence[FileSource], options: FileOptions, tokens: Callable[[], Tokens] | None = None
) -> Dataset:
    """Return the data set of these sources, and set the `convert` of each. Collective.

    Args:
        sources: for training, testing and optionally validation.
        options: how columns become inputs and targets.
        tokens: for token files, returns the tokenizer; only rank 0 calls it.

    Raises: UsageError, DataError, on all ranks.
    """
    train = sources[0]
    index = train.feed.index
    ranks = train.feed.ranks
    if len(ranks.layout.nodes) == 1:
        for source in sources[1:]:
            source.feed.cache()
    if tokens:
        dataset = _token_dataset(sources, options.name, tokens)
    else:
        dataset = _column_dataset(sources, options)
    # Convert one sample of each split, so that a mismatch fails now and on all ranks.
    ranks.on_root(lambda: [len(source.take(np.zeros(1, np.int64))) for source in sources])

    if train.feed.caches:
        storage = "cached in the ranks' memory"
    else:
        storage = f"streamed, {counted(train.window, 'sample')} shuffled together"
    test = sources[1].feed.index
    # Token files with their own test files need no record.
    if dataset.encoding or test.original_starts is not None:
        record = {
            "test": held_out.identity_of(test),
            "validation": list(options.reading.validation or ()),
            "transformed": bool(train.plain.steps),
        }
        if options.reading.test_fraction:
            record["test_fraction"] = options.reading.test_fraction
        if isinstance(index.format, NamedArrays):
            record["sorted"] = True  # its columns, by name
            record["fills"] = index.format.options.fills
        if isinstance(index.format, Npy) and index.format.options.ignore:
            record["unread_npy"] = [*index.format.options.ignore]
        encoding = dataset.encoding or {"label": None}
        if isinstance(index.shards[0].layout, JoinedBlock):
            encoding["axes"] = index.format.options.axes
            along = ",".join(index.shards[0].layout.samples)
            storage = f"along {along} (--sample-dim), {storage}"
        dataset = dataset._replace(
            encoding=encoding | {held_out.FILES: record, "listing": index.format.options.listing}
        )
    return dataset._replace(
        samples=tuple(sources),
        notes=(
            f"{index.name}: {counted(len(train), 'training sample')}, {storage}",
            *dataset.notes,
        ),
        contents=_fingerprint(sources) | (dataset.contents or {}),
    )


def _fingerprint(sources: Sequence[FileSource]) -> dict[str, Any]:
    """Return what a checkpoint records of the data: counts, hashes, window and transforms."""
    by_split = dict(zip(SPLIT_NAMES, sources, strict=False))
    contents: dict[str, Any] = {
        f"{split} samples": len(source) for split, source in by_split.items()
    }
    contents |= {
        f"{split} files": source.feed.index.fingerprint for split, source in by_split.items()
    }
    contents[FILE_CHECKSUMS] = _digest([source.feed.index.digest for source in sources])
    contents[WINDOW] = sources[0].window
    contents["transforms"] = _digest("\0".join(step.name for step in sources[0].steps))
    return contents


def _digest(value: Any) -> str:
    return str(xxhash.xxh3_64(ascii(value).encode()).hexdigest())


def _token_dataset(
    sources: Sequence[FileSource], name: str, tokens: Callable[[], Tokens]
) -> Dataset:
    """Return the description of a data set of tokens, and set its sources' converters."""

    def describe() -> Dataset:
        """Return the data set without samples, judged from the first training samples."""
        tokenizer = tokens()
        first_samples = TrainingRows(sources[0]).first
        inputs, _ = encoders.token_windows(name, tokenizer.size, first_samples)
        x = inputs.reshape(-1)
        context = first_samples[TOKENS].shape[1] - 1
        return empty_dataset(name, (context,), tokenizer.size)._replace(
            context=context,
            bytes_a_token=max(1, len(tokenizer.decode(x.tolist()).encode())) / len(x),
            contents={"classes": tokenizer.size, "values a sample": [context]},
        )

    dataset = sources[0].feed.ranks.on_root(describe)
    for source in sources:
        source.convert = functools.partial(encoders.token_windows, name, dataset.classes)
    return dataset


def _column_dataset(sources: Sequence[FileSource], options: FileOptions) -> Dataset:
    """Fit the encoding of inputs and label on the training rows, and give it to all sources."""
    ranks = sources[0].feed.ranks

    def fit() -> tuple[FittedInputs, FittedLabel]:
        rows = TrainingRows(sources[0])
        label = fitting.fit_label(rows, options)
        return fitting.fit_inputs(rows, label.name, options), label

    inputs, label = ranks.on_root(fit)
    if not label.outputs:
        by_split = [fitting.classes_in(source, label) for source in sources]
        label = fitting.with_classes(label, by_split, len(sources[0]), options)
    model = options.model
    _fit_cells(sources[0], inputs, label, model)
    layouts = channels_in(inputs.encoding), outputs_in(label.encoding or {})
    earlier_layouts = channels_in(model.encoding), outputs_in(model.label)
    if "grid" in model.encoding and layouts == earlier_layouts:
        inputs.encoding["grid"] = model.encoding["grid"]  # an fcn's weights are made for it
    dataset = _dataset_without_samples(inputs, label, options.name)

    spec = DataSpec.of(dataset)
    gives_integers = (
        options.for_own_model
        and inputs.first_dtype is not None
        and inputs.first_dtype.kind in "iu"
        and spec.scale == 1
    )
    encode: Callable[[Columns], Array]
    if inputs.first_dtype is not None:  # one for all splits, since a field's scales are large
        dtype = np.int64 if gives_integers else options.dtype
        encode = ArrayInputs(spec, inputs.names, inputs.first_dtype, dtype)
    for source in sources:
        if inputs.first_dtype is None:
            encode = TableInputs(spec, warns=ranks.rank == 0 and source is sources[0])
        source.gives_integers = gives_integers
        index = source.feed.index
        declared = () if label.is_transformed else fitting.declared_classes(index, label.name)
        targets = encoders.target_encoder(label.name, spec, declared)
        source.convert = functools.partial(encoders.sample_of, encode, targets)
    if inputs.first_dtype is None:  # else a gap in the test rows would show only after an epoch
        ranks.on_root(
            lambda: [len(source.take(TrainingRows(source).ids)) for source in sources[1:]]
        )
    return dataset


def _fit_cells(
    source: FileSource, inputs: FittedInputs, label: FittedLabel, model: DataSpec
) -> None:
    """Fit the new scales and masks of fields again, on all training samples. Collective."""

    def is_new(encoding: dict[str, Any], earlier: Mapping[str, Any]) -> bool:
        is_shared = 1 in encoding.get("scale_shape", ())
        return is_shared and encoding["scales"] != earlier.get("scales")

    targets = label.encoding or {}
    has_new_scales = is_new(targets, model.label)
    has_new_mask = targets.get("mask") not in (None, model.label.get("mask"))
    measured = {}
    if fitting.ARRAYS in inputs.encoding and is_new(inputs.encoding, model.encoding):
        described = inputs.encoding | {"shape": [*inputs.shape]}
        measured["x"] = fields.MeasuredField(described, inputs.names, channels_in(inputs.encoding))
    if has_new_scales or has_new_mask:
        channels = outputs_in(targets)
        names = channels.names if channels else targets.get("values", [label.name])
        measured["y"] = fields.MeasuredField(targets, names, channels)
    sums = fields.measure(source, measured) if measured else {}
    if "x" in sums:
        inputs.encoding.pop("cell_means", None)
        inputs.encoding.update(sums.pop("x").scales())
        inputs.encoding["scales"] = array_scales.without_zero_deviation(inputs.encoding["scales"])
    if has_new_scales:
        targets.pop("cell_means", None)
        targets.update(array_scales.with_learnable_scales(sums["y"].scales(label.by_cell)))
    if has_new_mask:
        targets.update(sums["y"].mask())


def _dataset_without_samples(inputs: FittedInputs, label: FittedLabel, name: str) -> Dataset:
    """Return the data set without its samples."""
    encoding = label.encoding or {}
    classes = [] if label.outputs else encoding["values"]
    task = "regression" if label.outputs else counted(len(classes), "class", "classes")
    num_classes = max(2, len(classes)) if classes else 0
    return empty_dataset(name, inputs.shape, num_classes)._replace(
        scale=inputs.scale,
        shift=inputs.shift,
        target_unit=label_unit(encoding) if label.outputs else 1.0,
        encoding={"label": label.encoding} | inputs.encoding,
        notes=(
            f"x: {name_list(inputs.names)}; y: {label.name}, {task}",
            *label.notes,
            *inputs.notes,
        ),
        warnings=(*label.warnings, *inputs.warnings),
        contents={
            "classes": len(classes),
            "values a sample": [*inputs.shape],
            "columns or classes": _digest((inputs.names, label.name, classes)),
        },
    )
