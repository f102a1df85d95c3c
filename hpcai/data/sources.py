"""The data sources that `--data` can name. A new source is a reader and a row of SOURCES.

Option checks, --help, the default model and predictions all follow from the rows.
"""

from __future__ import annotations

import gzip
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from hpcai.common.text import did_you_mean
from hpcai.common.urls import require_no_secret
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.preprocessing import Task
from hpcai.data.in_memory import arrays, idx, npz, svmlight
from hpcai.data.language import conversations, text
from hpcai.data.language.text import BYTES, Tokens
from hpcai.data.options import DataOptions
from hpcai.data.safe_files import expand_user, first_existing
from hpcai.data.validation import Validation, split
from hpcai.errors import DataError, UsageError

Form = Literal["images", "arrays", "table", "sparse", "text"]
"""The form of a source's samples.

It decides which models can learn from them, and how predictions read them.

"images" is a fixed data set whose labels are class numbers. A "table" gives dense or, when hashed,
sparse samples.
"""


class Source(NamedTuple):
    """A row of SOURCES.

    Attributes:
        about: a few words for the documentation.
        files: files(spec, folder) finds the data set's files without reading them.
        load: load(spec, files, options) returns the data set.
        form: the form of its samples.
        suffixes: file name endings that suggest this source.
        options: the training options that it takes, among those that only some sources take.
        read_raw: read_raw(path) returns the samples as they are in the file, for predictions:
            arrays by name for the form "arrays", a CsrMatrix for "sparse".
        loaded: whether the ranks read it together through loaders, so that `files` and `load` only
            refuse.
    """

    about: str
    files: Callable[[str, Path | None], list[Path]]
    load: Callable[[str, list[Path], DataOptions], Dataset]
    form: Form = "images"
    suffixes: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    read_raw: Callable[[Path], Any] | None = None
    loaded: bool = False


def _one_file(spec: str, folder: Path | None) -> list[Path]:
    """Return the file of a spec KIND:PATH: at that path, or below the folder.

    Raises: DataError if it is absent.
    """
    path = expand_user(Path(spec.partition(":")[2]))
    candidates = [path] if path.is_absolute() or folder is None else [path, folder / path]
    if existing := first_existing(candidates):
        return [existing]
    if spec.startswith("csv:") and is_pattern(str(path)):
        return [path]
    raise DataError(f"{spec}: there is no file {' or '.join(map(str, candidates))}")


def _read_table(spec: str, paths: list[Path], options: DataOptions) -> Dataset:
    """Read the table or the folder of tables of csv:PATH as a data set."""
    from hpcai.data.table.reader import read_tables  # here, since it imports Arrow

    files, warnings = _tables_at(paths[0], options.like, options.resumes)
    dataset = read_tables(f"csv:{paths[0]}", files, options)
    if not paths[0].is_file() and dataset.encoding:
        from hpcai.data.loading.listing import listing_like

        dataset.encoding["listing"] = listing_like(options.like)
    return dataset._replace(warnings=(*warnings, *dataset.warnings))


def table_files(
    spec: str, folder: Path | None, like: dict[str, Any] | None = None, resumes: bool = False
) -> tuple[dict[str, list[Path]], list[str]]:
    """Return the files of csv:PATH by split (or under "all"), and warnings about other files.

    like: the encoding of a model, to get the files in the order of its run.
    resumes: whether to accept that shards are absent.
    Raises: DataError.
    """
    return _tables_at(files(spec, folder)[0], like, resumes)


def _tables_at(
    path: Path, like: dict[str, Any] | None, resumes: bool
) -> tuple[dict[str, list[Path]], list[str]]:
    """Return the tables of a file or folder by split, and warnings; see `table_files`."""
    if path.exists() and not path.is_dir():
        return {"all": [path]}, []
    # here, since one file needs none of the loader's modules
    from hpcai.data.loading.listing import files_by_split, listing_like

    suffixes = [suffix + codec for suffix in SOURCES["csv:PATH"].suffixes for codec in _CODECS]
    # Beside other tables, .txt and .out are notes and logs. A pattern may name any file.
    for endings in suffixes, [".txt", ".out"], [".xvg" if path.is_dir() else ""]:
        found, warnings = files_by_split(str(path), endings, listing_like(like), resumes)
        if found:
            return {split: [*map(Path, paths)] for split, paths in found.items()}, warnings
    raise DataError(
        f"{path}: expected a table or a folder of tables, got a folder without any; for files with "
        "another ending or none, give a pattern such as 'csv:FOLDER/COLVAR*'"
    )


def _read_npz(path: Path) -> Any:
    return npz.read(path, (npz.UNSPLIT, ("x",), npz.SPLIT, npz.SPLIT_SHORT))


