"""PyTorch's modules as models that hpcai trains: their parameters lie in hpcai's arena, PyTorch computes their gradients."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch.func import functional_call
from torch.nn import functional

from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.nn.external import Functions, external, require_sum
from hpcai.nn.losses import targets_in
from hpcai.nn.models import Model

Loss = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]

NAME = "module"
"""What stands before the names of parameters in checkpoints."""


def model(
    module: torch.nn.Module,
    loss: Loss | None = None,
    *,
    reduction: str = "mean",
    weight: Callable[[torch.Tensor], Any] | None = None,
) -> Callable[[Any], Model]:
    """Have `hpcai.fit` train a module: `hpcai.fit(hpcai.torch.model(net, loss), data)`.

    Args:   module: takes samples as the data have them, (b, ...). Parameters that want no gradient stay as they are.
            loss: (outputs, targets) -> one number. Default: cross-entropy for classes and tokens, else the mean squared error;
                `hpcai.fit(module, data)` means that too.
            reduction: "mean", "sum" or "batch": how the loss combines targets (see `hpcai.nn.external`).
            weight: targets -> the number by which a mean was divided, if that is not the number of targets. Default: that of
                torch.nn.CrossEntropyLoss and NLLLoss, with their class weights and ignore_index.
    Returns: a function of the data that makes the model.
    Raises: UsageError (a module that keeps statistics of batches).
    """
    _require_no_statistics(module)
    if (
        weight is None
        and isinstance(loss, (torch.nn.CrossEntropyLoss, torch.nn.NLLLoss))
        and reduction == loss.reduction == "mean"
    ):
        weight = functools.partial(_weight, loss)
    return lambda data: _external(module, loss or _usual(data), reduction, weight, predicts=not data.context)


def load(module: torch.nn.Module, parameters: Mapping[str, Array]) -> None:
    """Put trained parameters into the module: those of what `hpcai.fit` or `hpcai.load` returns.

    Raises: UsageError (they are of another module).
    """
    there = {name.removeprefix(f"{NAME}."): value for name, value in parameters.items()}
    wanted = _trained(module)
    if {name: tuple(p.shape) for name, p in wanted.items()} != {name: value.shape for name, value in there.items()}:
        raise UsageError(f"these parameters are of another module: {', '.join(there)}; this one has {', '.join(wanted)}")
    with torch.no_grad():
        for name, p in wanted.items():
            p.copy_(torch.from_numpy(there[name].copy()))


def _weight(loss: torch.nn.CrossEntropyLoss | torch.nn.NLLLoss, target: torch.Tensor) -> Any:
    """Return the number by which these losses divide the sum over targets."""
    if target.is_floating_point():  # a probability for each class
        return target.numel() // target.shape[1]
    counted = target[target != loss.ignore_index]
    return counted.numel() if loss.weight is None else loss.weight[counted].sum()


def _external(
    module: torch.nn.Module, loss: Loss, reduction: str, weight: Callable[[torch.Tensor], Any] | None, predicts: bool
) -> Model:
    """The module as a model whose gradients another library computes."""

    def outputs(parameters: Mapping[str, Array], x: Array, training: bool) -> tuple[dict[str, torch.Tensor], torch.Tensor]:
        held = {name: torch.from_numpy(value).requires_grad_(training) for name, value in parameters.items()}
        module.train(training)
        return held, functional_call(module, held, torch.from_numpy(x))

    def loss_and_gradients(parameters: Mapping[str, Array], x: Array, target: Array) -> tuple[float, dict[str, Array]]:
        held, found = outputs(parameters, x, True)
        value = loss(found, torch.from_numpy(target))
        gradients = torch.autograd.grad(value, list(held.values()), allow_unused=True, materialize_grads=True)
        return value.item(), {name: one.numpy() for name, one in zip(held, gradients, strict=True)}

    @torch.no_grad()
    def loss_alone(parameters: Mapping[str, Array], x: Array, target: Array) -> float:
        return loss(outputs(parameters, x, False)[1], torch.from_numpy(target)).item()

    @torch.no_grad()
    def predict(parameters: Mapping[str, Array], x: Array) -> Array:
        return outputs(parameters, x, False)[1].reshape(len(x), -1).numpy()

    def weigh(target: Array) -> Any:
        assert weight is not None
        return weight(torch.from_numpy(target))

    def trial(parameters: Mapping[str, Array], x: Array, target: Array) -> None:
        """Try the loss alone, since outputs may be random or depend on the batch, as after BatchNorm."""
        with torch.no_grad():
            found = outputs(parameters, x, False)[1]

        def of_outputs(more: Mapping[str, Array], x: Array, target: Array) -> tuple[float, dict[str, Array]]:
            added = torch.from_numpy(more["added"]).requires_grad_()
            value = loss(torch.from_numpy(x) + added, torch.from_numpy(target))
            return value.item(), {"added": torch.autograd.grad(value, added)[0].numpy()}

        functions = Functions(of_outputs, None, None, reduction, weigh if weight else targets_in)
        require_sum(functions, {"added": np.zeros((1, *found.shape[1:]), found.numpy().dtype)}, found.numpy(), target)

    initial = {name: p.detach().float().numpy() for name, p in _trained(module).items()}
    more: dict[str, Any] = {"predict": predict} if predicts else {}
    more |= {"weight": weigh} if weight else {}
    made = external(initial, loss_and_gradients, loss=loss_alone, reduction=reduction, name=NAME, **more)
    return made if reduction == "batch" else made._replace(loss=made.loss._replace(trial=trial))


def _trained(module: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    return {name: p for name, p in module.named_parameters() if p.requires_grad}


def _usual(data: Any) -> Loss:
    """The loss that fits these data."""
    if data.classes or data.context:
        return lambda y, target: functional.cross_entropy(_scores(y, data.classes).flatten(0, -2), target.flatten())
    return lambda y, target: functional.mse_loss(y.reshape(target.shape), target.to(y.dtype))


def _scores(y: torch.Tensor, classes: int) -> torch.Tensor:
    """Return a module's outputs if each class has one. Raises: UsageError."""
    if y.ndim < 2 or y.shape[-1] < classes:
        raise UsageError(
            f"the module gives outputs of shape {tuple(y.shape)} for {classes} classes; end it with an output for each class, "
            "without softmax, or give a loss of your own: hpcai.torch.model(net, loss)"
        )
    return y


def _require_no_statistics(module: torch.nn.Module) -> None:
    """Raise UsageError for running means, which are of one rank's samples, and which checkpoints do not have."""
    for name, part in module.named_modules():
        if getattr(part, "track_running_stats", False):
            raise UsageError(
                f"hpcai.fit trains parameters, but {name or 'the module'} ({type(part).__name__}) also keeps running statistics: "
                "take GroupNorm or LayerNorm, or track_running_stats=False, or DistributedDataParallel (see hpcai.torch)"
            )
