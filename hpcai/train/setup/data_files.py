"""Open the data that the ranks read together.

These are --data data-files:PATH and token-files:PATH, and loaders that are given to `fit`.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcai.checkpoint import finding
from hpcai.comm import Communicator, WorkGroup
from hpcai.common.options import flag
from hpcai.common.text import counted, name_list
from hpcai.data import migration, sources
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.spec import NEXT, column_positions
from hpcai.data.fingerprint import FILE_CHECKSUMS, Contents
from hpcai.data.language.text import BYTES, FILE, Tokens, require_one_vocabulary
from hpcai.errors import CheckpointError, DataError, UsageError
from hpcai.train.options import own_name
from hpcai.train.settings import TrainingSettings

if TYPE_CHECKING:
    from hpcai.data.loading.file_source import FileSource
    from hpcai.data.loading.index import SourceIndex
    from hpcai.data.loading.loader import Loader


LARGE_SAMPLE = 1 << 26
LARGE_SAMPLES_HELD = 12
"""By default a rank holds only so many samples of that size, since computing takes the time."""

FOR_NAMED_ARRAYS = (
    "--lead, --sample-dim, --input-columns and --fill-values are for HDF5, NetCDF, Zarr and a "
    "Dataset of xarray; leave them out"
)


def loaders_in(data: Any) -> tuple[Loader, ...]:
    """Return the loaders that the argument `data` of `fit` consists of, if any.

    Raises: UsageError unless there are two or three, and nothing else.
    """
    module = sys.modules.get("hpcai.data.loading.loader")
    if not module:  # then there is no loader, and other runs should not pay for the import
        return ()
    # A longer sequence is not a tuple of splits, and is not searched.
    parts = tuple(data) if isinstance(data, (tuple, list)) and len(data) < 5 else (data,)
    count = sum(isinstance(part, module.Loader) for part in parts)
    if not count:
        return ()
    if count != len(parts) or count not in (2, 3):
        raise UsageError(
            "data: expected loaders as (training, test) or (training, test, validation), got "
            f"{count} of them"
        )
    return parts


def with_loader_options(data: Any, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of `fit` with the batch and the seed of the training loader, if any.

    Raises: UsageError if the options give another batch or seed.
    """
    loaders = loaders_in(data)
    if not loaders:
        return options
    train_loader = loaders[0]
    if train_loader.drop_last:
        raise UsageError(
            "expected a training loader without drop_last, since fit trains on every sample"
        )
    loader_options = {"batch": train_loader.batch, "seed": train_loader.seed}
    for name, value in loader_options.items():
        if options.get(name, value) != value:
            raise UsageError(
                f"fit got {name}={options[name]}, but the training loader has {name}={value}; pass "
                f"{name}= to the loader only"
            )
    return options | loader_options


def is_read_together(settings: TrainingSettings) -> bool:
    """Return whether the data are read through loaders. Raises: UsageError, as `loaders_in`."""
    loaders = loaders_in(own_name.value_of(settings.data))
    return bool(loaders) or sources.uses_loader(settings.data) or _xarray(settings) is not None


def _xarray(settings: TrainingSettings) -> Any:
    """Return the Dataset of xarray that `fit` got as its data, or None."""
    data = own_name.value_of(settings.data)
    return data if isinstance(data, getattr(sys.modules.get("xarray"), "Dataset", ())) else None


