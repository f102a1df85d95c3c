"""Models whose gradients another library computes, such as JAX or PyTorch.

hpcai averages the gradients, updates the parameters, saves and resumes.
"""

from __future__ import annotations

import functools
import inspect
import itertools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import counted
from hpcai.common.xp import Array, bfloat16
from hpcai.errors import UsageError
from hpcai.nn.layers import Cache, Layer, Parameter, Params
from hpcai.nn.losses import Loss, targets_in
from hpcai.nn.models import Model, sequential

NamedGradients = Mapping[str, Any]
LossAndGradients = Callable[[Params, Array, Array], tuple[Any, NamedGradients]]


def external(
    parameters: Mapping[str, Any],
    loss_and_gradients: LossAndGradients,
    *,
    loss: Callable[[Params, Array, Array], Any] | None = None,
    predict: Callable[[Params, Array], Any] | None = None,
    reduction: str = "mean",
    weight: Callable[[Array], Any] | None = None,
    name: str = "external",
) -> Model:
    """Return a model of one layer; a function of the caller computes its loss and gradients.

    Args:
        parameters: name -> initial value, a floating-point array of any shape. Names and shapes
            must be the same on all ranks; training begins with the values of rank 0.
        loss_and_gradients: (parameters, x, target) -> (loss, gradients by name). `parameters` are
            numpy views in the dtype of the run, which the function must not change. x and target:
            this rank's samples, as the data set gives them.
        loss: (parameters, x, target) -> only the loss, for evaluation. Without `loss`, evaluation
            computes gradients too.
        predict: (parameters, x) -> (b, outputs), for accuracy and predictions. Without `predict`
            there are none.
        reduction: "mean" or "sum": how the loss combines the targets of a call. "batch": neither,
            as with a contrastive loss or statistics of the batch; then the result depends on the
            number of ranks and micro-batches.
        weight: target -> the number by which the mean of a call was divided, if that is not the
            number of its targets: lambda target: (target != 0).sum() for a mean over targets other
            than 0, or the sum of the targets' class weights. hpcai then divides by the weight of
            the global batch. Targets of the weight 0 count nothing.
    Returns: a Model. Its only layer cannot be split among pipeline or tensor-parallel ranks.
    Raises: UsageError for invalid parameters; in training, for gradients that are missing or have a
        wrong shape or dtype, and if ranks or micro-batches divide a batch whose loss is not the
        mean or sum that `reduction` and `weight` describe.
    Cost: a copy of the gradients a step.

    >>> def half_square(p, x, target):
    ...     off = x @ p["w"] - target
    ...     return (off**2).mean() / 2, {"w": x.T @ off / len(x)}
    >>> external({"w": np.zeros((3, 1))}, half_square).layout.slots[0].name
    'external.w'
    """
    if reduction not in ("mean", "sum", "batch"):
        raise UsageError(
            f"reduction is {reduction!r}; expected 'mean', 'sum' or 'batch', as the loss combines "
            "its samples"
        )
    if weight is not None and (reduction == "batch" or not callable(weight)):
        raise UsageError(
            "weight is for reduction='mean' or 'sum', and a function: target -> the total weight "
            "of these targets"
        )
    if not isinstance(parameters, Mapping):
        raise UsageError(
            f"parameters are a {type(parameters).__name__}; expected a mapping from names to "
            "arrays, such as a dict"
        )
    values = {key: np.asarray(value) for key, value in parameters.items()}
    for key, value in values.items():
        if value.dtype.kind != "f" or not value.size:
            raise UsageError(
                f"parameter {key!r} has dtype {value.dtype} and shape {value.shape}; expected one "
                "or more floating-point numbers"
            )
    if not values:
        raise UsageError("there are no parameters; pass at least one named array")
    functions = Functions(loss_and_gradients, loss, predict, reduction, weight or targets_in)
    specs = {
        key: Parameter(value.shape, 0.0, "given", values=value) for key, value in values.items()
    }

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Return the predictions, with the call attached that the loss will complete."""
        training = cache.get("moment") is not None  # only training has a batch position
        call = _Call(functions, params, x, training)
        cache["call"] = call
        return _Output.of(call, dtype=next(iter(params.values())).dtype)

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        computed = cache["call"].gradients
        for key, grad in grads.items():
            grad[...] = computed[key]

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        raise UsageError(
            f"model {name} computes no gradient of its input, so no layer can come before it"
        )

    trial = None if reduction == "batch" else functools.partial(require_sum, functions)
    layer = Layer(name, specs, forward, backward, gradients)
    model_loss = Loss(name, _evaluate, counts=predict is not None, weigh=weight, trial=trial)
    return sequential(name, layer, loss=model_loss)


def of_object(flag: str, value: Any) -> Model:
    """Return a user's object as a Model, or wrap it with `external`.

    flag: the object's name in errors.

    Raises: UsageError for other objects.
    """
    if isinstance(value, Model):
        return value
    if hasattr(value, "parameters") and callable(getattr(value, "loss_and_gradients", None)):
        keywords = {
            key: getattr(value, key)
            for key in ("loss", "predict", "reduction")
            if hasattr(value, key)
        }
        # A `weight` that is not callable is something else, such as a parameter.
        if callable(getattr(value, "weight", None)):
            keywords["weight"] = value.weight
        return external(value.parameters, value.loss_and_gradients, **keywords)
    raise UsageError(
        f"{flag} gave {type(value).__name__}; expected an hpcai.nn.Model, a torch.nn.Module, or "
        "an object with parameters (names to arrays) and loss_and_gradients(parameters, x, target)"
    )


def called_with(flag: str, value: Any, argument: Any, kind: str) -> Any:
    """Return a user's object; if it is a function, call it, with `argument` if it takes one.

    kind: names the argument in errors.

    Raises: UsageError for a function that requires more arguments.
    """
    # A model may be callable too.
    is_model = is_module(value) or (
        hasattr(value, "loss_and_gradients") and not inspect.isclass(value)
    )
    if isinstance(value, tuple) or not callable(value) or is_model:
        return value
    required = _required_parameters(value)
    max_required = 0 if argument is None else 1
    needs_keyword = any(parameter.kind is parameter.KEYWORD_ONLY for parameter in required)
    if len(required) > max_required or needs_keyword:
        names = ", ".join(parameter.name for parameter in required)
        offered = "nothing" if argument is None else f"nothing or the {kind}"
        raise UsageError(f"{flag} takes {names}, but is called with {offered}")
    return value(argument) if required else value()


def _required_parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    """Return the parameters that a call must pass; none if the function has no signature."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return []
    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return [
        parameter
        for parameter in parameters
        if parameter.default is parameter.empty and parameter.kind not in variadic
    ]


