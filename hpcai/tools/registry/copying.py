"""Copies a checkpoint into a registry, and adds its card, its piece digests and its signature."""

from __future__ import annotations

import contextlib
import filecmp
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
from hpcai.checkpoint.pretrained.hub import COMPANION_FILES
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.checkpoint.storage import Readable
from hpcai.errors import CheckpointError
from hpcai.tools.registry import cards, history, pieces
from hpcai.tools.registry.pieces import PIECE_BYTES, Pieces
from hpcai.tools.registry.signing import bundle

MODEL = "model"
"""The subfolder of a version with its files."""

SIGNATURE = "model.sig"
"""The bundle with their signature."""

METRIC_NAMES = (
    "loss",
    "test_loss",
    "test_accuracy",
    "test_mae",
    "test_rmse",
    "test_r2",
    "validation_loss",
    "validation_accuracy",
)
"""The metrics that a version records."""


class CopiedFile(NamedTuple):
    """A copied file: its size, its SHA-256, and the SHA-256 of each piece."""

    size: int
    digest: str
    pieces: list[str]


def copy(
    name: str, checkpoint: str, into: Path, known: Mapping[str, Path], key: str
) -> dict[str, Any]:
    """Write a version's folder `into` durably, and return the fields of its history entry.

    Args:
        name: of the model.
        checkpoint: what to copy.
        into: the new folder.
        known: the registry's files by SHA-256.
        key: a file with the private key that signs; "" for no signature.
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
    model_folder = into / MODEL
    model_folder.mkdir(parents=True)
    files = {}
    for file, (store, folder) in _origins(source).items():
        files[file] = _copy_file(store, folder, file, model_folder / file, known)
    checkpoint_files = {file: [entry.size, entry.digest] for file, entry in files.items()}
    copied_checkpoint = format.open_checkpoint(LocalStore(into), MODEL)
    copied_checkpoint.check()

    # pieces.json comes last, since it lists all other files.
    metrics = _latest_metrics(source)
    card = cards.card(name, copied_checkpoint.step, copied_checkpoint.meta, metrics)
    files[cards.FILE] = _write_file(model_folder / cards.FILE, card)
    listing = {file: (entry.size, entry.pieces) for file, entry in files.items()}
    files[pieces.FILE] = _write_file(
        model_folder / pieces.FILE, Pieces(PIECE_BYTES, listing).to_bytes()
    )

    fingerprint = ""
    if key:
        digests = {file: entry.digest for file, entry in files.items()}
        signature, fingerprint = bundle.sign(digests, name, key)
        history.write(into / SIGNATURE, signature)
    for path in (model_folder, into, into.parent):
        history.sync(path)

    gates = []
    if "test_loss" in metrics:
        gates.append("evaluation")
    if fingerprint:
        gates.append("signature")
    return {
        "digest": files[pieces.FILE].digest,
        "files": checkpoint_files,
        "step": copied_checkpoint.step,
        "figures": metrics,
        "signed": fingerprint,
        "passed": gates,
    }


def _origins(source: CheckpointReader) -> dict[str, tuple[Readable, str]]:
    """Return the store and the folder of each file of a checkpoint, and of those beside it."""
    own_files = (MANIFEST, *(shard.file for shard in source.shards))
    origins: dict[str, tuple[Readable, str]] = dict.fromkeys(own_files, (source.store, source.name))
    for file in COMPANION_FILES:
        path = finding.find_file(source.path, file)
        if path is not None:
            folder = path.parent.resolve()
            origins[path.name] = (LocalStore(folder.parent), folder.name)
    return origins


def _write_file(path: Path, content: bytes) -> CopiedFile:
    """Write a small file, which is a single piece."""
    history.write(path, content)
    digest = pieces.digest(content)
    return CopiedFile(len(content), digest, [digest])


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
    duplicate = known.get(file_hash.hexdigest())
    if duplicate is not None:
        # Link outside the model's folder, then rename, so that a failure leaves the copy intact.
        link = target.parent.with_name(target.name)
        with contextlib.suppress(OSError):  # it was removed meanwhile, or has too many links
            # The digest is the history's; the file may have been damaged since.
            if filecmp.cmp(duplicate, target, shallow=False):
                os.link(duplicate, link)
                link.replace(target)
    return CopiedFile(size, file_hash.hexdigest(), digests)


def _latest_metrics(source: CheckpointReader) -> dict[str, float]:
    """Return the metrics of the run's summary if it is of this step, else of the last epoch."""
    metrics: dict[str, Any] = {}
    if source.kind == "training" and source.record.history:
        metrics = source.record.history[-1]
    path = finding.find_file(source.path, "summary.json")
    if path is not None:
        with contextlib.suppress(OSError, ValueError):
            summary = json.loads(path.read_bytes())
            if isinstance(summary, dict) and summary.get("steps") == source.step:
                metrics = summary
    return {name: metrics[name] for name in METRIC_NAMES if type(metrics.get(name)) in (int, float)}
