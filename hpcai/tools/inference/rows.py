"""Reads any training data format in parts, encoded for a restored model."""

from __future__ import annotations

import glob
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from hpcai.checkpoint import finding
from hpcai.comm import Communicator, WorkGroup
from hpcai.common import log
from hpcai.common.xp import Array
from hpcai.data import sources
from hpcai.data.dataset import Chunk, Dataset, ReadChunk, hold_out, map_splits
from hpcai.data.encoding.array_scales import Scaler
from hpcai.data.encoding.preprocessing import encoded, label_columns
from hpcai.data.encoding.spec import DataSpec, column_positions
from hpcai.data.in_memory import arrays
from hpcai.data.in_memory.arrays import as_array, as_frame, as_samples, is_frame
from hpcai.data.in_memory.sparse import CsrMatrix, SparseRows
from hpcai.data.input_files import data_files
from hpcai.data.language import text
from hpcai.data.language.stored_tokenizer import load_tokenizer
from hpcai.data.source import batch_into, windows
from hpcai.errors import CheckpointError, DataError, UsageError
from hpcai.parallel.predictor import MAX_ELEMENTS
from hpcai.tools.inference.model import Restored
from hpcai.train.named_inputs import (
    as_dataset,
    is_xarray,
    with_all_inputs,
    with_all_targets,
    with_identifiers,
    with_place_rule,
)

if TYPE_CHECKING:
    from hpcai.data.loading.index import SourceIndex

MIN_PART_SIZE = 32
PART_SIZE = 1 << 13
"""The number of samples in a part; for text, the number of tokens.

A table is cut by its own reader.
"""

MAX_PART_VALUES = 1 << 25
"""Of very large fields a part has fewer samples than MIN_PART_SIZE."""

MEASURED_WINDOWS = 64
"""The number of windows of token files from which the bytes per token are estimated."""

Subset = Literal["all", "test", "train"]
"""All rows, those that training on this data held out for testing, or those that it trained on."""


class CsvStyle(NamedTuple):
    """A CSV file's delimiter and decimal mark, and its encoding if it is not plain UTF-8."""

    delimiter: str = ","
    decimal: str = "."
    encoding: str = ""


class PartedData(NamedTuple):
    """Data that is read part by part.

    Attributes:
        parts: yields the function that reads each part, in the same order on all ranks.
        identity: distinguishes this data from other data, as JSON.
        numbered: whether parts include their row numbers.
        bytes_per_token: the mean, for text.
        kept: the columns of a table that go into the output, as Arrow arrays without rows.
        style: how a CSV file is written.
        source: the index of the files, if the loader reads them.
        in_memory: that of xarray's objects which have become plain arrays.
        sample_coordinates: returns those of the rows, if named; see `sample_times`.
        grid: returns the coordinates of a variable's cells, if the files name their dims.
    """

    parts: Callable[[], Iterator[ReadChunk]]
    identity: Any = None
    numbered: bool = False
    bytes_per_token: float = 1.0
    kept: Mapping[str, Any] = {}
    style: CsvStyle = CsvStyle()
    source: SourceIndex | None = None
    in_memory: SourceIndex | None = None
    sample_coordinates: Callable[..., dict[str, Any]] = lambda auxiliary=False: {}
    grid: Callable[[str], dict[str, Any]] | None = None


class RowSelection(NamedTuple):
    """The rows to read.

    Attributes:
        subset: "all", "test" or "train".
        labeled: whether to read labels, if there are any.
        folder: of data files.
        keep: the columns of a table that go into the output.
        decimal: as the option of training.
        encoding: as the option of training.
        ignore: the coordinates that are not compared with those of training.
    """

    subset: Subset = "all"
    labeled: bool = True
    folder: str | None = None
    keep: Sequence[str] = ()
    decimal: str = ""
    encoding: str = ""
    ignore: Sequence[str] = ()


def open_on_all(
    comm: Communicator, data: Any, restored: Restored, selection: RowSelection
) -> PartedData:
    """As `open_data`, but collective: the ranks scan files together and raise the same errors."""
    if isinstance(data, str):
        spec = comm.on_root(lambda: _full_name(data, restored, selection))
        if sources.uses_loader(spec):
            return _open_files(spec, restored, selection, comm)
    elif is_xarray(data, restored.encoding):
        from hpcai.data.loading import xarray_storage

        def write() -> Any:
            chosen = data
            if selection.subset == "all":  # the rows of training are found only in all its data
                chosen = _model_variables(data, restored.encoding, selection)
            dataset = as_dataset(chosen, restored.encoding)
            return xarray_storage.XarrayStorage.of(dataset, restored.encoding["axes"]["rules"])

        storage = WorkGroup(comm).on_root(write)
        return _open_files(f"data-files:{xarray_storage.PLACE}", restored, selection, comm, storage)
    return WorkGroup(comm).on_all(lambda: open_data(data, restored, selection))


