"""Opens the data that the ranks read together: --data data-files:PATH, token-files:PATH, and loaders that are given to `fit`."""

from __future__ import annotations

import contextlib
import functools
import json
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcai.checkpoint import finding
from hpcai.comm.communicator import Communicator
from hpcai.data import sources
from hpcai.data.dataset import Dataset
from hpcai.data.text import BYTES, FILE, Tokens
from hpcai.errors import CheckpointError, DataError, UsageError
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.groups import DataSettings
from hpcai.train.options import own_name

if TYPE_CHECKING:
    from hpcai.data.loading.loader import Loader


def loaders_in(data: Any) -> tuple[Loader, ...]:
    """Return the loaders that the argument `data` of `fit` consists of, if any. Raises: UsageError unless two or three."""
    module = sys.modules.get("hpcai.data.loading.loader")  # without this module there is no loader
    parts = tuple(data) if isinstance(data, (tuple, list)) and len(data) < 5 else (data,)
    count = sum(isinstance(part, module.Loader) for part in parts) if module else 0
    if count and not 2 <= count == len(parts) <= 3:
        raise UsageError(f"data: expected loaders as (training, test) or (training, test, validation), got {count} of them")
    return parts if count else ()


def with_loader_options(data: Any, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of `fit` with the batch and the seed of the training loader, if any. Raises: UsageError for others."""
    if not (loaders := loaders_in(data)):
        return options
    if loaders[0].drop_last:
        raise UsageError("expected a training loader without drop_last, since fit trains on every sample")
    own = {"batch": loaders[0].batch, "seed": loaders[0].seed}
    if name := next((name for name, value in own.items() if options.get(name, value) != value), None):
        raise UsageError(f"{name}: expected the training loader's {own[name]}, got {options[name]}; give it to the loader only")
    return options | own


def is_read_together(settings: DataSettings) -> bool:
    """Return whether the data are read through loaders. Raises: UsageError, as `loaders_in`."""
    return bool(loaders_in(settings.own and settings.own.value)) or sources.is_loaded(settings.source)


def dataset(settings: DataSettings, origins: Origins, comm: Communicator, tokens: Callable[[], Tokens]) -> Dataset:
    """Return a data set that the ranks read together. Collective. tokens: returns the run's tokenizer, on rank 0.

    Raises: UsageError, DataError, on all ranks.
    """
    loaders = loaders_in(settings.own and settings.own.value)
    from hpcai.data.loading import training  # here, since other runs need none of its modules

    if loaders and any(loader.feed.ranks.size != comm.size for loader in loaders):
        raise UsageError("expected loaders of the ranks that train; give fit and the loaders the same comm")
    if loaders and settings.reading.ignore:
        raise UsageError("ignore_columns: expected none with loaders; give each loader ignore=")
    if loaders and loaders[0].feed.index.format.options.context:
        raise UsageError("for token files give fit data='token-files:PATH', with tokenizer= and context=, in place of loaders")
    tokenizer = functools.cache(tokens) if sources.form_of(settings.source) == "text" else None
    vocabulary = comm.on_root(lambda: _vocabulary(settings, origins.weights, tokenizer())) if tokenizer else 0
    resumed, parent = comm.on_root(lambda: (origins.readable_resumed_meta(), origins.readable_parent_meta()))
    wishes = training.TrainingWishes(
        name=own_name.short_name(settings.source),
        dtype=settings.loader.dtype,
        label=settings.loader.label,
        task=settings.reading.task,
        keeps_integers=settings.for_own_model,
        tokens=tokenizer,
        window=(resumed.get("data") or {}).get(training.WINDOW),
        inputs=((resumed or parent).get("encoding") or {}).get(training.INPUTS, ()),
    )
    return training.dataset_of(loaders or _open(settings, comm, vocabulary), wishes)


def _vocabulary(settings: DataSettings, weights: str | None, tokens: Tokens) -> int:
    """Return the number of tokens that token files may use. Raises: UsageError without their tokenizer."""
    if tokens is BYTES:
        raise UsageError(f"--data {settings.source}: expected the tokenizer that made the files; give --tokenizer FILE")
    _require_one_tokenizer(settings, weights)
    return tokens.size


def _require_one_tokenizer(settings: DataSettings, weights: str | None) -> None:
    """Raise UsageError if the token files, --tokenizer and --weights have tokenizers with different vocabularies."""
    paths: list[Path | None] = [Path(sources.place_of(settings.source, settings.folder)) / FILE]
    if settings.tokenizer:
        paths.append(Path(settings.tokenizer) / FILE if Path(settings.tokenizer).is_dir() else Path(settings.tokenizer))
    with contextlib.suppress(CheckpointError):
        paths += [finding.find_file(finding.newest(weights).path, FILE)] if weights else []
    vocabularies = []
    for path in paths:
        with contextlib.suppress(ValueError, LookupError, TypeError):  # reported where the tokenizer is read
            vocabularies += [(path, json.loads(path.read_bytes())["model"]["vocab"])] if path and path.is_file() else []
    if other := next((path for path, vocabulary in vocabularies if vocabulary != vocabularies[0][1]), None):
        raise UsageError(
            f"expected the vocabulary of {vocabularies[0][0]}, got another in {other}; make the token files with that"
        )


def _open(settings: DataSettings, comm: Communicator, vocabulary: int) -> list[Loader]:
    """Return the loaders for training, testing and maybe validation of --data KIND:PATH. Collective.

    vocabulary: for token files, the size of the tokenizer; else 0.
    """
    from hpcai.data.loading.loader import loader, splits_of

    place = sources.place_of(settings.source, settings.folder)
    context = settings.reading.context if vocabulary else None
    splits = comm.on_root(lambda: splits_of(place, context))
    if not splits:
        raise DataError(
            f"{place}: expected files or folders named train and test, but at least one is missing; "
            f"python -m hpcai.data shard {place} FOLDER --test 0.1 makes them"
        )
    keywords: dict[str, Any] = {"memory": settings.loader.memory, "skip_broken": settings.loader.skip_broken, "context": context}
    keywords["ignore"] = settings.reading.ignore
    if vocabulary:
        keywords["token_dtype"] = "uint16" if vocabulary <= 1 << 16 else "uint32"
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "skipped ")  # the run prints the data set's warnings
        chosen = [split for split in ("train", "test", "validation") if split in splits]
        return [loader(place, settings.loader.batch, comm, settings.loader.seed, split=split, **keywords) for split in chosen]