def _refuse_in_memory(spec: str, *_: Any) -> Any:
    raise UsageError(
        f"{spec}: expected data that fit into memory here; hpcai.data.loader reads such files in "
        "batches"
    )


_CODECS = ("", ".gz", ".bz2", ".xz")

_STREAMED_TABLES = (".parquet", ".pq", ".feather", ".arrow", ".json", ".jsonl", ".ndjson")
"""The endings of the tables that the loader reads too."""

_NOTES = (".md", ".txt", ".json", ".pdf", ".html", ".yml", ".yaml", ".names", ".py", ".ipynb")
"""The endings of files that describe a data set, and so do not tell its kind."""


TABLE_OPTIONS = (
    "label_column",
    "ignore_columns",
    "categorical_columns",
    "columns",
    "impute",
    "missing_values",
    "decimal",
    "encoding",
    "no_header",
    "group_column",
    "time_column",
    "weight_column",
)
"""The training options that only tables take."""

SOURCES = {
    "digits": Source(
        "8x8 digits, in the package", lambda spec, folder: [], lambda spec, paths, options: digits()
    ),
    "fashion-mnist": Source(
        "28x28 clothes",
        idx.files,
        lambda spec, paths, options: idx.load(spec, paths),
    ),
    "mnist": Source(
        "28x28 digits",
        idx.files,
        lambda spec, paths, options: idx.load(spec, paths),
    ),
    "csv:PATH": Source(
        "a table: CSV, Excel, Parquet, Feather, JSON, ARFF, Stata or SAS",
        _one_file,
        _read_table,
        "table",
        suffixes=(
            *(".csv", ".tsv", ".tab", ".dat", ".data", ".arff"),
            *_STREAMED_TABLES,
            *(".xlsx", ".xlsm", ".xlsb", ".xls", ".ods"),
            *(".dta", ".sas7bdat", ".xpt"),
        ),
        options=(*TABLE_OPTIONS, "hash_bits", "task", "test_fraction"),
    ),
    "npz:PATH": Source(
        "numpy arrays",
        _one_file,
        lambda spec, paths, options: npz.load_raw(paths[0], options),
        "arrays",
        suffixes=(".npz",),
        options=("task", "impute"),
        read_raw=_read_npz,
    ),
    "svmlight:PATH": Source(
        "sparse samples, label feature:value ...",
        _one_file,
        lambda spec, paths, options: svmlight.load(paths[0], options.task, options.validation),
        "sparse",
        suffixes=(".svm", ".svmlight", ".libsvm"),
        options=("task",),
        read_raw=svmlight.matrix,
    ),
    "text:PATH": Source(
        "text, byte by byte or as tokens",
        _one_file,
        lambda spec, paths, options: text.load(paths[0], options.context, options.tokens),
        "text",
        suffixes=(".txt", ".md"),
        options=("context", "tokenizer", "test_fraction"),
    ),
    "chat:PATH": Source(
        "conversations as JSON lines; the loss counts only the answers",
        _one_file,
        lambda spec, paths, options: conversations.load(
            paths[0],
            options.context,
            options.tokens,
            options.template,
            options.validation,
        ),
        "text",
        options=("context", "tokenizer", "test_fraction"),
    ),
    "data-files:PATH": Source(
        "files of any size, as a folder, a pattern or a URL: Parquet, HDF5, images and more",
        _refuse_in_memory,
        _refuse_in_memory,
        "arrays",
        suffixes=(".tar", ".tgz", ".h5", ".hdf5", ".nc", ".nc4", ".zarr"),
        options=(
            "test_fraction",
            "label_column",
            "ignore_columns",
            "categorical_columns",
            "columns",
            "impute",
            "missing_values",
            "decimal",
            "task",
            "sample_dim",
            "lead",
            "input_columns",
            "fill_values",
            "data_memory",
            "skip_broken",
        ),
        loaded=True,
    ),
    "token-files:PATH": Source(
        "a folder or URL with tokens of any size, as .npy or .bin files",
        _refuse_in_memory,
        _refuse_in_memory,
        "text",
        options=("context", "tokenizer", "test_fraction", "data_memory", "skip_broken"),
        loaded=True,
    ),
}
"""Rows by name.

In a spec, as --data takes it, a path replaces PATH. The part of a name before the colon is its
kind.
"""

NAMES = tuple(SOURCES)


def find(spec: str) -> Source | None:
    """Return the row for a spec such as "mnist" or "csv:table.csv"; None if there is none."""
    kind, colon, path = spec.partition(":")
    if kind == "chat" and path.isidentifier():
        # MODULE:FUNCTION, with a user's module that is named chat
        return None
    return SOURCES.get(f"{kind}:PATH" if colon else spec)


def form_of(spec: str) -> Form | None:
    """Return the form of a spec's samples; None if the spec names no source."""
    source = find(spec)
    return source.form if source else None