def _model_variables(data: Any, encoding: Mapping[str, Any], selection: RowSelection) -> Any:
    """Return xarray's variables without those that a model neither takes nor predicts."""
    from hpcai.tools.inference.file_rows import is_kept

    data = with_identifiers(data, encoding)
    inputs = encoding["input_arrays"]
    if not isinstance(data, Mapping) or -1 in column_positions(inputs, [*map(str, data)]):
        return data
    known = [*inputs, *(encoding["axes"]["variables"] if selection.labeled else ())]
    names = [*map(glob.escape, known), *selection.keep]
    others = [name for name in data if not is_kept(str(name), names)]
    if isinstance(data, dict):
        return {name: data[name] for name in data if name not in others}
    return data.drop_vars(others)  # type: ignore[attr-defined]


def _full_name(data: str, restored: Restored, selection: RowSelection) -> str:
    """Return the name of a data set as KIND:PLACE.

    Files are read for the model's kind of samples, and split as its training split them.
    """
    spec = sources.with_kind(data, "csv") or data
    kind, _, place = spec.partition(":")
    is_guessed = spec != data
    if kind == "data-files" and is_guessed and restored.inputs.context:
        return f"token-files:{place}"
    trained_on_files = "files" in restored.encoding
    if kind == "csv" and trained_on_files:
        if selection.subset == "test":
            return f"data-files:{place}"
        if is_guessed and sources.forms_for(restored.encoding) == ("arrays", "images"):
            return f"data-files:{place}"
    return spec


def _open_files(
    spec: str,
    restored: Restored,
    selection: RowSelection,
    comm: Communicator | None = None,
    storage: Any = None,
) -> PartedData:
    """Open a source of the loader. Collective."""
    # Imported here, since other data needs none of the loader's modules.
    from hpcai.data.loading import held_out
    from hpcai.tools.inference import file_rows
    from hpcai.train.setup.sample_times import sample_coordinates

    form = sources.require(spec).form
    is_text = form == "text"
    if is_text or not DataSpec.parse(restored.encoding).inputs:
        _require_form(spec.partition(":")[0], form, restored)
    _require_no_table_options(selection if is_text else selection._replace(keep=()))
    ranks = WorkGroup(comm)
    place = sources.place_of(spec, selection.folder)
    if is_text:
        ranks.on_root(lambda: _require_same_tokenizer(place, restored))
    rows = file_rows.find_rows(
        place,
        with_place_rule(restored.encoding, restored.identity.get("model")),
        selection.subset,
        selection.keep,
        ranks,
        selection.labeled,
        storage,
        selection.ignore,
    )

    by_position = partial(_encode_unnamed, restored, selection)
    size = _part_size(restored)
    files = ranks.on_all(
        lambda: file_rows.FileParts(
            rows, restored, selection.labeled, selection.keep, size, by_position
        )
    )
    identity = [
        spec,
        selection.subset,
        selection.labeled,
        held_out.identity_of(rows.samples),
        [*files.kept, *selection.ignore],
        size,
    ]
    bytes_per_token = 1.0
    if is_text:
        bytes_per_token = ranks.on_root(lambda: _bytes_per_token(next(files.parts())(), restored))
    return PartedData(
        files.parts,
        identity,
        numbered=rows.is_subset and not is_text,
        bytes_per_token=bytes_per_token,
        kept=files.kept,
        source=rows.samples,
        sample_coordinates=partial(sample_coordinates, rows.samples),
        grid=rows.grid if hasattr(rows.samples.shards[0].layout, "grid") else None,
    )


def _require_same_tokenizer(place: str, restored: Restored) -> None:
    """Raise if token files were written with another vocabulary than the model's."""
    model_tokenizer = finding.find_file(restored.path, text.FILE)
    text.require_one_vocabulary([Path(place, text.FILE), model_tokenizer])


def _encode_unnamed(restored: Restored, selection: RowSelection, x: Array) -> Array:
    """Return the model's inputs for samples whose features have no names."""
    may_be_ids = x.dtype.kind in "iu" and x.dtype != np.uint8 and x.ndim > 1
    if may_be_ids and restored.encoding.get("own_model"):
        return x.astype(np.int64)  # as in training
    _, take = _open_arrays("the samples", {"x": x}, restored, selection)
    inputs, _ = take(np.arange(len(x)))
    return inputs