def dataset(
    settings: TrainingSettings, comm: Communicator, tokens: Callable[[], Tokens]
) -> Dataset:
    """Return a data set that the ranks read together. Collective.

    Args:
        tokens: returns the run's tokenizer, on rank 0.
    Raises: UsageError, DataError, on all ranks.
    """
    # Imported here, since other runs need none of these modules.
    from hpcai.data.loading import fitting, held_out, listing, training
    from hpcai.data.loading.formats.format import ALPHABETICAL, UNFILTERED
    from hpcai.data.loading.formats.named_arrays import NamedArrays
    from hpcai.train.setup import sample_times

    loaders = loaders_in(own_name.value_of(settings.data))
    tokenizer = functools.cache(tokens) if sources.form_of(settings.data) == "text" else None
    vocabulary = 0
    if tokenizer:
        vocabulary = comm.on_root(lambda: _vocabulary(settings, tokenizer()))
    resumed, parent = comm.on_root(
        lambda: (settings.origins.readable_resumed_meta(), settings.origins.readable_parent_meta())
    )
    warnings: list[str] = []
    notes: list[str] = []

    def open_splits(rule: str, resumes: bool) -> list[FileSource]:
        warnings.clear()
        notes.clear()
        if loaders:
            return _sources_of_loaders(loaders, settings, comm, rule, fills, warnings)
        axes = _axes(settings, like, bool(resumed))
        return _open(settings, comm, vocabulary, rule, fills, warnings, notes, axes, resumes)

    like = migration.encoding_of(resumed or parent)
    stored = resumed.get("data") or {}
    fills = _fill_rule(settings, like, bool(resumed))
    rule = loaders[0].feed.index.format.options.listing if loaders else listing.listing_like(like)
    if parent and not resumed and rule == UNFILTERED:  # a new run takes no stale files
        rule = ALPHABETICAL
    parts = _with_stored_files(open_splits, rule, stored)
    resumed_window = stored.get(training.WINDOW)
    train_source = parts[0]
    if resumed_window and train_source.window:
        train_source.window = resumed_window
    reading = settings.reading._replace(like=like)
    axes = train_source.feed.index.format.options.axes or {}
    if (reading.lead or reading.sample_dim) and not axes.get("variables"):
        raise UsageError(FOR_NAMED_ARRAYS)
    has_named_arrays = isinstance(train_source.feed.index.format, NamedArrays)
    if reading.inputs and not (axes and has_named_arrays):
        raise UsageError(FOR_NAMED_ARRAYS)
    if settings.fill_values and not has_named_arrays:
        raise UsageError(FOR_NAMED_ARRAYS)
    reading = reading._replace(inputs=axes.get("inputs", ()))
    read = [column.name for column in train_source.feed.index.columns]
    for name, position in zip(reading.inputs, column_positions(reading.inputs, read), strict=True):
        if position < 0:
            raise UsageError(
                f"--input-columns: expected variables with a value for each sample, got {name}"
            )
    if axes.get("lead"):
        for name in {*axes["targets"]} - {*axes["variables"]}:
            raise UsageError(
                f"--label-column: expected some of {name_list([*axes['variables']])}, got {name}"
            )
        reading = reading._replace(
            label=",".join(name + NEXT for name in axes["targets"]), task="regression"
        )
    options = fitting.FileOptions(
        name=own_name.short_name(settings.data),
        dtype=settings.compute_dtype.type,
        reading=reading,
        for_own_model=settings.own_model,
        numbers_only=bool(loaders),
    )
    warnings += sample_times.shared(train_source.feed.index, parts[1].feed.index)
    result = training.dataset_of(parts, options, tokenizer)
    if settings.skip_broken and held_out.FILES in (result.encoding or {}):
        result.encoding[held_out.FILES]["skips_broken"] = True  # type: ignore[index]
    return result._replace(warnings=(*warnings, *result.warnings), notes=(*result.notes, *notes))


def _fill_rule(settings: TrainingSettings, like: dict[str, Any] | None, resumes: bool) -> str:
    """Return the rule for fill values that the checkpoint or the option chooses; else "".

    Raises: UsageError if a resumed run would get other values.
    """
    from hpcai.data.loading.formats.format import AS_XARRAY, STATED_FILLS

    stored: str = (like or {}).get("files", {}).get("fills", "")
    if resumes and settings.fill_values and stored not in (AS_XARRAY, STATED_FILLS):
        raise UsageError(
            f"--fill-values: expected none, as in the resumed run, got {settings.fill_values}; for "
            "a new run from its model give --weights"
        )
    return settings.fill_values or (stored if resumes or stored == AS_XARRAY else "")


def _axes(
    settings: TrainingSettings, like: dict[str, Any] | None, resumes: bool
) -> dict[str, Any] | None:
    """Return how named arrays are read: in the layout of the earlier model, if there is one.

    Raises: UsageError if a resumed run gets other samples.
    """
    earlier = copy.deepcopy((like or {}).get("axes", {}))
    reading = settings.reading
    targets = reading.label.split(",") if isinstance(reading.label, str) else reading.label
    has_same_task = not targets or [*targets] == earlier.get("targets")
    chosen: dict[str, Any] = {
        "sample_dim": reading.sample_dim,
        "lead": reading.lead,
        "inputs": sorted(reading.inputs),
    }
    for name, value in chosen.items():
        if not value and (resumes or (name != "sample_dim" and has_same_task)):
            chosen[name] = earlier.get(name, value)
        elif resumes and value != earlier.get(name):
            option = flag({"inputs": "input_columns"}.get(name, name))
            raise UsageError(
                f"{option}: expected {earlier.get(name) or 'none'}, as in the resumed run, got "
                f"{value}; for a new run from its model give --weights"
            )
    if like and not earlier and not any(chosen.values()):
        return None  # the model knows its cells by their positions
    return chosen | {
        "targets": targets and [*targets],
        "rules": earlier.get("rules", []),
        "own_model": earlier.get("own_model", settings.own_model),
        "ignored": [*reading.ignore],
        "variables": earlier.get("variables", {}),
        "coordinates": earlier.get("coordinates", {}),
        "other_coordinates": earlier.get("other_coordinates", {}),
    }


