"""A checkpoint's way into a registry: its files are copied, described by a card, listed in pieces, and signed."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.checkpoint import finding, format
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.local import Local
from hpcai.checkpoint.naming import MANIFEST
from hpcai.checkpoint.storage import Readable
from hpcai.registry import cards, history, pieces
from hpcai.registry.pieces import PIECE_BYTES, Pieces
from hpcai.registry.signing import bundle

MODEL, SIGNATURE = "model", "model.sig"
"""What a version's folder has: a folder of files, and a bundle with their signature."""

TOKENIZER = "tokenizer.json"


class Copied(NamedTuple):
    """A file that was copied: its size, its SHA-256, and those of its pieces."""

    size: int
    digest: str
    pieces: list[str]


def copy(name: str, checkpoint: str, into: Path, known: Mapping[str, Path], key: str) -> dict[str, Any]:
    """Make the folder `into` with all that a version has, durably; return what the history says of it.

    known: files that the registry has, by SHA-256. key: a file with the private key that signs; "" for none.
    Raises: CheckpointError if there is no checkpoint, or it is damaged; OSError.
    """
    source = finding.newest(checkpoint)
    model = into / MODEL
    model.mkdir(parents=True)
    places = dict.fromkeys((MANIFEST, *(shard["file"] for shard, _ in source.shards)), (source.place, source.name))
    if (tokenizer := finding.find_file(source.path, TOKENIZER)) is not None:
        folder = tokenizer.parent.resolve()
        places[TOKENIZER] = Local(folder.parent), folder.name
    files = {file: _copied(*place, file, model / file, known) for file, place in places.items()}
    mine = format.open_checkpoint(Local(into), MODEL)
    mine.check()

    figures = _figures(source)
    card = cards.card(name, mine.manifest, figures)
    for file, raw in ((cards.FILE, card), (pieces.FILE, b"")):
        raw = raw or Pieces(PIECE_BYTES, {one: (about.size, about.pieces) for one, about in files.items()}).written()
        history.write(model / file, raw)
        files[file] = Copied(len(raw), pieces.digest(raw), [pieces.digest(raw)])
    signed = ""
    if key:
        raw, signed = bundle.sign({file: about.digest for file, about in files.items()}, name, key)
        history.write(into / SIGNATURE, raw)
    for folder in (model, into, into.parent):
        history.sync(folder)
    return {
        "digest": files[pieces.FILE].digest,
        "files": {file: [about.size, about.digest] for file, about in files.items() if file in places},
        "step": mine.step,
        "figures": figures,
        "signed": signed,
        "passed": [gate for gate, true in (("evaluation", "test_loss" in figures), ("signature", signed)) if true],
    }


def _copied(place: Readable, folder: str, file: str, to: Path, known: Mapping[str, Path]) -> Copied:
    """Copy a file, and hash what is written. If the registry has that file, the copy becomes another name of it."""
    whole, digests, size = hashlib.sha256(), list[str](), 0
    with to.open("xb") as out:
        while raw := place.read(folder, file, size, size + PIECE_BYTES):
            out.write(raw)
            whole.update(raw)
            digests.append(pieces.digest(raw))
            size += len(raw)
        out.flush()
        os.fsync(out.fileno())
    if (there := known.get(whole.hexdigest())) is not None:
        beside = to.parent.with_name(to.name)
        with contextlib.suppress(OSError):  # it was removed meanwhile, or has too many names
            os.link(there, beside)
            beside.replace(to)
    return Copied(size, whole.hexdigest(), digests)


def _figures(source: CheckpointReader) -> dict[str, float]:
    """Return the figures of the last evaluation: of the run's summary if it is about this checkpoint, else of its last epoch."""
    found: dict[str, Any] = {}
    if source.meta["progress"]["history"]:
        found = source.meta["progress"]["history"][-1]
    if (path := finding.find_file(source.path, "summary.json")) is not None:
        with contextlib.suppress(OSError, ValueError):
            summary = json.loads(path.read_bytes())
            if isinstance(summary, dict) and summary.get("steps") == source.step:
                found = summary
    names = ("loss", "test_loss", "test_accuracy", "test_mae", "test_rmse", "test_r2", "validation_loss", "validation_accuracy")
    return {name: found[name] for name in names if type(found.get(name)) in (int, float)}
