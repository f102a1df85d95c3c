"""Copies a checkpoint into a registry, and adds its card, the digests of its pieces and its
signature.
"""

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
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.naming import MANIFEST
from hpcai.checkpoint.pretrained.hub import BESIDE_WEIGHTS
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.checkpoint.storage import Readable
from hpcai.errors import CheckpointError
from hpcai.registry import cards, history, pieces
from hpcai.registry.pieces import PIECE_BYTES, Pieces
from hpcai.registry.signing import bundle

MODEL, SIGNATURE = "model", "model.sig"
"""The entries of a version's folder: a folder of files, and the bundle with their signature."""


class CopiedFile(NamedTuple):
    """A copied file: its size, its SHA-256, and the SHA-256 of each piece."""

    size: int
    digest: str
    pieces: list[str]


def copy(
    name: str, checkpoint: str, into: Path, known: Mapping[str, Path], key: str
) -> dict[str, Any]:
    """Write a version's folder `into` durably, and return the fields of its history entry.

    known: the registry's files by SHA-256. key: a file with the private key that signs; "" for no
    signature.
    Raises: CheckpointError if there is no checkpoint, or it is damaged; OSError.
    """
    source = finding.newest(checkpoint)
    if isinstance(source, PretrainedReader):
        raise CheckpointError(
            f"expected a checkpoint, got {source.path} of transformers; convert it with "
            "hpcai.export --from hf"
        )
    if source.described.adapters:
        raise CheckpointError(
            f"{source.path} has only LoRA adapters, but a version must hold its whole model; "
            "merge them with hpcai.export --to checkpoint, and give its output"
        )
    model = into / MODEL
    model.mkdir(parents=True)
    origins = dict.fromkeys(
        (MANIFEST, *(shard.file for shard in source.shards)), (source.store, source.name)
    )
    for path in filter(None, (finding.find_file(source.path, file) for file in BESIDE_WEIGHTS)):
        folder = path.parent.resolve()
        origins[path.name] = LocalStore(folder.parent), folder.name
    files = {
        file: _copy_file(*origin, file, model / file, known) for file, origin in origins.items()
    }
    copied = format.open_checkpoint(LocalStore(into), MODEL)
    copied.check()

    metrics = _latest_metrics(source)
    card = cards.card(name, copied.step, copied.meta, metrics)
    for file, raw in ((cards.FILE, card), (pieces.FILE, b"")):
        raw = (
            raw
            or Pieces(
                PIECE_BYTES, {path: (entry.size, entry.pieces) for path, entry in files.items()}
            ).written()
        )
        history.write(model / file, raw)
        files[file] = CopiedFile(len(raw), pieces.digest(raw), [pieces.digest(raw)])
    signed = ""
    if key:
        raw, signed = bundle.sign({file: entry.digest for file, entry in files.items()}, name, key)
        history.write(into / SIGNATURE, raw)
    for folder in (model, into, into.parent):
        history.sync(folder)
    return {
        "digest": files[pieces.FILE].digest,
        "files": {
            file: [entry.size, entry.digest] for file, entry in files.items() if file in origins
        },
        "step": copied.step,
        "figures": metrics,
        "signed": signed,
        "passed": [
            gate
            for gate, passed in (("evaluation", "test_loss" in metrics), ("signature", signed))
            if passed
        ],
    }


def _copy_file(
    store: Readable, folder: str, file: str, target: Path, known: Mapping[str, Path]
) -> CopiedFile:
    """Copy a file and hash the written bytes.

    If the registry already has the same file, replace the copy by a hard link.
    """
    file_hash = hashlib.sha256()
    digests = list[str]()
    size = 0
    with target.open("xb") as out:
        while raw := store.read(folder, file, size, size + PIECE_BYTES):
            out.write(raw)
            file_hash.update(raw)
            digests.append(pieces.digest(raw))
            size += len(raw)
        out.flush()
        os.fsync(out.fileno())
    if (duplicate := known.get(file_hash.hexdigest())) is not None:
        link = target.parent.with_name(target.name)
        with contextlib.suppress(OSError):  # it was removed meanwhile, or has too many links
            os.link(duplicate, link)
            link.replace(target)
    return CopiedFile(size, file_hash.hexdigest(), digests)


def _latest_metrics(source: CheckpointReader) -> dict[str, float]:
    """Return the latest metrics: from the run's summary if it describes this checkpoint's step,
    else from the last epoch.
    """
    metrics: dict[str, Any] = {}
    if source.kind == "training" and source.record.history:
        metrics = source.record.history[-1]
    if (path := finding.find_file(source.path, "summary.json")) is not None:
        with contextlib.suppress(OSError, ValueError):
            summary = json.loads(path.read_bytes())
            if isinstance(summary, dict) and summary.get("steps") == source.step:
                metrics = summary
    names = (
        "loss",
        "test_loss",
        "test_accuracy",
        "test_mae",
        "test_rmse",
        "test_r2",
        "validation_loss",
        "validation_accuracy",
    )
    return {name: metrics[name] for name in names if type(metrics.get(name)) in (int, float)}
