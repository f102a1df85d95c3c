"""Parquet, whose blocks are row groups, and Arrow's own files, whose blocks are record batches."""

from __future__ import annotations

import collections
import contextlib
import mmap
import threading
from collections.abc import Iterator, Sequence
from typing import Any

from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.loading.columns import (
    FileColumn,
    as_nullable,
    from_arrow_type,
    from_schema,
    has_nulls,
    require_valid,
)
from hpcai.data.loading.formats.format import BLOCK_BYTES, FileFormat, FileShard, ReadOptions
from hpcai.data.loading.storage import DataFile, RangeFile, Storage

MIN_PART_BYTES = 4 << 20
"""A large block is decoded in parts of 1/64 of a rank's memory, or of this size if that is more."""

CHUNK_BYTES = 800
"""The approximate memory of a parsed footer per column chunk, beside names and statistics."""

LEVEL_BYTES = 8
"""About the memory that decoding takes for each value of a nested column, beside the value."""

OBJECT_BYTES = 64
"""About the memory of a value as a Python object."""

PROBED_ROWS = 16
"""The rows of a first part, where a footer does not tell their size."""

_SHORT = 64
"""Texts with fewer stored bytes per cell may be dictionary indices, and so expand greatly."""


def _expanded_size(table: Any) -> int:
    """Return the bytes of the texts that a table's dictionaries stand for."""
    size = 0
    for column in table.columns:
        for chunk in getattr(column, "chunks", [column]):
            is_dictionary = isinstance(chunk, pa.DictionaryArray)
            if is_dictionary and from_arrow_type("", chunk.type).kind in ("text", "bytes"):
                lengths = pa.compute.binary_length(chunk.dictionary).take(chunk.indices)
                size += pa.compute.sum(lengths, min_count=0).as_py()
    return size