def _part_size(restored: Restored) -> int:
    """Return the number of samples in a part; those of a language model are windows."""
    targets = max(1, restored.inputs.targets)
    size = min(PART_SIZE, max(MIN_PART_SIZE, MAX_ELEMENTS // targets), MAX_PART_VALUES // targets)
    return max(1, size // (restored.inputs.context or 1))


def _bytes_per_token(first_chunk: Chunk, restored: Restored) -> float:
    """Return the mean length of the tokens in the first windows, as training estimates it."""
    first_windows, _ = first_chunk.take(np.arange(min(first_chunk.rows, MEASURED_WINDOWS)))
    tokens = first_windows.reshape(-1)
    decoded = load_tokenizer(restored.path, restored.inputs.classes).decode(tokens.tolist())
    return max(1, len(decoded.encode())) / len(tokens)


def open_data(data: Any, restored: Restored, selection: RowSelection) -> PartedData:
    """Open data for a model.

    Args:
        data: the name of a data set, as --data of training takes it; or arrays: x, or a pair (x,
            y). x may be a DataFrame.
        restored: the model.
        selection: the rows and columns to read.
    Raises: UsageError for an unknown name, or another kind of data than the model's; DataError for
        data that is absent, damaged, or does not fit; the message names the column or array.
    """
    if not isinstance(data, str):
        return _open_in_memory(data, restored, selection)
    spec = _full_name(data, restored, selection)
    if sources.uses_loader(spec):
        return _open_files(spec, restored, selection)
    folder = Path(selection.folder) if selection.folder else None
    paths = data_files(data, selection.folder)
    kind = spec.partition(":")[0]
    source = sources.require(spec)
    if sources.is_chat(spec):
        raise UsageError(
            f"{spec}: expected text:PATH, since only training reads conversations; hpcai.serve "
            "answers them"
        )
    _require_form(kind, source.form, restored)
    file_identities = [_file_identity(path) for path in paths]
    identity = [spec, selection.subset, selection.labeled, file_identities]
    if source.form == "table":
        like = None if selection.subset == "all" else restored.encoding
        files, warnings = sources.table_files(spec, folder, like)
        if restored.mesh.world.rank == 0:
            for warning in warnings:
                log.warn(warning)
        table = _open_table(_one_or_all(files), restored, selection)
        return table._replace(identity=[*identity, *table.identity])
    _require_no_table_options(selection)
    if source.form == "text":
        return _open_text(paths[0], restored, selection)._replace(identity=identity)
    if source.read_raw is None:
        images = sources.load(spec, folder)
        shaped = map_splits(images, "x", lambda x: x.reshape(-1, *images.shape))
        count, take = _open_archive(images.name, shaped._asdict(), restored, selection)
    elif source.form == "sparse":
        count, take = _open_matrix(str(paths[0]), source.read_raw(paths[0]), restored, selection)
    else:
        archive = source.read_raw(paths[0])
        count, take = _open_archive(f"{kind}:{paths[0]}", archive, restored, selection)
    return PartedData(_split_into_parts(count, take, restored), identity)


def _open_in_memory(data: Any, restored: Restored, selection: RowSelection) -> PartedData:
    """Open x or a pair (x, y), where x is an array or a DataFrame."""
    is_pair = isinstance(data, tuple) and len(data) == 2
    x, y = data if is_pair else (data, None)
    x, index = with_all_inputs(x, restored.encoding)
    if restored.encoding.get("columns"):
        frame = as_frame(x)
        if is_frame(frame):
            return _open_frame(frame, y, restored, selection)
        # Nothing tells an array of raw columns from one of standardized features.
        raise DataError(
            "data: expected the table's columns by name, got numbers without names; give a "
            "DataFrame or a dict of columns"
        )
    _require_no_table_options(selection)
    named = {"x": as_samples("data", x, restored.encoding)}
    if y is not None:
        named["y"] = as_array("data", "y", with_all_targets(y, restored.encoding), impute=True)
    count, take = _open_arrays("data", named, restored, selection)
    return PartedData(_split_into_parts(count, take, restored), in_memory=index)


def _one_or_all(files: Mapping[str, Sequence[Path]]) -> Any:
    """Return a table's only file, or else its files by split."""
    paths = [path for split in files.values() for path in split]
    return paths[0] if len(paths) == 1 else files


Take = Callable[[Array], tuple[Array, Array | None]]
"""Returns (x, target) of the samples with these indices; see Chunk."""


def _file_identity(path: Path) -> list[Any]:
    stat = path.stat()
    return [str(path.absolute()), stat.st_size, stat.st_mtime_ns]


def _require_form(kind: str, form: sources.Form, restored: Restored) -> None:
    """Raise UsageError if the model cannot take the samples of a source of this kind and form."""
    trained_on = sources.forms_for(restored.encoding)
    if form not in trained_on:
        all_kinds = sources.kinds(sources.names_with_form(*trained_on))
        kinds = [name for name in all_kinds if name != "chat"]
        names = "arrays or images" if "arrays" in trained_on else " or ".join(kinds)
        raise UsageError(
            f"the model of {restored.path} was trained on {names}, and cannot take {kind}"
        )


def _split_into_parts(
    count: int, take: Take, restored: Restored
) -> Callable[[], Iterator[ReadChunk]]:
    """Return the parts of `count` samples in memory."""
    size = _part_size(restored)

    def read(begin: int) -> Chunk:
        return Chunk(min(size, count - begin), lambda index: take(begin + index))

    return lambda: (partial(read, begin) for begin in range(0, count, size))


def _require_no_table_options(selection: RowSelection) -> None:
    """Raise UsageError if the selection has an option that only applies to tables."""
    table_options = {
        "--keep-columns": selection.keep,
        "--decimal": selection.decimal,
        "--encoding": selection.encoding,
    }
    for flag, value in table_options.items():
        if value:
            raise UsageError(
                f"{flag} is for a model of a table, and a table or DataFrame to predict; leave it "
                "out"
            )


def _open_table(source: Any, restored: Restored, selection: RowSelection) -> PartedData:
    """Open the file or DataFrame `source` for a model of a table."""
    from hpcai.data.table import apply, csv_text, formats  # here, since they import Arrow

    encoding = DataSpec.parse(restored.encoding).table_encoding() or restored.encoding
    if encoding["label"] is None or encoding["columns"] is None:
        raise CheckpointError(
            f"{restored.path} does not describe the columns of its data, which were too many"
        )
    table = apply.Table(
        source,
        encoding,
        selection.labeled,
        subset=selection.subset,
        keep=selection.keep,
        decimal=selection.decimal,
        text_encoding=selection.encoding,
    )

    # An output with kept columns is written in the style of the input.
    dialect = table.table.dialect
    style = CsvStyle()
    if selection.keep and dialect and dialect.delimiter != csv_text.SPACES and not dialect.is_arff:
        marks = {notation.decimal for notation in table.notations.values()}
        has_decimal_comma = "," in marks and dialect.delimiter != ","
        style = CsvStyle(dialect.delimiter, "," if has_decimal_comma else ".", dialect.encoding)

    # The block sizes belong to the identity, since another version may cut the parts differently.
    block_sizes = [csv_text.BLOCK_BYTES, csv_text.BLOCK_DIVISOR, formats.BLOCK_ROWS]
    return PartedData(
        table.parts,
        identity=[table.kept, selection.decimal, selection.encoding, block_sizes],
        numbered=selection.subset != "all",
        kept=table.no_rows,
        style=style,
    )


def _open_frame(frame: Any, y: Any, restored: Restored, selection: RowSelection) -> PartedData:
    """Open a DataFrame for a model of a table.

    y: labels that are not among its columns, or the name of their column.
    """
    if y is None or not selection.labeled or arrays.is_label_name(y, frame):
        return _open_table(frame, restored, selection)
    from hpcai.data.table import formats

    names = [column["name"] for column in label_columns(restored.encoding["label"])]
    return _open_table(formats.with_labels("data", frame, y, names), restored, selection)


def _selected_rows(rows: int, selection: RowSelection) -> Array:
    """Return the sorted numbers of the test rows or of the training rows."""
    train_rows, test_rows = hold_out(rows)
    return np.sort(test_rows if selection.subset == "test" else train_rows)


def _open_archive(
    name: str, named: dict[str, Array], restored: Restored, selection: RowSelection
) -> tuple[int, Take]:
    """Open an archive's arrays; return the number of selected rows and their `Take`.

    `named` has either x_train, y_train, x_test and y_test, or unsplit arrays, which are then split
    as training splits them.
    """
    if "x_train" in named:
        splits = ("train", "test") if selection.subset == "all" else (selection.subset,)
        named = {key: np.concatenate([named[f"{key}_{split}"] for split in splits]) for key in "xy"}
    elif selection.subset != "all":
        selected = _selected_rows(len(named["x"]), selection)
        named = {key: array[selected] for key, array in named.items()}
    x, _ = with_all_inputs(named["x"], restored.encoding)
    return _open_arrays(name, named | {"x": x}, restored, selection)


def _open_arrays(
    name: str, named: dict[str, Array], restored: Restored, selection: RowSelection
) -> tuple[int, Take]:
    """Return the number of samples in named["x"], and a function that takes them by index.

    That function returns the model's inputs, and the encoded targets if labels are wanted and
    `named` has "y". `name` is for messages.

    Raises: DataError for arrays that do not fit the model.
    """
    encoding = restored.encoding
    x = named["x"]
    shape = tuple(encoding["shape"])
    if x.ndim < 1 or (x.shape[1:] or (1,)) != shape or x.dtype.kind not in "buif":
        expected = ", ".join(map(str, shape))
        raise DataError(
            f"{name}: x is {x.dtype} of shape {x.shape}; the model takes numbers, (n, {expected})"
        )
    describes_inputs = any(key in encoding for key in ("largest", "columns", "input_columns"))
    if x.dtype == np.uint8 and encoding["scale"] == 1 and not describes_inputs:
        raise DataError(
            f"{name}: x is uint8, but the model was trained on other numbers; if these are the "
            "same, give x as float32"
        )
    arrays.require_scale(f"{name}: x", x, encoding["scale"], encoding)
    target = None
    if "y" in named and selection.labeled:
        imputes = "impute" in encoding or "masked" in DataSpec.parse(encoding).label
        arrays.check_pair(name, named, min_rows=0, impute=imputes)
        target = _encode_targets(name, named["y"], encoding)
    rows = arrays.flat_rows(name, "x", Scaler(encoding).inputs(f"{name}: x", x))
    # `batch_into` reads only the shape and the scaling of this data set.
    dataset = Dataset(name, rows, rows, rows, rows, shape, 0, encoding["scale"], encoding["shift"])

    def take(index: Array) -> tuple[Array, Array | None]:
        buffer = np.empty((len(index), rows.shape[1]), restored.dtype)
        inputs = batch_into(buffer, rows, index, dataset)
        return inputs, None if target is None else target[index]

    return len(rows), take


def _encode_targets(name: str, y: Array, encoding: dict[str, Any]) -> Array:
    try:
        return encoded(y, DataSpec.parse(encoding).output_label)
    except DataError as error:
        raise DataError(f"{name}: y: {error}") from None


def _open_matrix(
    name: str, matrix: CsrMatrix, restored: Restored, selection: RowSelection
) -> tuple[int, Take]:
    """Return the number of selected sparse rows, and a function that takes rows with targets."""
    matrix.require_features(name, restored.inputs.features)
    target = _encode_targets(name, matrix.labels, restored.encoding) if selection.labeled else None
    if selection.subset == "all":
        selected = np.arange(len(matrix.labels))
    else:
        selected = _selected_rows(len(matrix.labels), selection)
    rows = SparseRows(matrix, selected)

    def take(index: Array) -> tuple[Array, Array | None]:
        inputs, _ = rows.take(index)
        return inputs, None if target is None else target[selected[index]]

    return len(selected), take


def _open_text(path: Path, restored: Restored, selection: RowSelection) -> PartedData:
    """Tokenize the selected split of a text, and return its windows in parts."""
    tokenizer = load_tokenizer(restored.path, restored.inputs.classes)
    context = restored.inputs.context
    content = text.content(path)
    test_start = text.first_test_byte(content, tokenizer, restored.identity.get("test_fraction"))
    if selection.subset == "train":
        content = content[:test_start]
    elif selection.subset == "test":
        content = content[test_start:]
    tokens = text.tokenize_text(path, content, tokenizer)
    max_token = int(tokens.max(initial=0))
    if max_token >= restored.inputs.classes:
        raise DataError(
            f"{path} has the token {max_token:,}, but the model of {restored.path} has "
            f"{restored.inputs.classes:,} tokens; put the model's own {text.FILE} beside it"
        )
    window_count = max(0, len(tokens) - 1) // context
    bytes_per_token = len(content) / max(1, len(tokens))
    parts = _split_into_parts(window_count, lambda index: windows(tokens, index, context), restored)
    return PartedData(parts, bytes_per_token=bytes_per_token)