def is_chat(spec: str) -> bool:
    """Return whether a spec names a file of conversations."""
    return find(spec) is SOURCES["chat:PATH"]


def uses_loader(spec: str) -> bool:
    """Return whether a spec names files that the ranks read together through loaders."""
    source = find(spec)
    return source is not None and source.loaded


def place_of(spec: str, folder: str | None) -> str:
    """Return the PATH of a spec KIND:PATH: as it is, or below the data folder if only that exists.

    Raises: UsageError.
    """
    require(spec)
    place = os.path.expanduser(spec.partition(":")[2])
    data_folder = folder or read_environment()[1]
    if data_folder and not os.path.exists(place):
        in_folder = os.path.join(data_folder, place)
        if os.path.exists(in_folder):
            return in_folder
    return place


def names_with_form(*forms: Form) -> list[str]:
    """Return the names of the sources whose samples have one of these forms.

    >>> names_with_form("text", "table")
    ['text:PATH', 'chat:PATH', 'token-files:PATH', 'csv:PATH']
    """
    return [name for form in forms for name, source in SOURCES.items() if source.form == form]


def names_with_option(option: str) -> list[str]:
    """Return the names of the sources that take a training option."""
    return [name for name, source in SOURCES.items() if option in source.options]


def forms_for(encoding: Mapping[str, Any]) -> tuple[Form, ...]:
    """Return the forms of data that a trained model takes.

    encoding: Dataset.inputs and Dataset.encoding of its training data.
    """
    if encoding["context"]:
        return ("text",)
    if "columns" in encoding:
        return ("table",)
    if encoding["features"]:
        return ("sparse",)
    has_names = "names" in encoding or "input_columns" in encoding
    return ("arrays", "images", "table") if has_names else ("arrays", "images")


def kinds(names: Iterable[str] = SOURCES) -> list[str]:
    """Return the names without ":PATH"."""
    return [name.partition(":")[0] for name in names]


def read_environment() -> tuple[str | None, Path | None]:
    """Parse $HPCAI_DATA as (the name of a data set, None) or (None, the folder of data files).

    Names of data sets come first, so a folder called mnist is written ./mnist. A value that is
    neither counts as a name.

    Raises: UsageError for a path that is not a folder.
    """
    value = os.path.expanduser(os.environ.get("HPCAI_DATA", ""))
    if not value:
        return None, None
    is_name = value in SOURCES or value.lower().startswith(tuple(f"{kind}:" for kind in kinds()))
    if not is_name and os.path.isdir(value):
        return None, Path(value)
    if not is_name and "/" in value:
        raise UsageError(
            f"$HPCAI_DATA is {value!r}, which is not a folder; expected a folder, or a data set "
            f"as in csv:{value}"
        )
    return value, None


def load_dataset(spec: str, folder: Path | None, options: DataOptions) -> Dataset:
    """Return the data set `spec`; arrays still need `arrays.as_f32`. Raises: as `load`."""
    return split(require(spec).load(spec, files(spec, folder), options), options.validation)


def load(
    spec: str,
    folder: Path | None = None,
    label: str | None = None,
    ignore: Sequence[str] = (),
    context: int = 128,
    categorical: Sequence[str] = (),
    task: Task | None = None,
    validation: Validation | None = None,
    tokens: Tokens = BYTES,
    hash_bits: int = 0,
    impute: Literal["mean"] | None = None,
    **table: Any,
) -> Dataset:
    """Load a data set by its name, as --data takes it.

    Args:
        spec: digits, fashion-mnist, mnist, csv:PATH, npz:PATH, svmlight:PATH, text:PATH or
            chat:PATH.
        folder: where to look for files; by default the folder $HPCAI_DATA.
        label, ignore, categorical: a table's column to predict, columns to leave out, and columns
            whose values are names.
        context, tokens: the number of tokens in a sample of a text, and its tokenizer.
        task: "classification" or "regression"; by default the labels' values decide.
        validation: the fraction of the training samples to hold out, and the seed that draws them.
        hash_bits: if not 0, a table becomes sparse samples whose features are hashed into
            2**hash_bits buckets.
        impute: "mean" accepts missing cells in a table, as --impute does.
        table: further fields of DataOptions, such as columns, missing, decimal, encoding,
            has_header, group and time.
    Raises: UsageError for an unknown name, DataError for data that is absent or damaged.
    """
    options = DataOptions(
        label, ignore, context, categorical, task, validation, tokens, hash_bits, impute, **table
    )
    return arrays.as_f32(load_dataset(spec, folder, options))


def files(spec: str, folder: Path | None = None) -> list[Path]:
    """Return the paths of the files that `load` would read for `spec`; none for digits.

    Raises: UsageError for an unknown name, DataError for files that are absent.
    """
    return require(spec).files(spec, expand_user(folder) if folder else read_environment()[1])