def is_module(value: Any) -> bool:
    """Return whether the value is a torch.nn.Module, without importing PyTorch."""
    return any(kind.__module__ == "torch.nn.modules.module" for kind in type(value).__mro__)


PARTS = 4
"""`difference` divides the samples into this many parts."""

TOLERANCE = 5e-3
"""The relative error allowed in a sum over parts. It is large since programs may use bfloat16."""


def require_sum(functions: Functions, params: Params, x: Array, target: Array) -> None:
    """Raise UsageError unless the loss and its gradients are sums over parts of the samples.

    Otherwise training would depend on how ranks and micro-batches divide a batch.
    Cost: the loss and gradients of all samples twice.
    """

    def summed(part: slice) -> list[Array]:
        """Return the summed loss of a slice of the samples, followed by each gradient of it."""
        weight = functions.multiplier(target[part])
        if not weight:
            return [np.zeros(()), *(np.zeros_like(value) for value in params.values())]
        call = _Call(functions, params, x[part], training=True)
        loss, gradients = _call_loss_and_gradients(call, target[part])
        scaled = [_scaled_gradient(key, gradients, value, weight) for key, value in params.items()]
        return [np.asarray(weight * loss), *scaled]

    try:
        mismatch = difference(summed, len(x))
    except Exception:
        # the function may reject a batch of this size; training will hit and report any other error
        return
    if mismatch is not None:
        full_loss, loss_in_parts = mismatch
        if functions.weight is targets_in:
            kind = f"a {functions.reduction} over samples"
        else:
            kind = "a mean by the given weight"
        raise UsageError(
            f"expected a loss that is {kind}, got one whose sum over {counted(len(x), 'sample')} "
            f"is {full_loss:.6g}, but {loss_in_parts:.6g} in {PARTS} parts, so training would "
            "depend on the number of ranks and micro-batches. If only some targets count, or "
            "classes have weights, give weight=, a function of the targets; for a sum give "
            "reduction='sum'; for a loss of the batch as a whole, such as a contrastive loss, "
            "reduction='batch'"
        )


