"""PyTorch modules as models that hpcai trains.

Their parameters lie in hpcai's arena, and PyTorch computes their gradients.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from hpcai.common import arena
from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import untrained
from hpcai.nn.external_model import Functions, external, require_sum
from hpcai.nn.losses import targets_in
from hpcai.nn.models import Model
from hpcai.nn.per_sample import EXTERNAL
from hpcai.torch.backend.tensors import as_real, from_real, real_shape
from hpcai.torch.fit import module_state, per_sample
from hpcai.torch.fit.module_state import trainable_parameters

Loss = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]

NAME = "module"
"""The prefix of the parameters' names in checkpoints."""


def model(
    module: torch.nn.Module,
    loss: Loss | None = None,
    *,
    reduction: str = "mean",
    weight: Callable[[torch.Tensor], Any] | None = None,
) -> Callable[[Any], Model]:
    """Wrap a module and its loss for `hpcai.fit`: `hpcai.fit(hpcai.torch.model(net, loss), data)`.

    Args:
        module: takes samples in the shape of the data, (b, ...). Parameters without `requires_grad`
            are not trained. All ranks take rank 0's values of these, of buffers and of extra state,
            and checkpoints hold them.
        loss: (outputs, targets) -> one number. Default: cross-entropy for classes and tokens, else
            the mean squared error; `hpcai.fit(module, data)` uses the same default.
        reduction: "mean", "sum" or "batch": how the loss combines targets (see
            `hpcai.nn.external`).
        weight: targets -> the number by which a mean was divided, if that is not the number of
            targets. Default: that of torch.nn.CrossEntropyLoss and NLLLoss, with their class
            weights and ignore_index.
    Returns: a function that builds the model from the data.
    Raises: UsageError (a module that keeps statistics of batches).
    """
    _require_no_statistics(module)
    known = (torch.nn.CrossEntropyLoss, torch.nn.NLLLoss)
    if weight is None and isinstance(loss, known) and reduction == loss.reduction == "mean":
        weight = functools.partial(_weight, loss)

    def build(data: Any) -> Model:
        loss_function = loss or _default_loss(data)
        field = np.shape(getattr(data, "target_unit", 1))
        is_masked = "mask" in ((getattr(data, "encoding", None) or {}).get("label") or {})
        if is_masked:
            loss_function = functools.partial(_without_nan, loss_function)
        built = _external(module, loss_function, reduction, weight, not data.context, field)
        return built._replace(loss=built.loss._replace(takes_nan=is_masked))

    return build


