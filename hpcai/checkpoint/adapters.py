"""Checkpoints of LoRA runs.

They hold the adapters, and name the base model: the one whose parameters were frozen.

Readers get the merged parameters, W + alpha / rank * left right (see nn/lora.py), and the rows of
new tokens with their changes (see nn/token_rows.py).
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from hpcai.checkpoint import assembly, finding, format, streams
from hpcai.checkpoint.assembly import Readers
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.described import StoredAdapters, StoredModel
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import hub
from hpcai.checkpoint.streams import Block
from hpcai.common import arena
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError

IDENTITY = ("lora_rank", "lora_alpha", "lora_targets", "base", "lora_tokens")
"""The keys that a LoRA run adds to its identity.

base: the digest of the base model. lora_tokens: the tokens whose rows are trained, if there are
any.
"""

TOKEN_MATRICES = ("embedding.token", "head.token")
"""The parameters of a language model that have a row for each token.

A tied model has only the first.
"""


def source_paths(base: CheckpointReader, given: str) -> list[str]:
    """Return where readers look for a base model: its absolute path, then the name as `given`.

    A name on the hub gets its commit, since the owner may change the model later.
    """
    if hub.is_name(base.path):
        repository, _, _ = base.path.partition("@")
        place = f"{repository}@{base.name}"
    elif "://" in base.path:
        place = base.path
    else:
        place = os.path.abspath(base.path)
    return list(dict.fromkeys([place, given]))


def base_of(source: CheckpointReader) -> CheckpointReader | None:
    """Open the base model of a checkpoint; None if it has no adapters.

    The first call for a reader reads the whole base model to check it. Make that call on one rank,
    and send the reader on.
    Raises: CheckpointError if that model is gone or has changed.
    """
    if source.base is not None:
        return source.base
    stored = source.described.adapters
    if stored is None:
        return None
    places = source.record.base_places or ("an unknown model",)
    problem = "is not there"
    for place in places:
        # The first place is absolute, or a name on the hub; the second is as the user gave it.
        if place != places[0] and not os.path.exists(place):
            # A relative path from another working folder must not be taken for a name on the hub.
            continue
        try:
            base = finding.newest(place)
            if base.has_digest(stored.base_digest):
                source.base = base
                return base
            problem = "has changed since"
        except CheckpointError as error:
            if hub.is_name(place):
                raise CheckpointError(
                    f"{source.path} has only LoRA adapters, and their model {error}"
                ) from None
    raise CheckpointError(
        f"{source.path} has only LoRA adapters for the model {places[-1]}, which {problem}; put "
        f"that model back at {places[0]}"
    )


def merged_identity(source: CheckpointReader) -> dict[str, Any]:
    """Return a checkpoint's identity as that of a model without adapters.

    Raises: CheckpointError.
    """
    identity: dict[str, Any] = source.meta["identity"]
    base = base_of(source)
    if base is None:
        return identity
    without_lora = {name: value for name, value in identity.items() if name not in IDENTITY}
    return without_lora | {"parameters": merged_identity(base)["parameters"]}


def merged_model(source: CheckpointReader) -> StoredModel:
    """Return the description of a checkpoint's model as one without adapters.

    Raises: CheckpointError.
    """
    return StoredModel.parse(merged_identity(source), source.meta.get("inputs"))


def factors(source: CheckpointReader) -> dict[str, Array]:
    """Return the unsharded factors of a checkpoint's adapters, by name. Raises: CheckpointError."""
    layout = arena.layout(source.described.shapes)
    return arena.views(source.read_flat("params", format.full_layout(layout)), layout)


def merged_array(source: CheckpointReader, name: str) -> Array:
    """Return one unsharded parameter of a checkpoint, with its adapters merged into it.

    Raises: CheckpointError.
    """
    return merged_arrays(source, {name: merged_model(source).shapes[name]})[name]


def merged_arrays(
    source: CheckpointReader, shapes: Mapping[str, tuple[int, ...]]
) -> dict[str, Array]:
    """Return the parameters of these names and shapes, as `merged_array` does."""
    layout = arena.layout(shapes)
    flat = np.zeros(layout.size, source.dtypes["params"])
    fill_merged(flat, format.full_layout(layout), [slice(0, flat.size)], source)
    return arena.views(flat, layout)


