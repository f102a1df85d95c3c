"""Clipped per-sample gradients of a PyTorch module, for private training.

torch.func.vmap runs the module and its loss on each sample alone, so no code in them can mix
samples. The weights of linear layers and embeddings get no per-sample gradient: their inputs and
their outputs' gradients are recorded (see nn/clipping.py). All other parameters get per-sample
gradients, for as many samples at a time as fit into MAX_BYTES.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.func import functional_call, grad, vmap
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.overrides import TorchFunctionMode

from hpcai.common.text import one_line
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import clipping
from hpcai.nn.clipping import OuterProducts, PerSample
from hpcai.nn.per_sample import ExternalClipping
from hpcai.torch.fit.module_state import trainable_parameters

Tensors = dict[str, torch.Tensor]

MAX_BYTES = 16 << 20

_EMBEDDING = inspect.signature(functional.embedding)

_DERIVATIVES = ("grad", "backward", "_make_dual")
"""The names of PyTorch's functions by which a module takes derivatives.

These use weights again, outside their layers.
"""


class _StaleParameter(UsageError):
    """The module or the loss uses a parameter's original tensor, which training has replaced."""


class _Use(NamedTuple):
    """A linear layer's or an embedding's use of a parameter.

    Attributes:
        zeros: in the shape of one sample's output.
        padding: the embedding's row that does not learn, or -1; None for a linear layer.
    """

    name: str
    zeros: torch.Tensor
    padding: int | None


