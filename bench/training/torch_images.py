"""A cnn or a resnet of hpcai as a PyTorch module with the same parameters, for step.py."""

from __future__ import annotations

from typing import Any

from hpcai.nn.layers import Layer
from hpcai.nn.models import Model


def torch_images(torch: Any, model: Model, initial: dict[str, Any]) -> Any:
    """Return the module, which takes images of (batch, height, width).

    initial: the parameters as tensors, by hpcai's names.
    """

    class Residual(torch.nn.Module):
        def __init__(self, *branches: list[Any]):
            super().__init__()
            self.shortcut, self.inner = (torch.nn.Sequential(*branch) for branch in branches)

        def forward(self, x: Any) -> Any:
            return self.shortcut(x) + self.inner(x)

    branches: list[list[Any]] = [[torch.nn.Unflatten(1, (1, -1))]]
    channels = 1
    for layer in model.layers[1:]:
        if layer.kind == "fork":
            branches += [[], []]
        elif layer.kind == "switch":
            branches[-2:] = [branches[-1], []]
        elif layer.kind == "join":
            branches[-3:] = [[*branches[-3], Residual(*branches[-2:])]]
        else:
            parameters = {key: initial[f"{layer.name}.{key}"] for key in layer.parameters}
            branches[-1].append(_module(torch.nn, layer, parameters, channels))
            channels = len(parameters["bias"]) if parameters else channels
    return torch.nn.Sequential(*branches[0])


def _module(nn: Any, layer: Layer, parameters: dict[str, Any], channels: int) -> Any:
    """Return one layer's module. channels: the outputs of the last layer with parameters."""
    if not parameters:
        mean = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten())
        return {
            "relu": nn.ReLU(inplace=True),
            "max_pool": nn.MaxPool2d(2),
            "reshape": nn.Flatten(),
            "global_avg_pool": mean,
        }[layer.kind]
    weight = parameters["weight"]
    outputs = len(parameters["bias"])
    if layer.kind == "conv2d":
        kernel = layer.settings["kernel"]
        weight = weight.reshape(kernel, kernel, -1, outputs).permute(3, 2, 0, 1)
        module = nn.Conv2d(
            weight.shape[1], outputs, kernel, layer.settings["stride"], layer.settings["pad"]
        )
    elif layer.kind == "linear":  # hpcai flattens images pixel by pixel, PyTorch channel by channel
        weight = weight.reshape(-1, channels, outputs).permute(2, 1, 0).reshape(outputs, -1)
        module = nn.Linear(weight.shape[1], outputs)
    else:
        module = nn.GroupNorm(layer.settings["groups"], outputs)
    module.load_state_dict(parameters | {"weight": weight})
    return module
