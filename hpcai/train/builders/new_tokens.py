"""Find the special tokens of a LoRA run's data that its base model has never learned.

An example is the token that ends a turn of a conversation.

Pretraining leaves the rows of unused tokens nearly equal, and a row that was added later is near 0
or the mean of all rows. Adapters in the blocks cannot make such a token likelier than those with
nearly the same row, so the run trains its rows too (nn/token_rows.py). The rows of other tokens
stay frozen, so that the adapters of a chat model are plain LoRA, which more programs can load.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from hpcai.checkpoint import adapters, finding
from hpcai.checkpoint.format import CheckpointReader
from hpcai.common.packing import END
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.data.language import text

NEAR = 2 / 3
"""A row is untrained if its nearest neighbor is closer than this fraction of the usual distance.

In SmolLM2-135M the fraction is 0.03 for the tokens that begin and end a turn.
"""

PROBES = 64
"""How many rows are sampled for the usual distance, and compared with all rows at a time."""

COUNTED_TOKENS = 1 << 22
"""How many tokens of a text are counted at a time."""


def find(base: CheckpointReader, tokenizer: str | None, dataset: Dataset) -> dict[int, str]:
    """Return the text of each untrained special token in the training data, by its id.

    Runs on one rank.

    Args:
        tokenizer: the value of --tokenizer.
    Raises: CheckpointError.
    """
    if not dataset.context:
        return {}
    added = _added_tokens(base, tokenizer, dataset.classes)
    candidates = np.array(sorted(added), np.int64)
    if added:
        candidates = candidates[_occurrence_mask(dataset)[candidates]]
    if not len(candidates):
        return {}
    is_new = np.zeros(len(candidates), bool)
    for name in adapters.merged_model(base).shapes:
        if name in adapters.TOKEN_MATRICES:
            is_new |= are_untrained(adapters.merged_array(base, name), candidates)
    return {token: added[token] for token in candidates[is_new].tolist()}


def _added_tokens(base: CheckpointReader, tokenizer: str | None, vocabulary: int) -> dict[int, str]:
    """Return the tokenizer's added tokens.

    Not all are marked as special: Qwen's <tool_call> is not.
    """
    path = Path(tokenizer) if tokenizer else finding.find_file(base.path, text.FILE)
    if path is None:
        return {}
    tokens = text.read_tokenizer(path / text.FILE if path.is_dir() else path, vocabulary=vocabulary)
    added_tokens = json.loads(tokens.source).get("added_tokens", ())
    return {token["id"]: token["content"] for token in added_tokens}


def _occurrence_mask(dataset: Dataset) -> Array:
    """Return for each token whether the training data have it. Streamed data may have any token."""
    if not dataset.source().in_memory:
        return np.ones(dataset.classes, bool)
    tokens = dataset.x_train.reshape(-1)
    if dataset.is_packed:  # padding follows the last conversation of a window
        is_used = np.logical_or.accumulate(dataset.y_train[:, ::-1] == END, axis=1)[:, ::-1]
        tokens = dataset.x_train[is_used]
    occurs = np.zeros(dataset.classes, bool)
    for start in range(0, len(tokens), COUNTED_TOKENS):
        occurs[tokens[start : start + COUNTED_TOKENS]] = True
    return occurs


def are_untrained(matrix: Array, tokens: Array) -> Array:
    """Return for each token whether its row is unusually near another row, the mean row, or 0."""
    probes = np.linspace(0, len(matrix) - 1, PROBES).astype(np.int64)
    distances = _distances_to_nearest(matrix, np.concatenate([probes, tokens]))
    # The upper quartile, not the median, since many rows may be untrained.
    usual_distance = np.quantile(distances[:PROBES], 0.75)
    return distances[PROBES:] <= NEAR * usual_distance


def _distances_to_nearest(matrix: Array, tokens: Array) -> Array:
    """Return the distance from each token's row to the nearest other row, the mean row, or 0."""
    squared_norms = np.einsum("ij,ij->i", matrix, matrix)
    mean = matrix.mean(0)
    nearest = []
    for start in range(0, len(tokens), PROBES):
        chunk = tokens[start : start + PROBES]
        to_rows = squared_norms[chunk, None] + squared_norms - 2 * (matrix[chunk] @ matrix.T)
        to_rows[np.arange(len(chunk)), chunk] = np.inf  # a row is not its own neighbor
        to_mean = np.square(matrix[chunk] - mean).sum(1)
        nearest.append(np.min([to_rows.min(1), to_mean, squared_norms[chunk]], axis=0))
    return np.sqrt(np.concatenate(nearest).clip(0))