def _with_stored_files(
    open_splits: Callable[[str, bool], list[FileSource]], rule: str, stored: Contents
) -> list[FileSource]:
    """Open the splits by the listing that gives a resumed run's files, or else by `rule`.

    open_splits: takes the `listing` and the `resumes` of ReadOptions.
    """
    from hpcai.data.loading.formats.format import LISTINGS, UNFILTERED
    from hpcai.data.loading.training import SPLIT_NAMES

    expected = [stored[key] for split in SPLIT_NAMES if (key := split + " files") in stored]
    if expected:
        # Several listings may give the same files. A fingerprint without checksums means this one.
        likeliest = rule if FILE_CHECKSUMS in stored else UNFILTERED
        for candidate in dict.fromkeys((likeliest, *LISTINGS)):
            with contextlib.suppress(DataError, UsageError):
                parts = open_splits(candidate, True)
                if [part.feed.index.fingerprint for part in parts] == expected:
                    return parts
    return open_splits(rule, False)


def _vocabulary(settings: TrainingSettings, tokens: Tokens) -> int:
    """Return the number of tokens that token files may use.

    Raises: UsageError without their tokenizer.
    """
    if tokens is BYTES:
        raise UsageError(
            f"--data {settings.data}: expected the tokenizer that made the files; give "
            "--tokenizer FILE"
        )
    # The token files, --tokenizer and --weights must share a vocabulary.
    paths: list[Path | None] = [Path(sources.place_of(settings.data, settings.data_dir)) / FILE]
    if settings.tokenizer:
        named = Path(settings.tokenizer)
        paths.append(named / FILE if named.is_dir() else named)
    if settings.weights:
        with contextlib.suppress(CheckpointError):
            paths.append(finding.find_file(finding.newest(settings.weights).path, FILE))
    require_one_vocabulary(paths)
    return tokens.size


def _open(
    settings: TrainingSettings,
    comm: Communicator,
    vocabulary: int,
    rule: str,
    fills: str,
    warnings: list[str],
    notes: list[str],
    axes: dict[str, Any] | None,
    resumes: bool,
) -> list[FileSource]:
    """Open the splits of --data KIND:PATH, within one memory limit. Collective.

    Args:
        vocabulary: for token files, the size of the tokenizer; else 0.
        rule: how files are listed; one of LISTINGS.
        fills: which numbers of arrays are missing; a rule of fills.py, or "" for the default.
        warnings, notes: get the warnings about skipped files, and a note on held-out samples.
    Returns: the sources for training, testing and maybe validation.
    """
    from hpcai.data.loading import (
        encoders,
        feed,
        file_source,
        held_out,
        index,
        listing,
        loader,
        survey,
    )
    from hpcai.data.loading.formats.format import DEFAULT_FILLS, ReadOptions
    from hpcai.data.loading.storage import Storage
    from hpcai.data.loading.xarray_storage import PLACE, XarrayStorage

    ranks = WorkGroup(comm)
    memory_bytes = loader.memory_limit(settings.data_memory, ranks)
    ignored = tuple(settings.ignore_columns)
    reading = ReadOptions(
        memory_bytes // 2,
        skip_broken=settings.skip_broken,
        ignore=ignored,
        as_table=True,
        listing=rule,
        fills=fills or DEFAULT_FILLS,
        axes=axes,
        resumes=resumes,
    )
    if vocabulary:
        reading = reading._replace(
            context=settings.context, token_dtype=encoders.token_dtype(vocabulary)
        )
    if (in_memory := _xarray(settings)) is None:
        storage = Storage()
        places = listing.source_paths(sources.place_of(settings.data, settings.data_dir))
    else:
        axis_rules = axes["rules"] if axes else ()
        storage = ranks.on_root(lambda: XarrayStorage.of(in_memory, axis_rules))
        places = (PLACE,)
    indexes = index.build_splits(places, reading, storage, ranks, held_out.training_splits)
    is_one_snapshot = all(split.samples == 1 for split in indexes.values())
    if axes and axes["variables"] and is_one_snapshot and not (axes["sample_dim"] or axes["lead"]):
        dims = max((variable["dims"] for variable in axes["variables"].values()), key=len)
        warnings.append(
            f"the data are a single grid of {name_list(dims)}; its rows become the samples, so the "
            "model never sees the whole grid. To train on whole grids, give --data several, such "
            "as one for each time step."
        )
        return _open(settings, comm, vocabulary, rule, fills, warnings, notes, None, resumes)
    indexes = {name: survey.intact_index(split, ranks, warnings) for name, split in indexes.items()}
    validation = settings.reading.validation
    divide = functools.partial(held_out.divide, indexes, validation, settings.test_fraction)
    holds_out = settings.validation is not None or not held_out.has_test_files(indexes)
    divided = ranks.share(divide) if holds_out else divide()
    if not held_out.has_test_files(indexes):
        notes.append(_held_out_note(settings, divided))
    train, *others = feed.make_feeds(divided, ranks, _limited(settings, divided[0], memory_bytes))
    return [
        file_source.FileSource(train, window=train.default_window()),
        *map(file_source.FileSource, others),
    ]


