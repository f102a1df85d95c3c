"""Parquet, whose blocks are row groups, and Arrow's own files, whose blocks are record batches."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.loading.columns import FileColumn, of_schema, of_type
from hpcai.data.loading.formats.format import FileFormat, FileShard, ReadOptions
from hpcai.data.loading.storage import DataFile, RangeFile, Storage

FOOTERS_KEPT = 256
"""The number of Parquet footers that a rank keeps, so as not to read one for each row group."""

_SHORT = 64
"""Texts that take fewer bytes a cell in a file may be indices into a dictionary of long ones, so their size is checked first."""


def _expanded_size(table: Any) -> int:
    """Return the bytes of the texts that a table's dictionaries stand for."""
    chunks = (chunk for column in table.columns for chunk in getattr(column, "chunks", [column]))
    return sum(
        pa.compute.sum(pa.compute.binary_length(chunk.dictionary).take(chunk.indices), min_count=0).as_py()
        for chunk in chunks
        if isinstance(chunk, pa.DictionaryArray) and of_type("", chunk.type).kind in ("text", "bytes")
    )


class Parquet(FileFormat):
    """A scan reads only the footer."""

    name, suffixes, compresses_cells = "Parquet", (".parquet", ".pq"), True

    def __init__(self, storage: Storage, options: ReadOptions):
        super().__init__(storage, options)
        self._footer = functools.lru_cache(FOOTERS_KEPT)(functools.partial(_footer, storage))
        self._last: tuple[Any, Any, tuple[FileColumn, ...]] | None = None

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        footer, last = self._footer(shard.files[0]), self._last
        schema, notes = footer.schema, footer.metadata
        if last is None or last[1] != notes or not last[0].equals(schema):  # converting costs more than reading a footer
            last = self._last = schema, notes, of_schema(schema.to_arrow_schema())
        columns = last[2]
        wanted = [column for column in columns if self.options.wants(column.name)]
        width, varying = sum(column.width for column in wanted), [column for column in wanted if column.kind != "numbers"]
        leaves = _leaves(footer, varying) if varying else []
        groups = [footer.row_group(i) for i in range(footer.num_row_groups)]
        sizes = [group.num_rows * width + sum(group.column(i).total_uncompressed_size for i in leaves) for group in groups]
        return FileShard(shard.files, columns, [group.num_rows for group in groups], sizes)

    def read(self, shard: FileShard, block: int, columns: Sequence[FileColumn]) -> dict[str, Any]:
        """See FileFormat."""
        (file,), footer = shard.files, self._footer(shard.files[0])
        leaves, group = _leaves(footer, columns), footer.row_group(block)
        chunks, cells = [group.column(i) for i in leaves], {column.name for column in columns if column.kind in ("text", "bytes")}
        repeating = [
            chunk.path_in_schema
            for chunk in chunks
            if chunk.path_in_schema in cells
            and chunk.has_dictionary_page
            and chunk.total_uncompressed_size < _SHORT * chunk.num_values
        ]
        with RangeFile(self.storage, file) if file.is_remote else pa.OSFile(file.path) as source:
            if isinstance(source, RangeFile):
                starts = [chunk.dictionary_page_offset or chunk.data_page_offset for chunk in chunks]
                sizes = [chunk.total_compressed_size for chunk in chunks]
                stop = max(start + size for start, size in zip(starts, sizes, strict=True))
                if stop - min(starts) <= 2 * sum(sizes):
                    source.hold(min(starts), stop)
            reader = pa.parquet.ParquetFile(
                source, metadata=footer, read_dictionary=repeating, pre_buffer=False, page_checksum_verification=True
            ).reader
            table = reader.read_row_group(block, column_indices=leaves, use_threads=False)
        self.require_small(shard, block, _expanded_size(table))
        return {column.name: table[column.name] for column in columns}


def _footer(storage: Storage, file: DataFile) -> pa.parquet.FileMetaData:
    reader = pa.parquet.ParquetReader()
    with RangeFile(storage, file) if file.is_remote else pa.OSFile(file.path) as source:
        reader.open(source)
        return reader.metadata


def _leaves(footer: pa.parquet.FileMetaData, columns: Sequence[FileColumn]) -> list[int]:
    """Return the numbers of the file's flat columns that belong to these columns."""
    names = {column.name for column in columns}
    leaves = [footer.schema.column(i) for i in range(footer.num_columns)]
    return [
        i
        for i, leaf in enumerate(leaves)
        if (leaf.path in names if leaf.path == leaf.name else any(leaf.path.startswith(f"{name}.") for name in names))
    ]


class ArrowFiles(FileFormat):
    """Arrow's file format (Feather 2), and its stream format, in which Hugging Face's `datasets` saves.

    The layout of a stream is the offset of each record batch. A stream with dictionaries is one block, since a batch needs those
    before it.
    """

    name, suffixes, compresses_cells = "Arrow", (".arrow", ".arrows", ".feather", ".ipc"), True

    def _source(self, file: DataFile, mapped: bool) -> pa.NativeFile:
        if file.is_remote:
            return pa.PythonFile(RangeFile(self.storage, file, 1 << 16), "r")
        return pa.memory_map(file.path) if mapped else pa.OSFile(file.path)

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        rows, sizes, offsets = [], [], []
        with self._source(shard.files[0], mapped=True) as source:
            is_file = source.read(6) == b"ARROW1"
            source.seek(0)
            reader = (pa.ipc.open_file if is_file else pa.ipc.open_stream)(source, options=_one_thread())
            columns = of_schema(reader.schema)
            offsets.append(source.tell())
            for batch in map(reader.get_batch, range(reader.num_record_batches)) if is_file else reader:
                rows.append(batch.num_rows)
                sizes.append(sum(batch[name].nbytes for name in batch.schema.names if self.options.wants(name)))
                offsets.append(source.tell())
        if not is_file and "dictionary<" in str(reader.schema.types):
            return FileShard(shard.files, columns, [sum(rows)], [sum(sizes)], ())
        return FileShard(shard.files, columns, rows, sizes, None if is_file else offsets)

    def read(self, shard: FileShard, block: int, columns: Sequence[FileColumn]) -> dict[str, Any]:
        """See FileFormat."""
        with self._source(shard.files[0], mapped=False) as source:
            if shard.layout is None:
                batch = pa.ipc.open_file(source, options=_one_thread()).get_batch(block)
            elif not shard.layout:
                batch = pa.ipc.open_stream(source, options=_one_thread()).read_all()
            else:
                schema = pa.ipc.open_stream(source).schema
                batch = pa.ipc.read_record_batch(
                    pa.py_buffer(self.storage.read(shard.files[0], *shard.layout[block : block + 2])), schema
                )
        batch = batch.select([column.name for column in columns])
        batch.validate(full=True)  # offsets come from the file as they are
        self.require_small(shard, block, _expanded_size(batch))
        return {column.name: batch[column.name] for column in columns}


def _one_thread() -> pa.ipc.IpcReadOptions:
    return pa.ipc.IpcReadOptions(use_threads=False)
