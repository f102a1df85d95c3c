"""The protocol of a file format.

A *shard* is a file, or files that belong together. A *block* is a part of a shard that is read at
once, such as a row group.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from hpcai.common.text import format_bytes
from hpcai.data.encoding.spec import LABELS, NEXT
from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.loading.columns import FileColumn, as_nullable
from hpcai.data.loading.storage import DataFile, RangeFile, Storage
from hpcai.errors import DataError

BLOCK_BYTES = 2 << 20
"""The size of a block where the format leaves the choice.

Smaller blocks shuffle better, and larger ones read faster.
"""

CODECS = {
    ".gz": "gzip",
    ".tgz": "gzip",
    ".zst": "zstd",
    ".zstd": "zstd",
    ".bz2": "bz2",
    ".lz4": "lz4",
    ".br": "brotli",
}


LISTINGS = BY_NUMBER, ALPHABETICAL, UNFILTERED = "by number", "alphabetical", "unfiltered"
"""The orders and choices of files. A new run takes the first, and a stored run keeps its own.

ALPHABETICAL puts x_10 before x_2. So does UNFILTERED, which also takes every file that has the
format's suffix, such as a link to another one.
"""

DEFAULT_FILLS, AS_XARRAY, STATED_FILLS, NONZERO_FILLS = "inferred", "xarray", "stated", "nonzero"
"""The rules for the missing values of arrays; see fills.py."""


class ReadOptions(NamedTuple):
    """How files are read. See `loader` for the other fields.

    Attributes:
        block_limit: the maximum bytes of a block.
        verify: whether to also run the checks that read entire files at the start.
        as_table: whether times are read as for tables; see `columns.times_as_in_tables`.
        listing: one of LISTINGS.
        fills: the rule for the missing values of arrays; see fills.py.
        unread_npy: columns to ignore if they are .npy files. They need not exist.
        axes: the run's layout of named arrays (axes.py); None reads arrays as they are stored.
        resumes: whether the caller compares the files with those that a run has trained on. Then
            they need not be complete, or have the same cells.
    """

    block_limit: int
    columns: tuple[str, ...] | None = None
    split: str | None = None
    context: int | None = None
    token_dtype: str | None = None
    image_mode: str | None = "RGB"
    skip_broken: bool = False
    ignore: tuple[str, ...] = ()
    verify: bool = False
    as_table: bool = False
    listing: str = BY_NUMBER
    unread_npy: Sequence[str] = ()
    axes: dict[str, Any] | None = None
    fills: str = DEFAULT_FILLS
    resumes: bool = False

    def wants(self, column: str) -> bool:
        """Return whether a column is to be read."""
        ignored = self.axes["ignored"] if self.axes else self.ignore
        if self.axes and self.axes.get("inputs") and column not in ignored:
            chosen = (*self.axes["inputs"], *(self.axes["targets"] or LABELS))
            return any(column.lower() in (name.lower(), name.lower() + NEXT) for name in chosen)
        return (self.columns is None or column in self.columns) and column not in ignored


class FileShard(NamedTuple):
    """A shard, and what a scan has found in it.

    Attributes:
        rows: the number of samples in each block.
        sizes: the bytes in memory of each block.
        layout: whatever the format needs to find a block.
        skipped: for each sample that the scan has left out, the reason.
        unused: the names of arrays that are not columns.
    """

    files: tuple[DataFile, ...]
    columns: tuple[FileColumn, ...] = ()
    rows: Sequence[int] = ()
    sizes: Sequence[int] = ()
    layout: Any = None
    skipped: Sequence[str] = ()
    unused: Sequence[str] = ()


class FileFormat:
    """Reads the files of one format, on several threads at once.

    `scan` and `read` raise HpcaiError for a mistake of the user or a failure of storage. Any other
    error means a broken file.
    """

    name = ""
    suffixes: tuple[str, ...] = ()
    splits_by_folder = False
    """Whether only a top folder marks a split, since other names are those of classes and samples.
    """
    skips_unwanted = False
    """Whether shards lack the columns that are not to be read."""
    compresses_cells = False
    """Whether cells may take much more memory than the sizes that a scan returns."""
    streams_blocks = False
    """Whether `read_parts` reads a block of any size in little memory."""
    uses_arrow = True

    def __init__(self, storage: Storage, options: ReadOptions):
        self.storage = storage
        self.options = options
        if self.uses_arrow:
            pa.load()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.storage, self.options)  # without what a format keeps of the files

    def shards(self, files: list[DataFile], listed: list[DataFile]) -> list[FileShard]:
        """Return the shards of these files, which are not yet scanned.

        listed: the source's files of any format and split.
        """
        return [FileShard((file,)) for file in files]

    def scan(self, shard: FileShard) -> FileShard:
        """Return the shard with its columns and blocks. Not called if `splits_by_folder`."""
        raise NotImplementedError

    def joined(self, shards: list[FileShard], warnings: dict[str, str]) -> list[FileShard]:
        """Return the shards to read for all scanned ones of a split. warnings: by their subject."""
        return shards

    def read(self, shard: FileShard, block: int, columns: Sequence[FileColumn]) -> dict[str, Any]:
        """Return a block's values by column, as `columns.to_stored` takes them."""
        raise NotImplementedError

    def read_parts(
        self, shard: FileShard, block: int, columns: Sequence[FileColumn]
    ) -> Iterator[dict[str, Any]]:
        """Yield a block's values in consecutive parts. A format implements this or `read`."""
        yield self.read(shard, block, columns)

    def part_bytes(self, columns: Sequence[FileColumn]) -> int:
        """Return about the memory of a part, if the format `streams_blocks`."""
        return len(columns) * BLOCK_BYTES  # each column has a page and a dictionary

    def common(self, first: FileColumn, second: FileColumn) -> FileColumn | None:
        """Return a type for two columns that have no `common_column`; None if not allowed."""
        return None

    def as_nullable(self, column: FileColumn) -> FileColumn | None:
        """Return the column if some shards lack it; None if the format does not allow that."""
        # pandas writes its index only if that is not a range
        is_index = column.name.startswith("__index_level_")
        return as_nullable(column) if is_index else None

    def describe(self, shard: FileShard, block: int, row: int | None = None) -> str:
        """Return the place of a block, or of a row in it, for a message."""
        first_sample = sum(shard.rows[:block])
        name = " and ".join(file.path for file in shard.files)
        if row is not None:
            return f"{name}, sample {first_sample + row:,}"
        if len(shard.rows) == 1:
            return name
        return f"{name}, samples {first_sample:,} to {first_sample + shard.rows[block] - 1:,}"

    def open(self, file: DataFile, min_request: int = BLOCK_BYTES) -> Any:
        """Open a file for reading and seeking, with at least `min_request` bytes per request."""
        if file.is_remote:
            return RangeFile(self.storage, file, min_request)
        return open(file.path, "rb")

    def require_small(self, shard: FileShard, block: int, size: int) -> None:
        """Raise DataError if a block of `size` bytes is too large to read at once."""
        if size > self.options.block_limit:
            raise DataError(
                f"{self.describe(shard, block)}: expected at most "
                f"{format_bytes(self.options.block_limit)}, half of a rank's memory, in a part "
                f"that is read at once, got {format_bytes(size)}; allow more memory, or read "
                "fewer columns"
            )

    def unpacked(self, file: DataFile) -> bytes:
        """Return all bytes of a compressed file.

        Raises: DataError if they are more than a block may have.
        """
        limit = self.options.block_limit
        pieces = []
        size = 0
        if file.size <= limit:
            with pa.CompressedInputStream(
                pa.BufferReader(self.storage.read(file)), codec_of(file)
            ) as stream:
                while size <= limit and (piece := stream.read(BLOCK_BYTES)):
                    pieces.append(piece)
                    size += len(piece)
        if max(size, file.size) > limit:
            raise DataError(
                f"{file.path}: expected at most {format_bytes(limit)} in a compressed file, which "
                "is read at once, got more; unpack the file, or allow more memory"
            )
        return b"".join(pieces)


def codec_of(file: DataFile) -> str | None:
    """Return the compression that a file's name marks; None if it marks none."""
    return CODECS.get(f".{file.name.rpartition('.')[2].lower()}")


def unpacked_name(name: str) -> str:
    """Return the name that unpacking gives a file."""
    stem, _, suffix = name.rpartition(".")
    if suffix.lower() == "tgz":
        return f"{stem}.tar"
    return stem if f".{suffix.lower()}" in CODECS else name


def compressed(*suffixes: str) -> tuple[str, ...]:
    """Return these suffixes, and each with those of compressed files."""
    return tuple(suffix + codec for suffix in suffixes for codec in ("", *CODECS))


def even_blocks(count: int, width: float, multiple: int = 1) -> list[int]:
    """Return the rows of each block, for `count` rows of `width` bytes.

    multiple: the rows of a chunk, which no block divides.

    >>> even_blocks(5, BLOCK_BYTES / 2)
    [2, 2, 1]
    """
    step = max(1, int(BLOCK_BYTES / max(width, 1)) // multiple) * multiple
    return [min(step, count - start) for start in range(0, count, step)]