def difference(summed: Callable[[slice], list[Array]], count: int) -> tuple[float, float] | None:
    """Compare the loss and gradients of `count` samples with their sums over PARTS parts.

    Args:
        summed: returns the summed loss of a slice of samples, followed by its gradients.
    Returns: the loss of all samples and the sum of the parts' losses; None if all values agree.
    """
    everything = slice(0, count)
    bounds = [count * i // PARTS for i in range(PARTS + 1)]
    with np.errstate(all="ignore"):
        full = summed(everything)
        parts = [summed(slice(a, b)) for a, b in itertools.pairwise(bounds) if a < b]
        if _is_sum(full, parts):
            return None
        is_deterministic = _is_sum(full, [summed(everything)])
        if not is_deterministic:  # a random loss cannot be checked
            return None
    full_loss, *_ = full
    return float(full_loss), float(sum(part_loss for part_loss, *_ in parts))


def _is_sum(full: list[Array], parts: list[list[Array]]) -> bool:
    """Return whether the loss and all gradients are the sums over the parts, or not finite.

    `full` and each of the parts have a loss, followed by its gradients.
    """
    if not all(np.isfinite(value).all() for value in full):
        return True
    errors = []
    sizes = []
    for value, *terms in zip(full, *parts, strict=True):
        errors.append(float(np.abs(value - sum(terms)).max()))
        sizes.append(sum(float(np.abs(term).max()) for term in terms))
    loss_error, *gradient_errors = errors
    loss_size, *gradient_sizes = sizes
    loss_agrees = loss_error <= TOLERANCE * loss_size
    return loss_agrees and max(gradient_errors) <= TOLERANCE * max(gradient_sizes)


def is_external(model: Model) -> bool:
    """Return whether another library computes the model's gradients."""
    return any(
        parameter.initial == "given"
        for layer in model.layers
        for parameter in layer.parameters.values()
    )


class Functions(NamedTuple):
    """The functions of a caller: see `external`."""

    loss_and_gradients: LossAndGradients
    loss: Callable[[Params, Array, Array], Any] | None
    predict: Callable[[Params, Array], Any] | None
    reduction: str
    weight: Callable[[Array], Any]

    def multiplier(self, target: Array) -> float:
        """Return the factor that turns a call's loss into a sum; 0 if no target counts."""
        weight = float(self.weight(target)) if len(target) else 0.0
        if self.reduction == "sum":
            return 1.0 if weight != 0 else 0.0
        return weight


class _Call:
    """A forward pass that the loss completes, since only the loss gets the targets."""

    def __init__(self, functions: Functions, params: Params, x: Array, training: bool):
        self.functions = functions
        self.params = params
        self.x = x
        self.training = training
        self.gradients: dict[str, Array] = {}


class _Output(np.ndarray):
    """Predictions (zeros in training), and the call that they belong to."""

    call: _Call

    @classmethod
    def of(cls, call: _Call, dtype: np.dtype) -> _Output:
        """Return the (b, outputs) predictions of a call; zeros in training or without `predict`.

        Raises: UsageError if `predict` returns another shape.
        """
        predict = call.functions.predict
        if call.training or not len(call.x) or predict is None:
            predictions = np.zeros((len(call.x), 1))
        else:
            predictions = np.asarray(predict(call.params, call.x))
        if predictions.ndim != 2 or len(predictions) != len(call.x):
            raise UsageError(
                f"predict gave shape {predictions.shape} for {counted(len(call.x), 'sample')}; "
                f"expected ({len(call.x)}, outputs)"
            )
        output = np.ascontiguousarray(predictions, dtype).view(cls)
        output.call = call
        return output


def _evaluate(dy: Array, y: Array, target: Array, scale: float) -> tuple[float, int]:
    """Return the summed loss and the number of correct predictions; see `Loss.evaluate`.

    In training the gradients, times `scale`, go into the call attached to `y`; `dy` is unused.
    """
    call = y.call  # type: ignore[attr-defined]  # an array that knows the call that made it
    weight = call.functions.multiplier(target)
    if not call.training:
        loss_sum = weight * _loss(call, target) if weight else 0.0
        return loss_sum, _count_correct(call, np.asarray(y), target)
    if not weight:
        call.gradients = {key: np.zeros_like(value) for key, value in call.params.items()}
        return 0.0, 0
    loss, gradients = _call_loss_and_gradients(call, target)
    call.gradients = {
        key: _scaled_gradient(key, gradients, value, weight * scale)
        for key, value in call.params.items()
    }
    return weight * loss, 0


def _call_loss_and_gradients(call: _Call, target: Array) -> tuple[float, NamedGradients]:
    """Call loss_and_gradients.

    Raises: UsageError unless the result is a loss and the gradients of all parameters.
    """
    result = call.functions.loss_and_gradients(call.params, call.x, target)
    is_pair = isinstance(result, (tuple, list)) and len(result) == 2
    if not is_pair or not isinstance(result[1], Mapping):
        raise UsageError(
            f"loss_and_gradients gave {_type_names(result)}; expected (loss, gradients), with "
            "gradients by name"
        )
    loss, gradients = result
    for key in call.params:
        if key not in gradients:
            names = ", ".join(map(repr, gradients)) or "none"
            raise UsageError(f"loss_and_gradients gave no gradient of {key!r}; it gave {names}")
    if len(gradients) > len(call.params):
        extra = next(key for key in gradients if key not in call.params)
        known = ", ".join(map(repr, call.params))
        raise UsageError(
            f"loss_and_gradients gave a gradient of {extra!r}, which is not a parameter; "
            f"parameters are {known}"
        )
    return _as_float(loss, "loss_and_gradients"), gradients


def _type_names(result: Any) -> str:
    if not isinstance(result, (tuple, list)):
        return type(result).__name__
    return f"({', '.join(type(element).__name__ for element in result)})"


def _as_float(loss: Any, name: str) -> float:
    """Return the loss as a float. Raises: UsageError for a value that is not one number."""
    try:
        return float(loss)
    except (TypeError, ValueError, RuntimeError):  # torch raises RuntimeError
        shape = f" of shape {tuple(loss.shape)}" if hasattr(loss, "shape") else ""
        raise UsageError(
            f"the loss of {name} is {type(loss).__name__}{shape}; expected one number"
        ) from None


def _loss(call: _Call, target: Array) -> float:
    if call.functions.loss is not None:
        return _as_float(call.functions.loss(call.params, call.x, target), "loss")
    loss, _ = _call_loss_and_gradients(call, target)
    return loss


def _scaled_gradient(key: str, gradients: NamedGradients, parameter: Array, scale: float) -> Array:
    """Return gradients[key] * scale, in the parameter's dtype.

    Raises: UsageError if that gradient has another shape than the parameter, or is not real.
    """
    gradient = np.asarray(gradients[key])
    if gradient.shape != parameter.shape:
        raise UsageError(
            f"the gradient of {key!r} has shape {gradient.shape}; expected the parameter's shape, "
            f"{parameter.shape}"
        )
    if gradient.dtype.kind not in "fiu" and gradient.dtype != bfloat16:
        raise UsageError(
            f"the gradient of {key!r} has dtype {gradient.dtype}; expected real numbers"
        )
    return np.multiply(gradient, scale, dtype=parameter.dtype, casting="same_kind")


def _count_correct(call: _Call, y: Array, target: Array) -> int:
    has_classes = (
        call.functions.predict is not None and target.dtype.kind == "i" and target.ndim == 1
    )
    return int((y.argmax(1) == target).sum()) if has_classes else 0