def merged_blocks(
    source: CheckpointReader, target: FlatLayout, readers: Readers, dtype: np.dtype
) -> Iterator[Block]:
    """Yield this rank's portion of the merged parameters that the layout `target` needs.

    Raises: CheckpointError.
    """
    from hpcai.checkpoint.pretrained.reader import PretrainedReader  # a plain run needs none

    if isinstance(source, PretrainedReader):
        yield from source.blocks(target, readers, dtype)
    elif (base := base_of(source)) is None:
        yield from assembly.named_blocks(source, "params", target, readers)
    else:
        parts = {part.name: part for part in target.parts}
        for name, box, values in streams.within(
            target, merged_blocks(base, target, readers, dtype)
        ):
            merged = values.astype(dtype, order="C")
            alone = FlatLayout(merged.size, (parts[name]._replace(box=box, start=0),))
            _add_adapters(merged.reshape(-1), alone, source)
            yield Block(name, box, merged)


def fill_merged(
    into: Array, target: FlatLayout, slices: Sequence[slice], source: CheckpointReader
) -> None:
    """Fill these slices of a flat array with a checkpoint's parameters, with its adapters merged.

    Raises: CheckpointError.
    """
    base = base_of(source)
    if base is None:
        source.fill(into, "params", target, slices)
        return
    fill_merged(into, target, slices, base)
    _add_adapters(into, target, source)


def _add_adapters(into: Array, target: FlatLayout, source: CheckpointReader) -> None:
    """Add a LoRA run's changes to its base model's parameters in a flat array."""
    adapter_arrays = source.factors = source.factors or factors(source)
    stored = source.described.adapters
    assert stored is not None
    _add_low_rank_updates(into, target, adapter_arrays, stored, source.path)
    _add_token_rows(into, target, adapter_arrays, stored, source.path)


def rows_name(matrix: str) -> str:
    """Return the name under which a LoRA run keeps the changes to rows of one of TOKEN_MATRICES."""
    return f"{matrix.removesuffix('.token')}.lora_rows"


def _add_token_rows(
    into: Array,
    target: FlatLayout,
    adapter_arrays: Mapping[str, Array],
    stored: StoredAdapters,
    path: str,
) -> None:
    """Add the trained changes of new tokens' rows to the embedding and the head."""
    tokens = np.array(stored.tokens, np.int64)
    for part in target.parts:
        if part.name not in TOKEN_MATRICES or not len(tokens):
            continue
        rows = adapter_arrays.get(rows_name(part.name))
        if (
            rows is None
            or rows.shape != (len(tokens), part.shape[1])
            or tokens.max() >= part.shape[0]
        ):
            raise CheckpointError(
                f"{path} has rows of tokens that do not fit {part.name} of its base model"
            )
        (first_token, stop_token), columns = part.box
        in_part = (first_token <= tokens) & (tokens < stop_token)
        matrix = part.view(into, part.box)
        matrix[tokens[in_part] - first_token] += rows[in_part, slice(*columns)]


def _add_low_rank_updates(
    into: Array,
    target: FlatLayout,
    adapter_arrays: Mapping[str, Array],
    stored: StoredAdapters,
    path: str,
) -> None:
    """Add alpha / rank * left @ right to each weight that has an adapter."""
    scale = stored.alpha / stored.rank
    for name, shape, box, start in target.parts:
        layer, _, key = name.rpartition(".")
        left = adapter_arrays.get(f"{layer}.lora_left")
        right = adapter_arrays.get(f"{layer}.lora_right")
        if key != "weight" or left is None:
            continue
        if (
            right is None
            or left.shape[:-1] != shape[:-1]
            or right.shape != (left.shape[-1], shape[-1])
        ):
            raise CheckpointError(
                f"{path} has an adapter that does not fit {name} of its base model"
            )
        *rows, columns = (slice(*span) for span in box)
        left_rows = left[tuple(rows)].reshape(-1, len(right))
        update = (scale * left_rows) @ right[:, columns]
        into[start : start + update.size] += update.reshape(-1)
