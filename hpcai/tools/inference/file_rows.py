"""Reads the sources data-files and token-files in parts, encoded for a restored model."""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import WorkGroup
from hpcai.common import log
from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.data.dataset import Chunk, ReadChunk, merged_unseen
from hpcai.data.encoding.channels import channels_in
from hpcai.data.encoding.spec import LABELS, DataSpec, choose_label, column_positions, match_columns
from hpcai.data.loading import encoders, fitting, held_out, listing, survey
from hpcai.data.loading.columns import FileColumn
from hpcai.data.loading.encoders import Columns
from hpcai.data.loading.feed import Feed
from hpcai.data.loading.file_source import FileSource
from hpcai.data.loading.formats.format import ReadOptions
from hpcai.data.loading.formats.named_arrays import NamedArrays
from hpcai.data.loading.index import SourceIndex, build, build_splits
from hpcai.data.loading.loader import memory_limit
from hpcai.data.loading.splits import ALL
from hpcai.data.loading.storage import Storage
from hpcai.data.table import apply, cells
from hpcai.data.table.names import has_class_names
from hpcai.data.validation import Validation
from hpcai.errors import DataError, UsageError
from hpcai.tools.inference.model import Restored
from hpcai.train.named_inputs import axes_to_predict

Unseen = dict[str, list[str]]


class FileRows(NamedTuple):
    """The samples to predict.

    Attributes:
        samples: their index.
        is_subset: whether they are only some of their files' samples.
        memory: the bytes that each rank may use.
    """

    samples: SourceIndex
    is_subset: bool
    memory: int

    def grid(self, variable: str) -> dict[str, Any]:
        """Return by name the coordinates of a named array's cells; see `cells.grids`."""
        reader: Any = self.samples.format
        coordinates = self.samples.shards[0].layout.grid.get(variable, {})
        return {name: reader.whole(coordinate) for name, coordinate in coordinates.items()}


