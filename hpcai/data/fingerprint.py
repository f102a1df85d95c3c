"""The fingerprint of a data set, by which a resumed run recognizes its data."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import xxhash

from hpcai.common import progress
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.ops import foreign

Contents = dict[str, Any]
"""Counts and digests by name, as JSON."""

FILE_CHECKSUMS = "contents of files"
"""The entry with the checksums of files that the ranks read together. It is optional."""

HASHED_BYTES = 1 << 26
"""The bytes that are hashed between two reports of progress."""


def contents(dataset: Dataset) -> Contents:
    """Return the fingerprint of the data that training sees.

    The files do not matter: they may be moved, renamed or compressed.

    Cost: one pass of xxh3, about 10 GB/s. The fingerprint reveals changes, but not a forgery.
    """
    input_scale = (dataset.scale, dataset.shift)
    unit = dataset.target_unit
    target_scale = (dataset.classes, _digest(unit) if np.ndim(unit) > 1 else unit)
    if dataset.samples is not None:
        return _describe_objects(dataset)
    fields: Contents = {
        f"training {dataset.unit}": len(dataset.x_train),
        f"test {dataset.unit}": len(dataset.x_test),
        "classes": dataset.classes,
    }
    if dataset.x_validation is not None:
        fields[f"validation {dataset.unit}"] = len(dataset.x_validation)
        assert dataset.y_validation is not None
        fields["validation inputs"] = _digest(dataset.x_validation, *input_scale)
        fields["validation targets"] = _digest(dataset.y_validation, *target_scale)
    if not dataset.context:  # the length of samples is not a property of a text
        fields["values a sample"] = list(dataset.shape)
    encoding = dataset.encoding or {}
    classes = (encoding.get("label") or {}).get("values", [])
    if names := [value for value in classes if isinstance(value, str)]:
        fields["names of classes"] = xxhash.xxh3_128_hexdigest("\0".join(names).encode())
    if columns := encoding.get("columns"):
        text = json.dumps(columns)
        fields["names or scales of columns"] = xxhash.xxh3_128_hexdigest(text.encode())
    if dataset.sample_weights is not None:
        fields["sample weights"] = _digest(dataset.sample_weights)
    return fields | {
        "training inputs": _digest(dataset.x_train, *input_scale),
        "training targets": _digest(dataset.y_train, *target_scale),
        "test inputs": _digest(dataset.x_test, *input_scale),
        "test targets": _digest(dataset.y_test, *target_scale),
    }


def _describe_objects(dataset: Dataset) -> Contents:
    """Return the fingerprint of objects that produce samples.

    These may be too many to read, so use only their number, the first and the last.
    """
    fields: Contents = {
        "training samples": dataset.train_samples,
        "test samples": dataset.test_samples,
        "classes": dataset.classes,
        "values a sample": list(dataset.shape),
    }
    sources = {"training": dataset.source(), "test": dataset.source(train=False)}
    if dataset.validates:
        sources["validation"] = dataset.validating.source(train=False)
        fields["validation samples"] = len(sources["validation"])
    for split, source in sources.items():
        x, target = source.read(np.array([0, len(source) - 1]), np.empty(0))
        fields |= {
            f"first or last {split} input": _digest(x),
            f"first or last {split} target": _digest(target),
        }
    return fields


def describe_change(then: Contents, now: Contents) -> str:
    """Return in words how a fingerprint differs from an earlier one; empty if they are equal."""
    names = [name for name in now | then if then.get(name) != now.get(name)]
    if FILE_CHECKSUMS in names and FILE_CHECKSUMS not in then:
        names.remove(FILE_CHECKSUMS)
    counts = [
        f"{_format_count(then.get(name))} {name} (now {_format_count(now[name])})"
        for name in names
        if isinstance(now.get(name), (int, list))
    ]
    return ", ".join(counts) or " and ".join(f"other {name}" for name in names)


def row_hashes(value: Any) -> Array:
    """Return a hash of each row of an array, a list or a DataFrame, as u64."""
    array = foreign.as_numpy(value)
    is_numeric = array.dtype.kind in "buif"
    rows = array.reshape(len(array), int(np.prod(array.shape[1:])))
    contents = (row.tobytes() if is_numeric else ascii(row.tolist()).encode() for row in rows)
    return np.fromiter(map(xxhash.xxh3_64_intdigest, contents), np.uint64, len(rows))


def digest_of(*parts: bytes | memoryview) -> bytes:
    """Return 16 bytes that identify these parts together."""
    digest = xxhash.xxh3_128()
    for part in parts:
        digest.update(xxhash.xxh3_128_digest(part))
    return digest.digest()


def _digest(array: Array, *parameters: Any) -> str:
    """Return a hash of an array's dtype, shape and bytes, and of these parameters."""
    digest = xxhash.xxh3_128(f"{array.dtype.str} {array.shape} {parameters}".encode())
    content = np.ravel(array).view("u1")
    for start in range(0, len(content), HASHED_BYTES):
        progress.advance()
        digest.update(content[start : start + HASHED_BYTES].data)
    return str(digest.hexdigest())


def _format_count(count: Any) -> str:
    if isinstance(count, list):
        return " x ".join(map(str, count))
    return f"{count:,}" if isinstance(count, int) else "no"