def require(spec: str) -> Source:
    """Return the row for a spec.

    Raises: UsageError for an unknown name, or a kind without its path.
    """
    require_no_secret("data", spec)
    kind, colon, path = spec.partition(":")
    source = find(spec)
    if source and (path or not colon):
        return source
    completed = with_kind(spec)
    hint = f" (is {completed} meant?)" if completed else did_you_mean(kind, kinds())
    for short, name in zip(kinds(), SOURCES, strict=True):
        hint = hint.replace(f"is {short} meant", f"is {name} meant")
    raise UsageError(f"unknown data set {spec!r}{hint}; there are {', '.join(SOURCES)}")


def with_kind(spec: str, kind: str = "") -> str:
    """Complete a bare path, pattern or URL to KIND:PATH; "" if it has a kind or none is found.

    A folder's files decide its kind, and a file's suffix.

    Args:
        kind: the kind of an existing file with an unknown suffix.

    >>> with_kind("table.csv.gz"), with_kind("clicks/*.parquet")
    ('csv:table.csv.gz', 'data-files:clicks/*.parquet')
    >>> with_kind("other"), with_kind("csv:table.csv")
    ('', '')
    """
    if re.match(r"\w+://", spec) and spec.partition(":")[0] not in kinds():
        return f"data-files:{spec}"
    path = os.path.expanduser(spec)
    if re.match(r"([^:]*/)?wrfout_", spec) and not kind_by_suffix(spec):
        return f"data-files:{spec}"  # the names of WRF's files have colons, and no suffix
    if spec in SOURCES or ":" in spec:
        return ""
    if ("/" in spec or not kind_by_suffix(spec)) and os.path.isdir(path):
        return f"{_kind_of_folder(path)}:{spec}"
    if is_pattern(spec) and not os.path.exists(path):
        is_table = _is_unstreamed_table(spec) or spec.endswith((".txt", ".out"))
        return f"csv:{spec}" if is_table else f"data-files:{spec}"
    kind = kind_by_suffix(spec) or (kind if os.path.isfile(path) else "")
    return kind and f"{kind}:{spec}"


def is_pattern(place: str) -> bool:
    """Return whether a path has wildcards, or a range such as {000..127}."""
    return bool(re.search(r"[*?]|\[.+\]|\{\d+\.\.\d+\}", place))


def kind_by_suffix(name: str) -> str:
    """Return the kind that a file name's suffix suggests, or "". Does no I/O."""
    for suffix in reversed(Path(name).suffixes[-2:]):
        for kind, source in zip(kinds(), SOURCES.values(), strict=True):
            if suffix.lower() in source.suffixes:
                return kind
    return ""


def _is_unstreamed_table(name: str) -> bool:
    is_streamed = any(suffix in _STREAMED_TABLES for suffix in Path(name).suffixes[-2:])
    return kind_by_suffix(name) == "csv" and not is_streamed


def _kind_of_folder(folder: str) -> str:
    """Guess a folder's kind from its files.

    That is token-files for tokens beside a tokenizer, csv if all files are tables that the loader
    cannot read, and else data-files.
    """
    has_tokenizer = os.path.isfile(os.path.join(folder, text.FILE))
    has_tables = False
    for parent, folders, names in os.walk(folder):
        if any(os.path.islink(os.path.join(parent, name)) for name in folders):
            # the listing follows them, with care
            return "data-files"
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        for name in sorted(name.lower() for name in names):
            is_readme = name.partition(".")[0] in ("readme", "license", "licence")
            if name.startswith(".") or name.endswith(_NOTES) or is_readme:
                continue
            if _is_unstreamed_table(name):
                has_tables = True
            elif has_tokenizer and name.endswith((".npy", ".bin")):
                return "token-files"
            else:
                return "data-files"
    return "csv" if has_tables else "data-files"


def digits() -> Dataset:
    """Return the UCI handwritten digits in the package (CC BY 4.0, see digits.LICENSE).

    They are 1,797 images of 8x8 pixels from 0 to 16, scaled to [-1, 1]. Every fifth image is for
    testing, so that both parts have images of all writers.

    >>> digits().x_train.shape, digits().x_test.shape
    ((1438, 64), (359, 64))
    """
    raw = gzip.decompress(Path(__file__).with_name("digits.csv.gz").read_bytes())
    cells = np.loadtxt(raw.decode().splitlines(), delimiter=",", dtype=np.uint8)
    x = np.ascontiguousarray(cells[:, :64])
    y = cells[:, 64].astype(np.int64)
    test = np.arange(len(cells)) % 5 == 4
    return Dataset(
        "digits",
        x[~test],
        y[~test],
        x[test],
        y[test],
        shape=(8, 8),
        classes=10,
        scale=1 / 8,
        shift=-1.0,
    )
