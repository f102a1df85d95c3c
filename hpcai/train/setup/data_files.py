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

import numpy as np

from hpcai.checkpoint import finding
from hpcai.comm.communicator import Communicator
from hpcai.data import sources
from hpcai.data.dataset import Dataset
from hpcai.data.text import BYTES, FILE, Tokens
from hpcai.errors import CheckpointError, DataError, UsageError
from hpcai.train.checkpoints import resume
from hpcai.train.options import compatibility, own_name
from hpcai.train.options.options import Options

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


def dataset(options: Options, comm: Communicator, tokens: Callable[[], Tokens]) -> Dataset | None:
    """Return the data set if the ranks read it together, else None. Collective. tokens: returns the run's tokenizer, on rank 0.

    Raises: UsageError, DataError, on all ranks.
    """
    loaders = loaders_in(getattr(options.data, "value", None))
    if not loaders and not sources.is_loaded(options.data):
        return None
    from hpcai.data.loading import training  # here, since other runs need none of its modules

    compatibility.require_for_loaders(options)
    if loaders and any(loader.feed.ranks.size != comm.size for loader in loaders):
        raise UsageError("expected loaders of the ranks that train; give fit and the loaders the same comm")
    if loaders and options.ignore_columns:
        raise UsageError("ignore_columns: expected none with loaders; give each loader ignore=")
    if loaders and loaders[0].feed.index.format.options.context:
        raise UsageError("for token files give fit data='token-files:PATH', with tokenizer= and context=, in place of loaders")
    tokenizer = functools.cache(tokens) if sources.form_of(options.data) == "text" else None
    vocabulary = comm.on_root(lambda: _vocabulary(options, tokenizer())) if tokenizer else 0
    resumed, parent = comm.on_root(lambda: _earlier(options))
    wishes = training.TrainingWishes(
        name=own_name.short_name(options.data),
        dtype=np.float64 if options.dtype == "f64" else np.float32,
        label=options.label_column,
        task=options.task,
        keeps_integers=own_name.is_own(options.model or ""),
        tokens=tokenizer,
        window=(resumed.get("data") or {}).get(training.WINDOW),
        inputs=((resumed or parent).get("encoding") or {}).get(training.INPUTS, ()),
    )
    return training.dataset_of(loaders or _open(options, comm, vocabulary), wishes)


def _earlier(options: Options) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the metadata of the resumed checkpoint, and of that of --weights or --teacher; each may be empty."""
    resumed, parent, source = dict[str, Any](), dict[str, Any](), options.weights or options.teacher
    with contextlib.suppress(CheckpointError, OSError):  # reported when the checkpoint is read
        resumed = resume.resumed_meta(options)
    with contextlib.suppress(CheckpointError, OSError):
        parent = finding.newest(source).meta if source else {}
    return resumed, parent


def _vocabulary(options: Options, tokens: Tokens) -> int:
    """Return the number of tokens that token files may use. Raises: UsageError without their tokenizer."""
    if tokens is BYTES:
        raise UsageError(f"--data {options.data}: expected the tokenizer that made the files; give --tokenizer FILE")
    _require_one_tokenizer(options)
    return tokens.size


def _require_one_tokenizer(options: Options) -> None:
    """Raise UsageError if the token files, --tokenizer and --weights have tokenizers with different vocabularies."""
    paths: list[Path | None] = [Path(sources.place_of(options.data, options.data_dir)) / FILE]
    if options.tokenizer:
        paths.append(Path(options.tokenizer) / FILE if Path(options.tokenizer).is_dir() else Path(options.tokenizer))
    with contextlib.suppress(CheckpointError):
        paths += [finding.find_file(finding.newest(options.weights).path, FILE)] if options.weights else []
    vocabularies = []
    for path in paths:
        with contextlib.suppress(ValueError, LookupError, TypeError):  # reported where the tokenizer is read
            vocabularies += [(path, json.loads(path.read_bytes())["model"]["vocab"])] if path and path.is_file() else []
    if other := next((path for path, vocabulary in vocabularies if vocabulary != vocabularies[0][1]), None):
        raise UsageError(
            f"expected the vocabulary of {vocabularies[0][0]}, got another in {other}; make the token files with that"
        )


def _open(options: Options, comm: Communicator, vocabulary: int) -> list[Loader]:
    """Return the loaders for training, testing and maybe validation of --data KIND:PATH. Collective.

    vocabulary: for token files, the size of the tokenizer; else 0.
    """
    from hpcai.data.loading.loader import loader, splits_of

    place = sources.place_of(options.data, options.data_dir)
    context = options.context if vocabulary else None
    splits = comm.on_root(lambda: splits_of(place, context))
    if not splits:
        raise DataError(
            f"{place}: expected files or folders named train and test, but at least one is missing; "
            f"python -m hpcai.data shard {place} FOLDER --test 0.1 makes them"
        )
    settings: dict[str, Any] = {"memory": options.data_memory, "skip_broken": options.skip_broken, "context": context}
    settings["ignore"] = options.ignore_columns
    if vocabulary:
        settings["token_dtype"] = "uint16" if vocabulary <= 1 << 16 else "uint32"
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "skipped ")  # the run prints the data set's warnings
        chosen = [split for split in ("train", "test", "validation") if split in splits]
        return [loader(place, options.batch, comm, options.seed, split=split, **settings) for split in chosen]
