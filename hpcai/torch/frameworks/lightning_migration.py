"""Turns hpcai's part of a Lightning checkpoint of release 0.7 or 0.8 into today's form."""

from __future__ import annotations

from typing import Any

from hpcai.torch.frameworks import lightning_generators


def migrate(state: dict[str, Any]) -> None:
    """A position had one random state: of the sampler's own generator, or else of PyTorch's."""
    for own in state["ranks"].values():
        for index, position in own.get("plain_loaders", {}).items():
            if start := position.pop("start", None):
                names = () if start["random_state"] is None else ("torch", f"inner sampler {index}")
                texts = lightning_generators.encode(dict.fromkeys(names, start["random_state"]))
                position.update(epoch=start["epoch"], generators=[texts, texts])
