"""The table of formats, and the choice among them by file names, or else by the first bytes."""

from __future__ import annotations

import json
import re

from hpcai.common.text import counted, name_list
from hpcai.data.loading.formats.arrow import ArrowFiles, Parquet
from hpcai.data.loading.formats.folders import ImageFolder, SoundFolder
from hpcai.data.loading.formats.format import FileFormat, ReadOptions
from hpcai.data.loading.formats.json_lines import JsonLines
from hpcai.data.loading.formats.mds import Mds
from hpcai.data.loading.formats.named_arrays import NamedArrays
from hpcai.data.loading.formats.npy import Npy, TokenFiles
from hpcai.data.loading.formats.webdataset import WebDataset
from hpcai.data.loading.storage import DataFile, Storage
from hpcai.errors import DataError

FORMATS: tuple[type[FileFormat], ...] = (
    Parquet,
    ArrowFiles,
    JsonLines,
    WebDataset,
    Mds,
    ImageFolder,
    SoundFolder,
    Npy,
    NamedArrays,
)

_PEEK_BYTES = 1 << 16

_MAYBE_PARQUET = re.compile(
    r"(^|/)[^._/][^./]*$|\.parq$|\.parquet\.(gzip|gz|snappy|zstd?|lz4|br|brotli)$", re.IGNORECASE
)
_NOTE = re.compile(
    r"_[^.]*|(readme|licen[cs]e|notice|copying|citation|makefile|\w+sums)(\.\w+)?"
    r"|.*\.(md|rst|pdf|html|ya?ml|toml|ini|cfg|py|pyc|ipynb|sh|log|lock|crc|md5|sha\d+|idx)"
    r"|thumbs\.db"
    r"|(\w*[-_.])?(infos?|state|stats|config|meta|metadata|index|tokenizer|vocab|merges|schema"
    r"|sizes|manifest|dict|map|classes|notes)"
    r"\.(json|txt|pkl)",
    re.IGNORECASE,
)
_SIDECARS = (".txt", ".json", ".csv", ".xml", ".db")


_NETCDF_SIGNATURES = (b"CDF\1", b"CDF\2", b"CDF\5", b"\x89HDF")


def is_note(file: DataFile, format_class: type[FileFormat]) -> bool:
    """Return whether a file's name is that of documentation or metadata for this format."""
    if format_class.splits_by_folder and file.name.lower().endswith(_SIDECARS):
        return True
    return bool(_NOTE.fullmatch(file.basename))


def choose(
    listed: list[DataFile], options: ReadOptions, source: str, storage: Storage
) -> tuple[type[FileFormat], list[DataFile]]:
    """Return the format of a source, and its files of that format. Raises: DataError."""
    names = [file.name.lower() for file in listed]

    def ending_in(suffixes: tuple[str, ...]) -> list[DataFile]:
        return [file for file, name in zip(listed, names, strict=True) if name.endswith(suffixes)]

    formats = (TokenFiles,) if options.context else FORMATS
    found = {
        format_class: files
        for format_class in formats
        if (files := ending_in(format_class.suffixes))
    }
    # These count only without other samples, beside which an .h5 file is often a model.
    array_files = found.pop(NamedArrays, None)
    if not options.context:
        if found.keys() == {JsonLines}:
            found[JsonLines] = _by_content(JsonLines, listed, storage)
        elif found.keys() <= {Parquet} and (files := _by_content(Parquet, listed, storage)):
            found[Parquet] = files
    if not found and not options.context:
        # These two come last, since .json and .bin files often lie beside those of other formats.
        json_files = [
            file
            for file in ending_in((".json",))
            if not is_note(file, JsonLines) or _has_lines(file, storage)
        ]
        array_files = array_files or _by_content(NamedArrays, listed, storage)
        if array_files and not any(_has_lines(file, storage) for file in json_files):
            return NamedArrays, array_files
        if bin_files := ending_in((".bin",)):
            found[TokenFiles] = bin_files
        if json_files:
            found[JsonLines] = json_files
    if len(found) > 1:
        kinds = " and ".join(
            f"{counted(len(files), 'file')} of {format_class.name} (as {files[0].name})"
            for format_class, files in found.items()
        )
        raise DataError(
            f"{source}: expected files of one format, got {kinds}; choose by a pattern, as in "
            "FOLDER/**/*.parquet"
        )
    if not found:
        expected = ", ".join(format_class.name for format_class in formats)
        if options.context:
            expected = "tokens in .npy or .bin files"
        actual = name_list([file.name for file in listed]) or "no files"
        message = f"{source}: expected {expected}, got {actual}"
        if ending_in((".csv", ".tsv", ".dat", ".txt", ".out")):
            message += "; for CSV tables give --data csv:PATH, with a file or a folder"
        raise DataError(message)
    return found.popitem()


def _by_content(
    format_class: type[FileFormat], listed: list[DataFile], storage: Storage
) -> list[DataFile]:
    """Return the files of a format, including those recognized only by their content."""
    peeked: dict[str, bool] = {}

    def has_content(file: DataFile) -> bool:
        if format_class is NamedArrays:  # WRF's output has no suffix
            is_candidate = "." not in file.basename and not file.is_remote
            return is_candidate and storage.read(file, 0, min(file.size, 4)) in _NETCDF_SIGNATURES
        if format_class is not Parquet:
            return file.name.lower().endswith(".json") and _has_lines(file, storage)
        if not _MAYBE_PARQUET.search(file.name):
            return False
        return storage.read(file, 0, min(file.size, 4)) == b"PAR1"

    def belongs(file: DataFile) -> bool:
        if file.name.lower().endswith(format_class.suffixes):
            return True
        series = re.sub(r"[0-9a-f]*\d[0-9a-f]*", "0", file.name)  # one file of a series is opened
        if series not in peeked:
            peeked[series] = has_content(file)
        return peeked[series]

    return list(filter(belongs, listed))


def _has_lines(file: DataFile, storage: Storage) -> bool:
    """Return whether a file begins with a line of one JSON object, and goes on with another."""
    head = storage.read(file, 0, min(file.size, _PEEK_BYTES))
    first_line, _, rest = head.partition(b"\n")
    try:
        return rest.lstrip().startswith(b"{") and isinstance(json.loads(first_line), dict)
    except (ValueError, RecursionError):
        return False