def _limited(settings: TrainingSettings, train: SourceIndex, memory_bytes: int) -> int:
    """Return a rank's memory for samples, which by default holds only a few large ones."""
    sample_bytes = train.size // train.samples
    if sample_bytes >= LARGE_SAMPLE and not settings.data_memory:
        return min(memory_bytes, LARGE_SAMPLES_HELD * sample_bytes)
    return memory_bytes


def cache_bytes(settings: TrainingSettings, dataset: Dataset, free_bytes: int) -> int:
    """Return the bytes of the samples that `settings.ranks` would cache, whatever was launched.

    free_bytes: a rank's share of its node's free memory.
    """
    from hpcai.data.loading import feed, loader

    source: Any = dataset.source()
    index = source.feed.index
    memory_bytes = _limited(settings, index, loader.memory_of(settings.data_memory, free_bytes))
    return int(index.size) if feed.fits_cache(index, settings.ranks, memory_bytes) else 0


def _held_out_note(settings: TrainingSettings, divided: Sequence[SourceIndex]) -> str:
    test = divided[1]
    total = sum(split.samples for split in divided)
    note = (
        f"{divided[0].name}: {test.samples:,} of {counted(total, 'sample')} "
        f"({100 * test.samples / total:.2g}%) are held out for testing (--test-fraction)"
    )
    if (settings.eval_samples or test.samples) < test.samples:
        note += f"; only {settings.eval_samples:,} of them are ever evaluated"
    return note


def _sources_of_loaders(
    loaders: Sequence[Loader],
    settings: TrainingSettings,
    comm: Communicator,
    rule: str,
    fills: str,
    warnings: list[str],
) -> list[FileSource]:
    """Return the sources of a user's loaders, as `_open` does for files."""
    from hpcai.data.loading import feed, held_out, splits, survey
    from hpcai.data.loading.file_source import FileSource

    if any(loader.feed.ranks.size != comm.size for loader in loaders):
        raise UsageError(
            "expected loaders of the ranks that train; give fit and the loaders the same comm"
        )
    if settings.ignore_columns:
        raise UsageError("ignore_columns: expected none with loaders; give each loader ignore=")
    if loaders[0].feed.index.format.options.context:
        raise UsageError(
            "for token files give fit data='token-files:PATH', with tokenizer= and context=, in "
            "place of loaders"
        )
    parts = []
    for loader in loaders:
        listed = loader.feed
        own_fills = listed.index.format.options.fills
        index = loader.index_by(listed.ranks, listing=rule, fills=fills or own_fills)
        if index is not listed.index:
            listed = listed.replace(index, listed.ranks)
        intact = survey.drop_broken(listed, warnings)
        parts.append(FileSource(intact, loader.decoder.steps, loader.workers, loader.window))
    if settings.validation is None:
        return parts
    # Hold out the validation samples from the training loader's.
    train, test, *_ = parts
    ranks = train.feed.ranks
    indexes = dict(zip(splits.NAMED, (part.feed.index for part in parts), strict=False))
    train_index, _, validation_index = ranks.share(
        lambda: held_out.divide(indexes, settings.reading.validation)
    )
    train.feed.release()
    train_feed, validation_feed = feed.make_feeds(
        [train_index, validation_index], ranks, train.feed.memory, train.feed.caches
    )
    window = min(train.window, train_index.samples)
    return [
        FileSource(train_feed, train.steps, loaders[0].workers, window),
        test,
        FileSource(validation_feed, train.steps),
    ]
