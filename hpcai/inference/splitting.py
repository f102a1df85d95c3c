"""How ranks can share a language model that is only run: the sizes of tp that it allows, and the default mesh of generation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpcai.errors import UsageError
from hpcai.nn import table


def tp_sizes(identity: Mapping[str, Any], vocabulary: int) -> list[int]:
    """Return the numbers of tensor-parallel ranks that can share a gpt or a llama, in rising order."""
    heads = identity["heads"]
    hidden = identity.get("hidden_width") or 4 * identity["width"]
    if identity["model"] == "llama":
        return [*range(1, min(identity.get("kv_heads") or heads, hidden, vocabulary) + 1)]
    largest = min(heads, vocabulary, table.longest_sequence(identity))
    return [tp for tp in range(1, largest + 1) if heads % tp == 0 and hidden % tp == 0]


def require_tp(identity: Mapping[str, Any], vocabulary: int, tp: int) -> None:
    """Raise UsageError if this many tensor-parallel ranks cannot share a gpt or a llama."""
    allowed = tp_sizes(identity, vocabulary)
    if tp in allowed:
        return
    if identity["model"] == "llama":
        expected = f"at most tp={allowed[-1]}, since each rank needs a key-value head of its own"
    else:
        expected = f"tp={' or '.join(map(str, allowed))}, since the ranks divide the model's heads and hidden units evenly"
    raise UsageError(f"--mesh: expected {expected}, got tp={tp}; give the other ranks to pp or dp")


def default_mesh(meta: Mapping[str, Any], ranks: int) -> str:
    """Return the mesh for generating one text: the largest tp that the model allows, and pp for the remaining ranks.

    If the model has too few layers for that, some ranks repeat the work of others, as dp. meta: a checkpoint's.
    """
    identity = meta["identity"]
    if identity["model"] not in table.LANGUAGE:
        return ""
    vocabulary = meta.get("inputs", {}).get("classes", 256)  # checkpoints without `inputs` are models of bytes
    tp = max(size for size in tp_sizes(identity, vocabulary) if ranks % size == 0)
    max_stages = 2 * identity["layers"] + 2  # the embedding, two branches of each block, and the head
    pp = max(size for size in range(1, max_stages + 1) if ranks // tp % size == 0)
    return f"tp={tp},pp={pp}"