def find_rows(
    place: str,
    encoding: Mapping[str, Any],
    subset: str,
    keep: Sequence[str],
    ranks: WorkGroup,
    labeled: bool = True,
    storage: Storage | None = None,
    ignore: Sequence[str] = (),
) -> FileRows:
    """Return "all" samples of a source, or those that training took for "test" or "train".

    Collective.

    encoding: the model's, with the fields of Dataset.inputs.
    ignore: the coordinates that are not compared.
    Raises: UsageError, DataError, on all ranks.
    """
    memory = memory_limit(None, ranks)
    rule = listing.listing_like(None if subset == "all" else encoding)
    record = encoding.get(held_out.FILES, {})
    if record.get("transformed"):
        raise UsageError(
            f"{place}: expected samples after the transforms of training, got files; read them "
            "with a loader that has these transforms, and give its arrays to hpcai.predictions"
        )
    unread = record.get("unread_npy", [])
    options = ReadOptions(memory // 2, as_table=True, listing=rule, unread_npy=unread)
    options = options._replace(fills=record.get("fills", options.fills), ignore=(*ignore,))
    if "axes" in encoding:
        axes = (
            axes_to_predict(encoding, labeled)
            if subset == "all"
            else copy.deepcopy(encoding["axes"])
        )
        if storage and subset == "all":  # a program expects its rows in the order that it gave
            axes["only_scores" if labeled and axes["lead"] else "keeps_order"] = True
        axes["ignored"] = [name for name in axes["ignored"] if not is_kept(name, keep)]
        axes["ignored"] += ignore
        if axes.get("inputs"):
            axes["inputs"] += keep
        options = options._replace(axes=axes)
    if context := encoding["context"]:
        token_dtype = encoders.token_dtype(encoding["classes"])
        options = options._replace(context=context, token_dtype=token_dtype)
    choose = (lambda found: [ALL]) if subset == "all" else listing.each_split

    def scan(**changes: Any) -> Mapping[str, SourceIndex]:
        changed = copy.deepcopy(options)._replace(**changes)  # a scan adds to the axes
        return build_splits(
            listing.source_paths(place), changed, storage or Storage(), ranks, choose
        )

    indexes = scan() if subset == "all" else _as_in_training(scan, record, ranks)
    first_index = next(iter(indexes.values()))
    if ranks.rank == 0:
        for warning in first_index.warnings:
            log.warn(warning)
    index = first_index if subset == "all" else ranks.share(lambda: _split(indexes, subset, record))
    if unread and keep:
        index = _with_kept_files(index, keep, ranks)
    return FileRows(index, is_subset=index.original_starts is not None, memory=memory)


def _as_in_training(
    scan: Callable[..., Mapping[str, SourceIndex]], record: Mapping[str, Any], ranks: WorkGroup
) -> Mapping[str, SourceIndex]:
    """Return the splits, without broken or absent parts if training lacked the same. Collective."""
    if record.get("skips_broken"):
        found = scan(skip_broken=True)
        return {split: survey.intact_index(index, ranks, []) for split, index in found.items()}
    try:
        return scan()
    except DataError:
        with contextlib.suppress(DataError):
            indexes = scan(resumes=True)
            test = ranks.on_root(lambda: held_out.identity_of(_split(indexes, "test", record)))
            if test == record.get("test"):
                return indexes
        raise


def is_kept(name: str, keep: Sequence[str]) -> bool:
    """Return whether a name matches one of these patterns, in any case."""
    return any(fnmatchcase(name.casefold(), part.strip().casefold()) for part in keep)


def _with_kept_files(index: SourceIndex, keep: Sequence[str], ranks: WorkGroup) -> SourceIndex:
    """Return the same samples with the kept .npy files that training ignored. Collective.

    These files change the blocks, so the rows of training are found without them.
    """
    options = index.format.options
    unread = [name for name in options.unread_npy if not is_kept(name, keep)]
    wider = build(index.places, options._replace(unread_npy=unread), index.format.storage, ranks)
    if index.original_starts is None:
        return wider
    return ranks.share(lambda: wider.subset(index.original_numbers(np.arange(index.samples))))


def _split(
    indexes: Mapping[str, SourceIndex], subset: str, record: Mapping[str, Any]
) -> SourceIndex:
    """Return the "train" or "test" samples, held out as the model's training held them out."""
    name = next(iter(indexes.values())).name
    if subset == "test" and held_out.has_test_files(indexes):
        return indexes.get("test") or indexes["validation"]
    if not indexes.keys() & {"train", ALL}:
        raise DataError(f"{name}: expected samples for training, got only {name_list([*indexes])}")
    has_validation_files = "test" in indexes and "validation" in indexes
    validation = None
    if record.get("validation") and not has_validation_files:
        validation = Validation(*record["validation"])
    train, test, *_ = held_out.divide(indexes, validation, record.get("test_fraction"))
    if subset == "test" and record.get("test") != held_out.identity_of(test):
        raise DataError(
            f"{name}: cannot find the rows for --rows test: training did not hold them out of "
            "these files; give the data as training read them, or take --rows all"
        )
    return test if subset == "test" else train


class FileParts:
    """Cuts the samples into parts at block boundaries, so that each block is read by one replica.

    Args:
        rows: the samples.
        restored: the model.
        labeled: whether to read labels, if the files have them.
        keep: columns, or patterns of their names, whose cells go into the chunks.
        part_size: the approximate number of samples in a part.
        by_position: returns the model's inputs for samples in an array, if its inputs have no
            names.

    Attributes:
        kept: the kept columns, as Arrow arrays without rows.
    """

    def __init__(
        self,
        rows: FileRows,
        restored: Restored,
        labeled: bool,
        keep: Sequence[str],
        part_size: int,
        by_position: Callable[[Array], Array],
    ):
        self.rows = rows
        self.part_size = part_size
        self.spec = DataSpec.parse(restored.encoding)
        self._by_position = by_position
        self._source = self._source_of(None)
        names = [column.name for column in rows.samples.columns]
        self._kept_names = apply.kept_columns(rows.samples.name, names, keep)
        self._kept_source = self._source_of(self._kept_names) if keep else None
        self._targets: Callable[[Columns], Array] | None = None
        self._table = encoders.TableInputs(self.spec)
        self._inputs: list[str] = []

        # Encode the first sample now, so that files that do not fit the model fail early.
        first_sample = self._source.values(np.arange(1))
        if not self.spec.context:
            self._choose_columns(first_sample, labeled)
        trained_on = self.spec.encoding.get(fitting.ARRAYS, self._inputs)
        # Other formats name a column by its file or its extension, and x is any input.
        has_variables = isinstance(rows.samples.format, NamedArrays) and "axes" in restored.encoding
        if has_variables and "x" not in (*trained_on, *self._inputs):
            match_columns(trained_on, self._inputs, rows.samples.name)
        if trained_on != self._inputs and restored.mesh.world.rank == 0:
            log.warn(f"{name_list(self._inputs)} is taken for the model's {name_list(trained_on)}")
        self._source.encoded(functools.partial(self._encode, {}), first_sample, np.arange(1))
        self.kept = {name: column[:0] for name, column in self._kept_cells(np.arange(1)).items()}

    def _source_of(self, names: Sequence[str] | None) -> FileSource:
        """Return a source of the samples with these columns; None means all."""
        index = copy.copy(self.rows.samples)
        if names is not None:
            index.columns = tuple(column for column in index.columns if column.name in names)
            index.partitions = tuple(column for column in index.partitions if column.name in names)
        return FileSource(Feed(index, WorkGroup(), self.rows.memory, cache=False))

    def _choose_columns(self, first_sample: Columns, labeled: bool) -> None:
        """Find the columns of the label and of the inputs, from the first sample."""
        spec = self.spec
        where = self.rows.samples.name
        label = _label_among([*first_sample], spec, where)
        if label and labeled:
            has_names = has_class_names(spec.label)
            declared = fitting.declared_classes(self.rows.samples, label) if has_names else ()
            self._targets = encoders.target_encoder(label, spec, declared)
        if not spec.inputs:
            self._inputs = fitting.unnamed_inputs(spec, first_sample, label, where)
            if not self._inputs:
                raise DataError(
                    f"{where}: expected a column of arrays or columns of numbers, got "
                    f"{name_list([*first_sample])}"
                )

    def _encode(self, unseen: Unseen, batch: Columns) -> tuple[Array, Array | None]:
        """Return x and the targets of a batch, and add its unseen categories to `unseen`."""
        if self.spec.context:
            return encoders.token_windows(self.rows.samples.name, self.spec.classes, batch)
        if self._inputs:
            channels = channels_in(self.spec.encoding)
            x = self._by_position(encoders.stacked(batch, self._inputs, channels))
        else:
            x, batch_unseen = self._table.encode(batch)
            unseen.update(merged_unseen([unseen, batch_unseen]))
        try:
            return x, self._targets(batch) if self._targets else None
        except DataError as error:
            raise DataError(f"{error}; correct it, or {apply.SKIP_LABELS}") from None

    def _kept_cells(self, ids: Array) -> dict[str, Any]:
        """Return the --keep-columns of the samples `ids`, as Arrow arrays by name.

        Raises: UsageError for a column whose cells are not single numbers or texts.
        """
        if self._kept_source is None:
            return {}
        columns = {column.name: column for column in self.rows.samples.columns}
        for name in self._kept_names:
            if columns[name].kind not in ("numbers", "nullable", "text") or columns[name].shape:
                raise UsageError(
                    f"--keep-columns: expected numbers or texts, got {columns[name]} in {name!r}; "
                    "leave it out"
                )
        values = self._kept_source.values(ids)
        return {name: _as_written(values[name], columns[name]) for name in self._kept_names}

    def parts(self) -> Iterator[ReadChunk]:
        """Yield a reader for each part; the parts depend only on the files."""
        starts = self.rows.samples.starts
        begin = 0
        while begin < starts[-1]:
            block = min(int(np.searchsorted(starts, begin + self.part_size)), len(starts) - 1)
            yield functools.partial(self._read, begin, int(starts[block]))
            begin = int(starts[block])

    def _read(self, begin: int, end: int) -> Chunk:
        """Return the samples from `begin` to `end` as a chunk that encodes them on demand."""
        unseen = Unseen()  # filled as the samples are taken

        def take(index: Array) -> tuple[Array, Array | None]:
            ids = begin + index
            encode = functools.partial(self._encode, unseen)
            return self._source.encoded(encode, self._source.values(ids), ids)

        ids = np.arange(begin, end)
        numbers = None
        if self.rows.is_subset and not self.spec.context:
            numbers = self.rows.samples.original_numbers(ids)
        return Chunk(end - begin, take, unseen, numbers, self._kept_cells(ids))


def _as_written(values: Array, column: FileColumn) -> Any:
    """Return kept cells as an Arrow array.

    Classes get their names, as predictions have; a number without a name is missing.
    """
    if not column.classes:
        return cells.typed(values, column.dtype)
    names = dict(enumerate(column.classes))
    return cells.typed(np.array([names.get(number) for number in values.tolist()], object), None)


def _label_among(names: Sequence[str], spec: DataSpec, where: str) -> str | None:
    """Return the name of the label's column, or None if there is none.

    If the model's label has no name, it is the column that training would choose.
    """
    if spec.target:
        positions = column_positions(encoders.label_names(spec.target, names), names)
        return None if -1 in positions else ",".join(names[position] for position in positions)
    positions = column_positions(names, spec.inputs)
    others = [name for name, position in zip(names, positions, strict=True) if position < 0]
    if max(column_positions(LABELS, others)) < 0:
        return None
    return choose_label(others, None, where).name
