"""Finds out from a run's data what the manifest of its checkpoint does not say.

checkpoint/migration.py has done the rest when the checkpoint was opened. Before format 10 a
manifest has no `reading`, and the first ones of format 2 have neither `inputs` nor `encoding`.
"""

from __future__ import annotations

import codecs
import functools
import json
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint.migration import GUESSED
from hpcai.checkpoint.naming import MANIFEST
from hpcai.common import log
from hpcai.data import sources
from hpcai.data.dataset import Dataset, empty_dataset, map_splits
from hpcai.data.encoding.preprocessing import parse_integer
from hpcai.data.in_memory import idx
from hpcai.data.language.text import BYTES
from hpcai.data.options import ReadingRules
from hpcai.data.safe_files import kind_of
from hpcai.errors import CheckpointError, DataError, UsageError

MAX_RUN_DAYS = 7
"""How many days back to search for the date that a run's chat template wrote."""

FIRST_READING: dict[str, Any] = {"label": None}
"""Stands for the encoding of a checkpoint that has none.

Such a run took every column of a table as it was.
"""


def possible_rules(
    meta: Mapping[str, Any], path: str, spec: str, usual: ReadingRules
) -> list[ReadingRules]:
    """Return the rules by which a run may have read its data, the likeliest first.

    The fingerprint of the data tells which it was, and the run's next checkpoint records them.

    Args:
        meta, path: of the checkpoint.
        spec: the value of --data.
        usual: the rules of a run that begins now.
    """
    if "reading" in meta:
        return [ReadingRules(**meta["reading"])]
    if "template_time" in meta:
        usual = usual._replace(template_time=meta["template_time"])
    if spec.startswith("csv:"):
        return _table_rules(meta, usual)
    if not meta.get("data") or sources.form_of(spec) != "text":
        return [usual]
    plain = usual._replace(verbatim_chat=True, only_added_tokens=True)
    if not sources.is_chat(spec):
        return [usual, plain, plain._replace(with_settings=True)]
    lacks_time = usual.template_time and "template_time" not in meta
    days = _days_before(Path(path) / MANIFEST) if lacks_time else ()
    return [usual, plain, *(plain._replace(template_time=day) for day in days)]


def _table_rules(meta: Mapping[str, Any], usual: ReadingRules) -> list[ReadingRules]:
    """As `possible_rules`, for a run on tables."""
    stored = (meta.get("encoding") or {}).get("text_encoding", GUESSED)
    if not meta.get("data"):  # no fingerprint can tell
        return [usual._replace(encoding=stored)]
    # Only a run whose text mixes encodings has to keep the codec that guesses.
    encodings = ("", "cp1252", "utf-16", "utf-32", GUESSED) if stored == GUESSED else (stored,)
    return [
        usual._replace(encoding=encoding, keeps_comments=keeps_comments)
        for keeps_comments in (False, True)
        for encoding in encodings
    ]


class _GuessingDecoder(codecs.IncrementalDecoder):
    """Decodes a table as a run of format 9 or lower did without --encoding.

    A byte order mark means UTF-16 or UTF-32. Otherwise each chunk is UTF-8, or else Windows-1252.
    """

    _decoder: codecs.IncrementalDecoder | None = None

    def decode(self, chunk: Any, final: bool = False) -> str:
        if self._decoder is None:
            mark = kind_of(chunk)
            self._decoder = codecs.getincrementaldecoder(mark or "utf-8")()
        try:
            return self._decoder.decode(chunk, final)
        except UnicodeDecodeError as error:
            if error.encoding != "utf-8":
                raise
            self._decoder.reset()
            return error.object.decode("cp1252")  # with the bytes that the decoder held back


def _find_codec(name: str) -> codecs.CodecInfo | None:
    """Return the codec GUESSED, which writes UTF-8; None for other names."""
    if name != GUESSED:
        return None
    utf8 = codecs.lookup("utf-8")
    return codecs.CodecInfo(
        utf8.encode, utf8.decode, incrementaldecoder=_GuessingDecoder, name=name
    )


codecs.register(_find_codec)


def _days_before(manifest: Path) -> Iterator[str]:
    """Yield a time of each day on which the run that wrote a manifest may have begun."""
    written = datetime.now()
    if manifest.is_file():
        written = datetime.fromtimestamp(manifest.stat().st_mtime)
    for days in (*range(MAX_RUN_DAYS + 1), -1):  # the run's time zone may have been ahead
        yield (written - timedelta(days)).isoformat(timespec="seconds")


