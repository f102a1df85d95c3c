"""Torch-Pruning, the usual library for structured pruning, on the weights of a checkpoint.

It says which half of the units it would remove, by its defaults. They are then removed as
hpcai.shrink removes its own, so that nothing but the choice differs.
Source: Fang et al., arXiv:2301.12900.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import weights
from hpcai.common.xp import Array
from hpcai.tools.shrink.structured import without_units
from hpcai.tools.shrink.units import UnitGroup, units


def is_installed() -> bool:
    """Return whether the package is installed."""
    return find_spec("torch_pruning") is not None


class Network(NamedTuple):
    """A model in PyTorch, as far as it has units.

    Attributes:
        roots: for each group of shrink.units, the layer by which Torch-Pruning names it, and the
            channels of a unit there.
        heads: the number of heads of each attention projection.
        kept: layers whose outputs are not pruned.
        example: an input.
    """

    net: Any
    roots: list[tuple[Any, int]]
    heads: dict[Any, int]
    kept: list[Any]
    example: Any


def halved(path: str, output: Path) -> None:
    """Write the checkpoint without the units that Torch-Pruning would remove."""
    checkpoint = weights.read(path)
    parts = units(checkpoint)
    weights.write(without_units(checkpoint, parts, _kept(checkpoint, parts)).model, output)


def _kept(checkpoint: weights.Weights, parts: Sequence[UnitGroup]) -> list[Array]:
    """Return the numbers of the units that Torch-Pruning keeps."""
    import torch_pruning

    build = _blocks if checkpoint.identity["model"] == "gpt" else _layers
    net, roots, heads, kept, example = build(checkpoint)
    importance = torch_pruning.importance.GroupMagnitudeImportance()
    of_heads: dict[str, Any] = {
        "prune_num_heads": True,
        "prune_head_dims": False,
        "head_pruning_ratio": 0.5,
        "num_heads": heads,
    }
    pruner = torch_pruning.BasePruner(
        net, example, importance, pruning_ratio=0.5, ignored_layers=kept, **of_heads
    )
    masks = [np.ones(part.size, bool) for part in parts]
    places = {
        layer: (mask, unit_size) for (layer, unit_size), mask in zip(roots, masks, strict=True)
    }
    for group in pruner.step(interactive=True):
        dependency, removed = group[0]
        mask, unit_size = places[dependency.target.module]
        mask[np.asarray(removed) // unit_size] = False
        group.prune()
    assert all(mask.sum() == mask.size // 2 for mask in masks), (
        "Torch-Pruning did not remove half of the units"
    )
    return [np.flatnonzero(mask) for mask in masks]


def _layers(checkpoint: weights.Weights) -> Network:
    """Return an mlp or a cnn."""
    import torch
    from torch import nn

    names = [name.removesuffix(".weight") for name in checkpoint.arrays if name.endswith(".weight")]
    parts = list[Any]()
    channels = 1
    pixels = checkpoint.inputs["shape"][0]
    for name in names:
        weight, bias = (
            torch.tensor(checkpoint.arrays[f"{name}.{key}"]) for key in ("weight", "bias")
        )
        if name.startswith("conv"):
            layer: Any = nn.Conv2d(channels, len(bias), 3, padding=1)
            weight = weight.reshape(3, 3, channels, -1).permute(3, 2, 0, 1)
            more = [nn.ReLU(), nn.MaxPool2d(2)]
            channels = len(bias)
            pixels = pixels // 2
        else:
            layer = nn.Linear(*weight.shape)
            more = [nn.ReLU()]
            if name == "linear1":
                # pixels with all their channels become channels with all their pixels
                parts.append(nn.Flatten())
                weight = (
                    weight.reshape(pixels * pixels, channels, -1)
                    .transpose(0, 1)
                    .reshape(weight.shape)
                )
            weight = weight.T
        layer.weight.data, layer.bias.data = weight.contiguous(), bias
        parts += [layer, *more]
    learned = [part for part in parts if hasattr(part, "weight")]
    example = torch.zeros(1, 1, *checkpoint.inputs["shape"][:2])
    return Network(
        nn.Sequential(*parts), [(layer, 1) for layer in learned[:-1]], {}, learned[-1:], example
    )


def _blocks(checkpoint: weights.Weights) -> Network:
    """Return the blocks of a gpt, from embeddings to embeddings."""
    import torch
    from torch import nn

    count, heads, width = (checkpoint.identity[name] for name in ("layers", "heads", "width"))

    def linear(weight: Array, bias: Array) -> Any:
        module = nn.Linear(weight.shape[1], len(weight))
        module.weight.data, module.bias.data = torch.tensor(weight), torch.tensor(bias)
        return module

    class Block(nn.Module):
        def __init__(self, name: str) -> None:
            super().__init__()
            weight, bias = (
                checkpoint.arrays[f"{name}/attention/qkv.{key}"] for key in ("weight", "bias")
            )
            self.norm1 = nn.LayerNorm(width)
            self.norm2 = nn.LayerNorm(width)
            self.q, self.k, self.v = (
                linear(weight[i].reshape(-1, width), bias[i].reshape(-1)) for i in range(3)
            )
            self.out, self.down = (
                linear(
                    checkpoint.arrays[f"{name}/{key}.weight"].T,
                    checkpoint.arrays[f"{name}/{key}.bias"],
                )
                for key in ("attention/out", "hidden/down")
            )
            self.up = linear(
                *(checkpoint.arrays[f"{name}/hidden/up.{key}"] for key in ("weight", "bias"))
            )

        def forward(self, x: Any) -> Any:
            q, k, v = (
                projection(self.norm1(x)).view(*x.shape[:2], heads, -1).transpose(1, 2)
                for projection in (self.q, self.k, self.v)
            )
            y = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
            x = x + self.out(y.transpose(1, 2).flatten(2))
            return x + self.down(nn.functional.gelu(self.up(self.norm2(x))))

    blocks = [Block(f"block{i + 1}") for i in range(count)]
    unit_size = blocks[0].q.out_features // heads
    roots = [root for block in blocks for root in ((block.out, unit_size), (block.up, 1))]
    of_heads = {layer: heads for block in blocks for layer in (block.q, block.k, block.v)}
    kept = [layer for block in blocks for layer in (block.out, block.down)]
    return Network(nn.Sequential(*blocks), roots, of_heads, kept, torch.zeros(1, 4, width))
