"""How ranks can share a language model for inference: allowed sizes of tp, and the default mesh."""

from __future__ import annotations

from hpcai.checkpoint.described import StoredModel
from hpcai.errors import UsageError
from hpcai.nn.transformer import Transformer


def require_tp(model: Transformer, tp: int) -> None:
    """Raise UsageError if this many tensor-parallel ranks cannot share a gpt or a llama."""
    allowed = model.tp_sizes()
    if tp in allowed:
        return
    if model.family == "llama":
        expected = f"at most tp={allowed[-1]}, since each rank needs a key-value head of its own"
    else:
        sizes = " or ".join(map(str, allowed))
        expected = f"tp={sizes}, since the ranks divide the model's heads and hidden units evenly"
    raise UsageError(f"--mesh: expected {expected}, got tp={tp}; give the other ranks to pp or dp")


def default_mesh(described: StoredModel, ranks: int) -> str:
    """Return the mesh for generating one text: the largest allowed tp, and pp for the other ranks.

    If the model has too few layers for that, some ranks repeat the work of others, as dp.
    """
    if not described.is_language:
        return ""
    model = described.transformer
    tp = max(size for size in model.tp_sizes() if ranks % size == 0)
    pp = max(size for size in range(1, model.max_stages + 1) if ranks // tp % size == 0)
    return f"tp={tp},pp={pp}"