def _part_bytes(options: ReadOptions) -> int:
    """Return the size of a decoded part: 1/64 of a rank's memory (`block_limit` is half)."""
    return max(MIN_PART_BYTES, options.block_limit // 32)


def _split_batch(batch: Any, max_bytes: int) -> Iterator[Any]:
    """Yield slices of a batch whose dictionaries stand for at most these bytes, or single rows."""
    if len(batch) > 1 and _expanded_size(batch) > max_bytes:
        yield from _split_batch(batch.slice(0, len(batch) // 2), max_bytes)
        yield from _split_batch(batch.slice(len(batch) // 2), max_bytes)
    else:
        yield batch


def _maybe_nullable(columns: Sequence[FileColumn], options: ReadOptions) -> list[FileColumn]:
    """Return the columns to read whose type depends on whether values are missing."""
    return [
        column for column in columns if options.wants(column.name) and as_nullable(column) != column
    ]


def _make_nullable(
    columns: tuple[FileColumn, ...], names_with_nulls: set[str]
) -> tuple[FileColumn, ...]:
    """Return the columns, with those named in `names_with_nulls` made nullable."""
    if not names_with_nulls:
        return columns
    return tuple(
        as_nullable(column) if column.name in names_with_nulls else column for column in columns
    )


def open_parquet(source: Any, **options: Any) -> pa.parquet.ParquetFile:
    """Return a Parquet file that verifies the checksums of its pages.

    options: those of ParquetFile.
    """
    return pa.parquet.ParquetFile(
        source, pre_buffer=False, page_checksum_verification=True, **options
    )


def open_ipc(source: Any, fields: Sequence[int] = ()) -> tuple[pa.Schema, Iterator[pa.RecordBatch]]:
    """Return the schema and the batches of a seekable file in Arrow's file or stream format.

    Args:
        fields: the numbers of the columns to read; by default all.
    """
    if _is_ipc_file(source):
        reader = pa.ipc.open_file(source, options=_ipc_options(fields))
        return reader.schema, map(reader.get_batch, range(reader.num_record_batches))
    reader = pa.ipc.open_stream(source, options=_ipc_options(fields))
    return reader.schema, iter(reader)


class _FooterCache:
    """The latest parsed footers, so as not to read one for each row group.

    It holds `max_bytes` and one more footer.
    """

    def __init__(self, storage: Storage, max_bytes: int):
        self._storage = storage
        self._max_bytes = max_bytes
        self._bytes = 0
        self._footers = collections.OrderedDict[DataFile, Any]()
        self._lock = threading.RLock()

    def get(self, file: DataFile) -> pa.parquet.FileMetaData:
        """Return a file's footer. Once the cache is full, local files are parsed one at a time."""
        is_serial = self._bytes > self._max_bytes and not file.is_remote
        with self._lock if is_serial else contextlib.nullcontext():
            with self._lock:
                if file in self._footers:
                    return self._footers[file]
                while self._bytes > self._max_bytes:
                    _, oldest = self._footers.popitem(last=False)
                    self._bytes -= _footer_bytes(oldest)
            reader = pa.parquet.ParquetReader()
            with _open(self._storage, file) as source:
                reader.open(source)
            with self._lock:
                if file not in self._footers:
                    self._footers[file] = reader.metadata
                    self._bytes += _footer_bytes(reader.metadata)
                return self._footers[file]


def _footer_bytes(footer: pa.parquet.FileMetaData) -> int:
    """Estimate the memory that a parsed footer takes."""
    chunks = (footer.num_columns + 1) * (footer.num_row_groups + 1)
    return int(CHUNK_BYTES * chunks + footer.serialized_size)


def _open(storage: Storage, file: DataFile) -> Any:
    return RangeFile(storage, file) if file.is_remote else pa.OSFile(file.path)


class Parquet(FileFormat):
    """A scan reads only the footer."""

    name = "Parquet"
    suffixes = (".parquet", ".pq")
    compresses_cells = True
    streams_blocks = True

    def __init__(self, storage: Storage, options: ReadOptions):
        super().__init__(storage, options)
        self._footers = _FooterCache(storage, _part_bytes(options))
        self._last: tuple[Any, tuple[FileColumn, ...]] | None = None

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        footer = self._footers.get(shard.files[0])
        groups = [footer.row_group(i) for i in range(footer.num_row_groups)]
        columns = self._columns(footer)
        maybe_nullable = _leaves(footer, _maybe_nullable(columns, self.options))
        columns = _make_nullable(
            columns, self._columns_with_nulls(shard.files[0], footer, maybe_nullable)
        )
        wanted = [column for column in columns if self.options.wants(column.name)]
        width = sum(column.width for column in wanted)
        leaves = _leaves(footer, [column for column in wanted if column.kind != "numbers"])
        sizes = [group.num_rows * width + _cell_bytes(group, leaves) for group in groups]
        return FileShard(shard.files, columns, [group.num_rows for group in groups], sizes)

    def _columns_with_nulls(
        self, file: DataFile, footer: pa.parquet.FileMetaData, leaves: dict[int, FileColumn]
    ) -> set[str]:
        """Return the names of the columns that have nulls.

        Only chunks without statistics are read.
        """
        if not leaves:
            return set()
        schema = _schema(footer)
        optional = [leaf for leaf in leaves if schema.column(leaf).max_definition_level]
        if not optional:
            return set()
        names = set()
        for block in range(footer.num_row_groups):
            group = footer.row_group(block)
            unknown = {}
            for leaf in optional:
                statistics = group.column(leaf).statistics
                if statistics is None or not statistics.has_null_count:
                    unknown[leaf] = leaves[leaf]
                elif statistics.null_count:
                    names.add(leaves[leaf].name)
            if unknown and group.num_rows:
                names.update(self._scan_for_nulls(file, footer, block, unknown))
        return names

    def _scan_for_nulls(
        self, file: DataFile, footer: Any, block: int, leaves: dict[int, FileColumn]
    ) -> Iterator[str]:
        """Read these columns of a row group, and yield the names of those that have nulls."""
        with _open(self.storage, file) as source:
            reader = open_parquet(source, metadata=footer, buffer_size=BLOCK_BYTES).reader
            try:
                for leaf, column in leaves.items():
                    batch_rows = max(1, BLOCK_BYTES // max(column.width, 1))
                    batches = reader.iter_batches(batch_rows, [block], [leaf], use_threads=False)
                    if any(has_nulls(batch[0]) for batch in batches):
                        yield column.name
            except (pa.ArrowException, OSError) as error:
                # Only I/O errors propagate. Damage is left to the read, which loses just one block.
                if getattr(error, "errno", None):
                    raise

    def _columns(self, footer: pa.parquet.FileMetaData) -> tuple[FileColumn, ...]:
        """Return a file's columns.

        Converting a schema costs more than reading a footer, so the latest result is kept.
        """
        if last := self._last:  # read once, since another thread may replace it
            last_footer, last_columns = last
            is_same_metadata = last_footer.metadata == footer.metadata
            if is_same_metadata and _schema(last_footer).equals(_schema(footer)):
                return last_columns
        columns = from_schema(_schema(footer).to_arrow_schema())
        is_small = _footer_bytes(footer) <= _part_bytes(self.options)
        self._last = (footer, columns) if is_small else None
        return columns

    def read_parts(
        self, shard: FileShard, block: int, columns: Sequence[FileColumn]
    ) -> Iterator[dict[str, Any]]:
        """See FileFormat."""
        footer = self._footers.get(shard.files[0])
        group = footer.row_group(block)
        leaves = _leaves(footer, columns)
        max_bytes = _part_bytes(self.options)
        size = group.num_rows * sum(column.width for column in columns) + _cell_bytes(group, leaves)
        # Estimate the memory of decoding the row group at once.
        peak_bytes = size
        hidden_bytes = 0
        dictionary_columns = []  # the columns to keep dictionary-encoded
        for leaf, column in leaves.items():
            if column.kind != "numbers" or column.shape:
                chunk = group.column(leaf)
                if column.kind == "object":
                    peak_bytes += OBJECT_BYTES * chunk.num_values
                elif column.kind == "list" or column.shape:
                    peak_bytes += LEVEL_BYTES * chunk.num_values
                if _is_repeating(chunk, column):
                    dictionary_columns.append(column.name)
                else:
                    hidden_bytes += _hidden_bytes(chunk, column)
        may_grow = hidden_bytes > max_bytes
        if size > max_bytes:
            # parts don't help with very many columns, since each keeps a page and a dictionary in
            # memory
            page_bytes = sum(
                min(group.column(leaf).total_uncompressed_size, BLOCK_BYTES) for leaf in leaves
            )
            self.require_small(shard, block, min(size, page_bytes - 8 * MIN_PART_BYTES))

        with _open(self.storage, shard.files[0]) as source:
            if isinstance(source, RangeFile) and size <= max_bytes:
                _fetch_together(source, [group.column(leaf) for leaf in leaves])
            buffer_size = max(max_bytes // len(leaves), 1 << 16) if size > max_bytes else 0
            reader = open_parquet(
                source, metadata=footer, read_dictionary=dictionary_columns, buffer_size=buffer_size
            ).reader
            if peak_bytes <= max_bytes and not may_grow:
                table = reader.read_row_group(block, column_indices=[*leaves], use_threads=False)
                batches = iter([table])
            else:
                max_rows = max(1, group.num_rows * max_bytes // peak_bytes)
                first_rows = PROBED_ROWS if may_grow else max_rows
                batches = _batches(reader, block, [*leaves], first_rows, max_rows, max_bytes)
            for batch in batches:
                parts = _split_batch(batch, max_bytes) if dictionary_columns else [batch]
                for part in parts:
                    yield dict(zip(part.schema.names, part.columns, strict=True))


def _batches(
    reader: Any, block: int, leaves: list[int], first_rows: int, max_rows: int, max_bytes: int
) -> Iterator[Any]:
    """Yield a row group in batches, adapting their length to the size of the rows seen so far."""
    min_rows = min(PROBED_ROWS, max_rows)
    for batch in reader.iter_batches(min(first_rows, max_rows), [block], leaves, use_threads=False):
        fitting_rows = len(batch) * max_bytes // max(batch.get_total_buffer_size(), 1)
        # The batches grow by at most 64 times, since a few rows say little about the next.
        reader.set_batch_size(max(min_rows, min(fitting_rows, max_rows, 64 * len(batch))))
        yield batch


def _fetch_together(source: RangeFile, chunks: Sequence[Any]) -> None:
    """Fetch column chunks by one request, unless the gaps between them exceed their own size."""
    starts = [chunk.dictionary_page_offset or chunk.data_page_offset for chunk in chunks]
    sizes = [chunk.total_compressed_size for chunk in chunks]
    stop = max((start + size for start, size in zip(starts, sizes, strict=True)), default=0)
    if chunks and stop - min(starts) <= 2 * sum(sizes):
        source.hold(min(starts), stop)


def _cell_bytes(group: Any, leaves: dict[int, FileColumn]) -> int:
    """Return the bytes of a row group's cells of varying size. For texts it is a lower bound."""
    size = 0
    for i, column in leaves.items():
        if column.kind not in ("numbers", "nullable"):
            chunk = group.column(i)
            if column.dtype is None:
                size += chunk.total_uncompressed_size
            else:
                size += chunk.num_values * column.dtype.itemsize
    return size


def _is_repeating(chunk: Any, column: FileColumn) -> bool:
    """Return whether a column chunk is read as a dictionary; see _SHORT."""
    is_flat = column.kind in ("text", "bytes") and chunk.physical_type == "BYTE_ARRAY"
    return bool(
        is_flat
        and chunk.has_dictionary_page
        and chunk.total_uncompressed_size < _SHORT * chunk.num_values
    )


def _hidden_bytes(chunk: Any, column: FileColumn) -> int:
    """Return the worst-case size of a dictionary- or delta-encoded byte column chunk; else 0."""
    if column.dtype is not None or not chunk.physical_type.endswith("BYTE_ARRAY"):
        return 0
    if chunk.has_dictionary_page:
        dictionary_bytes = chunk.data_page_offset - chunk.dictionary_page_offset
        data_bytes = chunk.total_compressed_size - dictionary_bytes
        # Larger data pages mean that the writer has given up on its dictionary.
        can_expand = data_bytes < _SHORT * chunk.num_values
    else:
        expanding = {"DELTA_BYTE_ARRAY", "PLAIN_DICTIONARY", "RLE_DICTIONARY"}
        can_expand = not expanding.isdisjoint(chunk.encodings)
    return int(chunk.num_values * chunk.total_uncompressed_size) if can_expand else 0


def _schema(footer: pa.parquet.FileMetaData) -> pa.parquet.ParquetSchema:
    """Return a footer's schema.

    `footer.schema` would make a reference cycle, which keeps the footer until a collection.
    """
    return pa.parquet.ParquetSchema(footer)


def _leaves(
    footer: pa.parquet.FileMetaData, columns: Sequence[FileColumn]
) -> dict[int, FileColumn]:
    """Map the number of each Parquet leaf column to the one of `columns` that it belongs to."""
    if not columns:
        return {}
    by_name = {column.name: column for column in columns}
    schema = _schema(footer)
    leaves = {}
    for i in range(footer.num_columns):
        leaf = schema.column(i)
        name = leaf.path
        if name != leaf.name:
            # A nested leaf has a path such as a.list.element; go up to the column's name.
            name = name.rpartition(".")[0]
            while name not in by_name and "." in name:
                name = name.rpartition(".")[0]
        if name in by_name:
            leaves[i] = by_name[name]
    return leaves


class ArrowFiles(FileFormat):
    """Arrow's file format (Feather 2), and its stream format, which Hugging Face's `datasets` uses.

    The layout of a stream is the offset of each record batch. A stream with dictionaries is one
    block, since a batch needs those before it.
    """

    name = "Arrow"
    suffixes = (".arrow", ".arrows", ".feather", ".ipc")
    compresses_cells = True

    def _source(self, file: DataFile) -> pa.NativeFile:
        if file.is_remote:
            return pa.PythonFile(RangeFile(self.storage, file, min_request=1 << 16), "r")
        return pa.OSFile(file.path)

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        rows = []
        sizes = []
        pages = _mmap_file(shard.files[0])
        source = pa.BufferReader(pa.py_buffer(pages)) if pages else self._source(shard.files[0])
        with source:
            is_file = _is_ipc_file(source)
            schema, _ = open_ipc(source)
            columns = from_schema(schema)
            fields = [i for i, name in enumerate(schema.names) if self.options.wants(name)]
            _, batches = open_ipc(source, fields)
            offsets = [source.tell()]
            maybe_nullable = _maybe_nullable(columns, self.options)
            names_with_nulls: set[str] = set()
            for batch in batches:
                names_with_nulls.update(
                    column.name for column in maybe_nullable if has_nulls(batch[column.name])
                )
                rows.append(batch.num_rows)
                sizes.append(batch.nbytes)
                offsets.append(source.tell())
                if pages and len(pages) > MIN_PART_BYTES:
                    pages.madvise(mmap.MADV_DONTNEED)  # else the process would grow with the file
        columns = _make_nullable(columns, names_with_nulls)
        if not is_file and "dictionary<" in str(schema.types):
            return FileShard(shard.files, columns, [sum(rows)], [sum(sizes)], layout=())
        return FileShard(shard.files, columns, rows, sizes, layout=None if is_file else offsets)

    def read_parts(
        self, shard: FileShard, block: int, columns: Sequence[FileColumn]
    ) -> Iterator[dict[str, Any]]:
        """See FileFormat."""
        names = [column.name for column in columns]
        for stored in self._batches(shard, block, set(names)):
            batch = stored.select(names)
            batch.validate()
            for values in batch.columns:
                require_valid(values)  # offsets come from the file as they are
            for part in _split_batch(batch, _part_bytes(self.options)):
                if len(names) == len(shard.columns):
                    yield {name: part[name] for name in names}
                else:  # a view would keep the other columns in memory
                    yield {name: pa.concat_arrays([part[name]]) for name in names}

    def _batches(self, shard: FileShard, block: int, names: set[str]) -> Iterator[pa.RecordBatch]:
        """Yield the record batches of a block, with at least these columns."""
        (file,) = shard.files
        # A remote file is read with all columns, since each column would be a request.
        is_local_subset = len(names) < len(shard.columns) and not file.is_remote
        with self._source(file) as source:
            fields = []
            if is_local_subset:
                schema, _ = open_ipc(source)
                fields = [i for i, name in enumerate(schema.names) if name in names]
            if shard.layout is None:  # the file format
                yield pa.ipc.open_file(source, options=_ipc_options(fields)).get_batch(block)
            elif not shard.layout:  # a stream with dictionaries
                _, batches = open_ipc(source, fields)
                yield from batches
            else:
                schema, _ = open_ipc(source)
                start, stop = shard.layout[block : block + 2]
                content = pa.py_buffer(self.storage.read(file, start, stop))
                yield pa.ipc.read_record_batch(content, schema)


def _mmap_file(file: DataFile) -> mmap.mmap | None:
    """Return a local file in memory, so that a scan reads only the pages that it touches."""
    if file.is_remote or not file.size:
        return None
    with open(file.path, "rb") as source:
        return mmap.mmap(source.fileno(), 0, access=mmap.ACCESS_READ)


def _is_ipc_file(source: Any) -> bool:
    """Return whether a file has Arrow's file format, and rewind it."""
    source.seek(0)
    magic = source.read(6)
    source.seek(0)
    return bool(magic == b"ARROW1")


def _ipc_options(fields: Sequence[int]) -> pa.ipc.IpcReadOptions:
    return pa.ipc.IpcReadOptions(use_threads=False, included_fields=[*fields])