def _without_nan(loss: Loss, y: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return the loss with its prediction in place of each target of NaN; see nn/fields.py."""
    filler = y.detach().reshape(target.shape) if y.numel() == target.numel() else 0.0
    return loss(y, torch.where(target.isnan(), filler, target))


def load(module: torch.nn.Module, parameters: Mapping[str, Array]) -> None:
    """Copy trained parameters into the module.

    `hpcai.fit` and `hpcai.load` return them as `.parameters`.

    These also bring the run's frozen parameters, buffers and extra state along, as does a file of
    `Trained.save`. The module keeps its non-persistent buffers and those of another shape; a
    warning names them if the run had other values.

    Raises: UsageError (the parameters belong to another module).
    """
    trained, state = untrained.separate(parameters)
    arrays = {name.removeprefix(f"{NAME}."): array for name, array in trained.items()}
    trainable = trainable_parameters(module)
    expected_shapes = {name: tuple(real_shape(p)) for name, p in trainable.items()}
    if expected_shapes != {name: array.shape for name, array in arrays.items()}:
        raise UsageError(
            f"these parameters are of another module: {', '.join(arrays)}; this one has "
            f"{', '.join(trainable)}"
        )
    with torch.no_grad():
        for name, p in trainable.items():
            p.copy_(from_real(arrays[name].copy(), p))
    if state:
        access = module_state.access({NAME: module})
        kept = untrained.reconfigured_names(access, state)
        if kept:
            warnings.warn(
                f"hpcai.torch.load did not load {name_list(kept)}, but loaded everything else. "
                "The module keeps its own values there, which differ from those in training, so "
                "its outputs may differ. If you changed them on purpose, no action is needed. "
                "Otherwise build the module with the same arguments as in training",
                stacklevel=2,
            )
        access.write({name: array for name, array in state.items() if name not in kept})


def on_flat_arrays(
    module: torch.nn.Module,
) -> tuple[arena.Layout, Array, list[str], Any, Any, Callable[[Array], None]]:
    """Return the fields of an `hpcai.tools.rl.networks.Network` for a module.

    They are the layout, the initial flat parameters, the layers' type names, `bind`, a context
    that limits PyTorch to one thread, and `store`, which copies flat parameters into the module.
    Copies of the module compute on flat arrays, in evaluation mode.
    """
    trainable = trainable_parameters(module)
    layout = arena.layout({name: tuple(real_shape(p)) for name, p in trainable.items()})
    initial = np.zeros(layout.size, np.float32)
    for view, p in zip(arena.views(initial, layout).values(), trainable.values(), strict=True):
        view[...] = as_real(p).cpu().float().numpy()

    def bind(
        flat: Array, flat_grads: Array | None
    ) -> tuple[Callable[[Array], Array], Callable[[Array], None]]:
        """Return `forward` and `backward` of a copy of the module whose parameters view `flat`.

        flat_grads: where `backward` writes the gradients; None if only `forward` is used.
        """
        clone = copy.deepcopy(module).cpu().float().eval()
        outputs = list[torch.Tensor]()  # holds the last output of `forward`, for `backward`
        tensors = list(trainable_parameters(clone).values())
        for p, view in zip(tensors, arena.views(flat, layout).values(), strict=True):
            p.data = from_real(view, p)
        grads = [] if flat_grads is None else list(arena.views(flat_grads, layout).values())

        def forward(x: Array) -> Array:
            with torch.set_grad_enabled(bool(grads)):
                outputs[:] = [clone(torch.from_numpy(x))]
            if not isinstance(outputs[0], torch.Tensor):
                raise TypeError(f"the module returns {type(outputs[0]).__name__}, not a tensor")
            return outputs[0].detach().numpy()

        def backward(dy: Array) -> None:
            computed = torch.autograd.grad(
                outputs.pop(), tensors, torch.from_numpy(dy), materialize_grads=True
            )
            for grad, gradient in zip(grads, computed, strict=True):
                grad[...] = as_real(gradient).numpy()

        return forward, backward

    def store(flat: Array) -> None:
        load(module, {f"{NAME}.{name}": view for name, view in arena.views(flat, layout).items()})

    layer_types = [type(part).__name__ for part in module.modules()]
    return layout, initial, layer_types, bind, _one_thread, store


@contextlib.contextmanager
def _one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _weight(loss: torch.nn.CrossEntropyLoss | torch.nn.NLLLoss, target: torch.Tensor) -> Any:
    """Return the number by which these losses divide the sum over targets."""
    if target.is_floating_point():  # a probability for each class
        return target.numel() // target.shape[1]
    counted = target[target != loss.ignore_index]
    return counted.numel() if loss.weight is None else loss.weight[counted].sum()


def _external(
    module: torch.nn.Module,
    loss: Loss,
    reduction: str,
    weight: Callable[[torch.Tensor], Any] | None,
    predicts: bool,
    field: tuple[int, ...] = (),
) -> Model:
    """Return the module as a model whose gradients an external library computes.

    reduction, weight: see `model`.
    predicts: whether the model has a `predict` function.
    """

    def outputs(x: Array, training: bool) -> torch.Tensor:
        module.train(training)
        y: torch.Tensor = module(torch.from_numpy(x))
        return y

    def targets(target: Array) -> torch.Tensor:
        """Return the targets as the loss takes them: a field in its shape."""
        return torch.from_numpy(target.reshape(-1, *field) if field[1:] else target)

    def loss_and_gradients(
        parameters: Mapping[str, Array], x: Array, target: Array
    ) -> tuple[float, dict[str, Array]]:
        with _with_parameters(module, parameters) as trained:
            batch_loss = loss(outputs(x, True), targets(target))
            gradients = torch.autograd.grad(
                batch_loss, list(trained.values()), allow_unused=True, materialize_grads=True
            )
        arrays = {
            name: as_real(gradient).numpy()
            for name, gradient in zip(trained, gradients, strict=True)
        }
        return batch_loss.item(), arrays

    @torch.no_grad()
    def loss_only(parameters: Mapping[str, Array], x: Array, target: Array) -> float:
        with _with_parameters(module, parameters):
            return loss(outputs(x, False), targets(target)).item()

    @torch.no_grad()
    def predict(parameters: Mapping[str, Array], x: Array) -> Array:
        with _with_parameters(module, parameters):
            return as_real(outputs(x, False)).reshape(len(x), -1).numpy()

    def weigh(target: Array) -> Any:
        assert weight is not None
        return weight(targets(target))

    def trial(parameters: Mapping[str, Array], x: Array, target: Array) -> None:
        """Check that the loss is a sum over samples, on fixed outputs of the module.

        The module itself is left out: its outputs may be random or depend on the batch, as after
        BatchNorm.
        """
        with torch.no_grad(), _with_parameters(module, parameters):
            y = outputs(x, False).detach()

        def loss_of_outputs(
            offsets: Mapping[str, Array], x: Array, target: Array
        ) -> tuple[float, dict[str, Array]]:
            # zeros that are added to the outputs, and stand in for the parameters
            added = torch.from_numpy(offsets["added"]).requires_grad_()
            batch_loss = loss(torch.from_numpy(x) + added, targets(target))
            return batch_loss.item(), {"added": torch.autograd.grad(batch_loss, added)[0].numpy()}

        functions = Functions(
            loss_of_outputs, None, None, reduction, weigh if weight else targets_in
        )
        offsets = {"added": np.zeros((1, *y.shape[1:]), y.numpy().dtype)}
        with _with_parameters(module, parameters):
            require_sum(functions, offsets, y.numpy(), target)

    initial = {name: as_real(p).float().numpy() for name, p in trainable_parameters(module).items()}
    wrapped = external(
        initial,
        loss_and_gradients,
        loss=loss_only,
        predict=predict if predicts else None,
        reduction=reduction,
        weight=weigh if weight else None,
        name=NAME,
    )
    # The default `_weight` of a loss without class weights only counts targets.
    is_default_weight = getattr(weight, "func", None) is _weight
    only_counts = is_default_weight and getattr(loss, "weight", None) is None
    is_weighted = weight is not None and not only_counts
    clipping = per_sample.clipping_of(module, loss, "weighted" if is_weighted else reduction)
    roots = {NAME: module}
    # PyTorch's own losses are left out, since their class weights may change in a resumed run.
    if isinstance(loss, torch.nn.Module) and type(loss).__module__ != "torch.nn.modules.loss":
        roots[untrained.LOSS] = loss
    settings = {EXTERNAL: clipping, untrained.SETTING: module_state.access(roots)}
    wrapped = wrapped._replace(layers=(wrapped.layers[0]._replace(settings=settings),))
    if reduction == "batch":
        return wrapped
    return wrapped._replace(loss=wrapped.loss._replace(trial=trial))


@contextlib.contextmanager
def _with_parameters(
    module: torch.nn.Module, arrays: Mapping[str, Array]
) -> Iterator[dict[str, torch.nn.Parameter]]:
    """Within this context the module's parameters of these names have the memory of these arrays.

    Yields the parameters.

    They stay the same objects, unlike under `functional_call`. So their hooks run, and they count
    wherever the program has kept them, as in a list or in a loss with a penalty on the weights.
    """
    parameters = {
        name: parameter for name, parameter in module.named_parameters() if name in arrays
    }
    before = {name: parameter.data for name, parameter in parameters.items()}
    torch.clear_autocast_cache()  # it keeps a cast for each parameter object, whatever its memory
    try:
        for name, parameter in parameters.items():
            parameter.data = from_real(arrays[name], parameter)
        yield parameters
    finally:
        for name, parameter in parameters.items():
            parameter.data = before[name]
        torch.clear_autocast_cache()


def _default_loss(data: Any) -> Loss:
    """Return the default loss for the data."""

    def cross_entropy(y: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        if y.ndim < 2 or y.shape[-1] < data.classes:
            raise UsageError(
                f"the module gives outputs of shape {tuple(y.shape)} for {data.classes} classes; "
                "end it with an output for each class, without softmax, or give a loss of your "
                "own: hpcai.torch.model(net, loss)"
            )
        return functional.cross_entropy(y.flatten(0, -2), target.flatten())

    def mean_squared_error(y: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return functional.mse_loss(y.reshape(target.shape), target.to(y.dtype))

    return cross_entropy if data.classes or data.context else mean_squared_error


def _require_no_statistics(module: torch.nn.Module) -> None:
    """Raise UsageError for running statistics: they describe only one rank's samples."""
    for name, child in module.named_modules():
        if getattr(child, "track_running_stats", False):
            raise UsageError(
                f"hpcai.fit trains parameters, but {name or 'the module'} "
                f"({type(child).__name__}) also keeps running statistics: take GroupNorm or "
                "LayerNorm, or track_running_stats=False, or DistributedDataParallel (see "
                "hpcai.torch)"
            )
