"""Residual networks for images.

Source: He et al., "Identity mappings in deep residual networks", arXiv:1603.05027.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from hpcai.common.integers import ceil_div
from hpcai.errors import UsageError
from hpcai.nn import images, layers, models, sequence
from hpcai.nn.layers import Layer
from hpcai.nn.losses import Loss
from hpcai.nn.models import Model


def residual_block(name: str, outputs: int, stride: int = 1, dropout: float = 0.0) -> Layer:
    """y = x + branch(x).

    The branch is group norm, ReLU and a 3x3 convolution, twice. If the shape changes, a 1x1
    convolution gives x the new shape. The input channels are inferred.

    Args:
        outputs: the output channels.
        stride: of the first convolution.
        dropout: the rate after the branch.
    """
    layers.require_sizes(name, outputs=outputs, stride=stride)
    after = [sequence.dropout(f"{name}/dropout", dropout)] if dropout else []
    return layers.lazy(
        name,
        lambda shape: _block(name, layers.image_channels(name, shape), outputs, stride, after),
    )


def _block(
    name: str, inputs: int, outputs: int, stride: int, after: Sequence[Layer]
) -> tuple[Layer, ...]:
    """Return a pre-activation residual block, with a 1x1 shortcut if the shape changes."""
    shortcut = []
    if inputs != outputs or stride != 1:
        shortcut.append(layers.conv2d(f"{name}/shortcut", inputs, outputs, kernel=1, stride=stride))
    return sequence.residual(
        name,
        images.group_norm(f"{name}/norm1", inputs),
        layers.relu(f"{name}/relu1"),
        layers.conv2d(f"{name}/conv1", inputs, outputs, stride=stride),
        images.group_norm(f"{name}/norm2", outputs),
        layers.relu(f"{name}/relu2"),
        layers.conv2d(f"{name}/conv2", outputs, outputs),
        *after,
        shortcut=shortcut,
        in_place=True,
    )


def resnet(
    inputs: tuple[int, ...],
    outputs: int,
    loss: Loss,
    channels: Sequence[int] = (32, 64),
    blocks: int = 1,
    dropout: float = 0.0,
    image_channels: Literal["last", "first"] | None = None,
) -> Model:
    """Return a residual net.

    A 3x3 convolution and 2x2 max pooling come first, then the stages, then group norm, ReLU, global
    average pooling and a linear layer. Each stage after the first begins with stride 2.

    Args:
        inputs, image_channels: as for `cnn`.
        channels: the output channels of each stage.
        blocks: the residual blocks in each stage.
        dropout: the rate after each residual branch.
    Raises: UsageError.
    """
    if not len(channels):
        raise UsageError("model resnet: expected the channels of at least one stage, got none")
    layers.require_sizes("resnet", blocks=blocks)
    image_layer, (h, w, c) = models.as_images("resnet", inputs, image_channels, 2)
    parts = [image_layer, layers.conv2d("stem", c, channels[0]), layers.max_pool("pool")]
    h = h // 2
    w = w // 2
    c = channels[0]
    block_channels = [stage_channels for stage_channels in channels for _ in range(blocks)]
    for i, block_outputs in enumerate(block_channels):
        name = f"block{i + 1}"
        stride = 2 if i and i % blocks == 0 else 1
        h = ceil_div(h, stride)
        w = ceil_div(w, stride)
        after = []
        if dropout:
            after.append(
                sequence.sample_dropout(f"{name}/dropout", dropout, h * w * block_outputs, number=i)
            )
        parts += _block(name, c, block_outputs, stride, after)
        c = block_outputs
    parts += [
        images.group_norm("norm", c),
        layers.relu(),
        images.global_avg_pool("mean"),
        layers.linear("scores", c, outputs),
    ]
    return models.sequential("resnet", *parts, loss=loss)