def with_stored_classes(dataset: Dataset, meta: Mapping[str, Any]) -> Dataset:
    """Give a data set the classes of a checkpoint that has classes such as 01 as numbers.

    Any other checkpoint leaves the data set unchanged.
    """
    stored_label = (meta.get("encoding") or {}).get("label") or {}
    stored_values = stored_label.get("values") or []
    label_encoding = (dataset.encoding or {}).get("label") or {}
    names = label_encoding.get("values") or []
    numbers = [parse_integer(name) if isinstance(name, str) else None for name in names]
    if not stored_values or stored_values == names or None in numbers:
        return dataset
    if stored_values != sorted(set(numbers)):  # type: ignore[type-var]
        return dataset

    stored_class = np.array([stored_values.index(number) for number in numbers])
    dataset = map_splits(dataset, "y", stored_class.take)
    encoding = (dataset.encoding or {}) | {"label": label_encoding | {"values": stored_values}}
    if strata := encoding.get("rows", {}).get("strata"):  # one for each class
        stored_strata = [strata[numbers.index(value)] for value in stored_values]
        encoding["rows"] = encoding["rows"] | {"strata": stored_strata}
    return dataset._replace(classes=max(2, len(stored_values)), encoding=encoding)


def complete_manifest(meta: Mapping[str, Any], path: str) -> dict[str, Any]:
    """Return a manifest's `meta` with everything that a model needs to compute.

    A manifest without `inputs` has only the name of its data. Tables and arrays are then read
    again, with a warning, since they may have changed.

    Args:
        path: the checkpoint's, for messages.

    Raises: CheckpointError if they cannot be read, or for a checkpoint of hpcai.rl or
        hpcai.Embeddings.
    """
    if "reinforcement" in meta:
        raise CheckpointError(
            f"expected a model of hpcai.train or hpcai.fit, got an agent in {path}; use "
            "hpcai.rl.load"
        )
    if "embeddings" in meta:
        raise CheckpointError(
            f"expected a model of hpcai.train or hpcai.fit, got embedding tables in {path}; use "
            "hpcai.Embeddings"
        )
    if "inputs" in meta:
        return dict(meta)
    identity = meta["identity"]
    known = _known_form(identity)
    if known is not None:
        return {**meta, "inputs": known.inputs | {"own_model": False}}
    inputs, encoding = _read_form(
        path, identity.get("data"), identity.get("label"), tuple(identity.get("ignore", ()))
    )
    return {**meta, "inputs": inputs | {"own_model": False}, "encoding": encoding}


def encoding_of(meta: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return how the run of a checkpoint read its data, for DataOptions.like.

    meta: the checkpoint's; empty for no checkpoint.
    """
    if not meta:
        return None
    return dict(meta.get("inputs", {}) | (meta.get("encoding") or FIRST_READING))


def _known_form(identity: Mapping[str, Any]) -> Dataset | None:
    """Return a data set in the form that the model takes; None if its data must be read."""
    spec = identity.get("data", "")
    if identity["model"] == "gpt":
        context = identity["context"]
        return empty_dataset("", (context,), BYTES.size)._replace(context=context)
    if spec == "digits":
        return sources.digits()
    return empty_dataset(spec, (), 0)._replace(**idx.FORM) if spec in idx.SHA256 else None


@functools.cache
def _read_form(
    path: str, spec: str | None, label: str | None, ignore: tuple[str, ...]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return `inputs` and `encoding` of a checkpoint's training data.

    Warn once, however often the checkpoint is opened.
    """
    try:
        if spec is None:
            raise DataError("their name was not stored either")
        dataset = sources.load(spec, None, label, ignore, like=FIRST_READING, encoding=GUESSED)
    except (DataError, UsageError) as error:
        raise CheckpointError(
            f"{path} does not state the form and scale of samples, and they cannot be taken from "
            f"the training data: {error}; start this in the folder where training was started, or "
            "resume the run with --data where they are now, which writes a newer checkpoint"
        ) from None
    log.warn(
        f"{path} does not state the form and scale of samples; they are taken from {spec}, which "
        "must be as it was in training"
    )
    # The round trip gives the encoding the types that a manifest's has.
    return dataset.inputs, json.loads(json.dumps(dataset.encoding))