class _Recorder(TorchFunctionMode):
    """Records the inputs of the linear layers and embeddings that have these weights.

    It adds an offset of zeros to each output, whose gradient is then the gradient of that output.
    The weights get no gradient.
    """

    def __init__(self, weights: Tensors, offsets: list[torch.Tensor] | None):
        super().__init__()
        self.names = {id(weight): name for name, weight in weights.items() if weight.ndim == 2}
        self.offsets = offsets
        self.inputs = list[torch.Tensor]()
        self.uses = list[_Use]()
        self.saw_derivative = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Call `func`; for a layer with one of the weights, record its input and add an offset."""
        padding = None
        kwargs = kwargs or {}
        if getattr(func, "__name__", "") in _DERIVATIVES:
            self.saw_derivative = True
        if func is functional.embedding:
            padding = _padding_row(args, kwargs)
        is_layer = func in (functional.linear, functional.embedding) and len(args) >= 2
        if not is_layer or id(args[1]) not in self.names:
            return func(*args, **kwargs)
        x, weight, *rest = args
        y = func(x, weight.detach(), *rest, **kwargs)
        if not torch.is_grad_enabled():
            return y
        use = _Use(self.names[id(weight)], torch.zeros(y.shape, dtype=y.dtype), padding)
        self.uses.append(use)
        self.inputs.append(x.detach().clone())  # the module may overwrite x, as in h += layer(h)
        if self.offsets is None:
            return y + use.zeros.requires_grad_()
        return y + self.offsets[len(self.inputs) - 1]


def _padding_row(args: Any, kwargs: Any) -> int:
    """Return the padding row of a call of `functional.embedding`, or -1. Raises: UsageError."""
    settings = _EMBEDDING.bind(*args, **kwargs).arguments
    if settings.get("max_norm") is not None or settings.get("scale_grad_by_freq"):
        raise UsageError(
            "an embedding has max_norm or scale_grad_by_freq, which depend on the batch"
        )
    if settings.get("padding_idx") is None:
        return -1
    row: int = settings["padding_idx"] % len(settings["weight"])
    return row


class _Clipper:
    """The functions of `ExternalClipping` for one module and its loss."""

    def __init__(self, module: torch.nn.Module, loss: Callable[..., torch.Tensor], reduction: str):
        self.module = module
        self.loss = loss
        self.reduction = reduction
        self.uses: list[_Use] | None = None

    def require(self, params: Mapping[str, Array], x: Array, target: Array) -> None:
        """Raise UsageError, which names the layer, unless this sample's gradient can be clipped."""
        for name, parameter in self.module.named_parameters():
            if parameter.is_complex() and name in params:
                raise UsageError(
                    f"--private expected real parameters, got the complex {name}; store it as "
                    "pairs of reals, and call torch.view_as_complex in forward"
                )
        if self.reduction not in ("mean", "sum"):
            if self.reduction == "weighted":
                got = "weights of classes or targets"
            else:
                got = f"reduction={self.reduction!r}"
            raise UsageError(
                f"--private: expected a loss of each sample on its own, got a loss with {got}"
            )
        for name, child in self.module.named_modules():
            if isinstance(child, torch.nn.modules.batchnorm._BatchNorm):
                raise UsageError(
                    f"--private: {name} ({type(child).__name__}) mixes samples; take GroupNorm or "
                    "LayerNorm"
                )
        for name, parameter in trainable_parameters(self.module).items():
            if parameter._backward_hooks:
                raise UsageError(
                    f"--private: {name} has a hook on its gradient, which would not run; remove it"
                )

        # Clip one sample; hooks track the running layer, so that an error can name it.
        layer_stack = ["the loss"]
        hooks = []
        for name, child in self.module.named_modules():
            label = f"{name or 'the module'} ({type(child).__name__})"
            hooks.append(
                child.register_forward_pre_hook(lambda *_, label=label: layer_stack.append(label))
            )
            hooks.append(child.register_forward_hook(lambda *_: layer_stack.__delitem__(-1)))
        buffers = {name: buffer.clone() for name, buffer in self.module.named_buffers()}
        try:
            grads = {name: np.empty_like(p) for name, p in params.items()}
            self.sum_into(grads, params, x, target, limit=1.0, scale=1.0, secret=0)
        except _StaleParameter:
            raise
        except Exception as error:  # any error of the user's code
            raise UsageError(
                f"--private: {layer_stack[-1]} cannot compute each sample on its own: "
                f"{one_line(error)}"
            ) from error
        finally:
            for hook in hooks:
                hook.remove()
        for name, buffer in self.module.named_buffers():
            if name not in buffers or not _is_equal(buffer, buffers[name]):
                raise UsageError(
                    f"--private: the buffer {name} changes in training, and would get no noise"
                )

    def sum_into(
        self,
        grads: Mapping[str, Array],
        params: Mapping[str, Array],
        x: Array,
        target: Array,
        limit: float,
        scale: float,
        secret: int,
    ) -> None:
        """Write scale * the sum of the samples' clipped gradients to `grads`.

        limit: the norm to which each sample's gradient is clipped.
        secret: seeds dropout.
        """
        tensors = {name: torch.from_numpy(array) for name, array in params.items()}
        if not len(x):
            for out in grads.values():
                out[...] = 0
            return
        self.module.train()
        # vmap cannot batch the other kernels
        with torch.random.fork_rng(devices=[]), sdpa_kernel(SDPBackend.MATH):
            torch.default_generator.manual_seed(secret % 2**64)
            if self.uses is None:
                zero_x = torch.from_numpy(np.zeros_like(x[0]))
                zero_target = torch.from_numpy(np.zeros_like(target[0]))
                self.uses = self._find_uses(tensors, zero_x, zero_target)
            recorded = {use.name for use in self.uses}
            sample_bytes = sum(p.nbytes for name, p in params.items() if name not in recorded)
            samples_at_once = max(1, MAX_BYTES // max(1, sample_bytes))
            for begin in range(0, len(x), samples_at_once):
                part = slice(begin, begin + samples_at_once)
                gradients = self._gradients(
                    tensors, self.uses, torch.from_numpy(x[part]), torch.from_numpy(target[part])
                )
                squared_norms = np.zeros(len(x[part]))
                for terms in gradients.values():
                    squared_norms = squared_norms + clipping.squared_norms(terms)
                weights = clipping.factors(squared_norms, limit) * scale
                for name, out in grads.items():
                    if begin == 0:
                        clipping.sum_into(out, gradients[name], weights)
                    else:
                        clipped = np.empty_like(out)
                        clipping.sum_into(clipped, gradients[name], weights)
                        out += clipped

    def _loss(
        self, tensors: Tensors, recorder: _Recorder, x: torch.Tensor, target: torch.Tensor
    ) -> torch.Tensor:
        """Return the mean loss over one sample's targets."""
        with recorder:
            y = functional_call(self.module, tensors, x[None])
        loss = self.loss(y, target[None])
        is_text = target.ndim == 1 and not target.is_floating_point()
        return loss / len(target) if is_text and self.reduction == "sum" else loss

    def _find_uses(self, tensors: Tensors, x: torch.Tensor, target: torch.Tensor) -> list[_Use]:
        """Return the uses of the parameters that only linear layers and embeddings use.

        vmap allows no branch that depends on a sample, so all samples have the same uses.
        Raises: UsageError.
        """
        leaves = {name: tensor.detach().requires_grad_() for name, tensor in tensors.items()}
        recorder = _Recorder(leaves, None)
        loss = self._loss(leaves, recorder, x, target)
        originals = trainable_parameters(self.module)
        gradients = torch.autograd.grad(
            loss, [*leaves.values(), *originals.values()], allow_unused=True
        )
        for name, gradient in zip(originals, gradients[len(leaves) :], strict=True):
            if gradient is not None:
                raise _StaleParameter(
                    f"--private: expected {name} to be read from its layer during forward, got a "
                    "reference from elsewhere, as from a list or in the loss, which would keep "
                    "the initial values; for a penalty take weight_decay"
                )
        if recorder.saw_derivative:
            return []
        without_gradient = {
            name for name, gradient in zip(leaves, gradients, strict=False) if gradient is None
        }
        return [
            use._replace(zeros=use.zeros.detach())
            for use in recorder.uses
            if use.name in without_gradient
        ]

    def _gradients(
        self, tensors: Tensors, uses: list[_Use], x: torch.Tensor, target: torch.Tensor
    ) -> dict[str, PerSample]:
        """Return the per-sample gradients of all parameters."""
        recorded = {use.name: tensors[use.name] for use in uses}

        def loss(
            others: Tensors, offsets: list[torch.Tensor], x: torch.Tensor, target: torch.Tensor
        ) -> Any:
            recorder = _Recorder(recorded, offsets)
            total = self._loss(recorded | others, recorder, x, target)
            if [use.name for use in recorder.uses] != [use.name for use in uses]:
                raise UsageError(
                    "--private: expected a module that calls the same layers in every step"
                )
            return total, recorder.inputs

        others = {name: tensor for name, tensor in tensors.items() if name not in recorded}
        gradient_of_sample = grad(loss, argnums=(0, 1), has_aux=True)
        by_sample = vmap(gradient_of_sample, in_dims=(None, None, 0, 0), randomness="different")
        # frozen tensors and the loss's own parameters need no graph; `grad` ignores this setting
        with torch.no_grad():
            (explicit, dys), inputs = by_sample(others, [use.zeros for use in uses], x, target)
        gradients: dict[str, Any] = {name: gradient.numpy() for name, gradient in explicit.items()}
        for use, layer_input, dy in zip(uses, inputs, dys, strict=True):
            term = _term(use, layer_input.contiguous().numpy(), dy.contiguous().numpy())
            gradients.setdefault(use.name, []).append(term)
        return gradients


def _is_equal(buffer: torch.Tensor, before: torch.Tensor) -> bool:
    try:
        return torch.equal(buffer, before)
    except RuntimeError:  # the module has stored a sample's tensor, which exists only within vmap
        return False


def _term(use: _Use, x: Array, dy: Array) -> OuterProducts:
    """Return the factors of a use's gradient, from all samples' inputs and output gradients."""
    dy = dy.reshape(len(dy), -1, dy.shape[-1])
    if use.padding is None:
        return OuterProducts(dy, x.reshape(len(x), -1, x.shape[-1]))
    tokens = x.reshape(len(x), -1).astype(np.int64)
    if use.padding >= 0:
        dy = np.where((tokens == use.padding)[:, :, None], 0, dy)
    return OuterProducts(tokens, dy)


def clipping_of(
    module: torch.nn.Module, loss: Callable[..., torch.Tensor], reduction: str
) -> ExternalClipping:
    """Return the functions that clip this module's samples.

    reduction: of the loss, or "weighted" if targets have weights.
    """
    clipper = _Clipper(module, loss, reduction)
    return ExternalClipping(clipper.require, clipper.sum_into)
