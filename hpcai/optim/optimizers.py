"""Optimizers: (init, update) on flat parameters.

Each update is one fused pass over parameters, gradient and state.

State is a dict of flat arrays with the layout of the parameters, so a shard of the state is a
slice, like a shard of parameters. The caller counts steps, from 0 or from 1 (see Moments).

To add a fused optimizer, write its reference (ops/reference/layers.py), its pass (ops/fused.py),
and here its function and its row in OPTIMIZERS; export the function in __init__.py. A CUDA kernel
(ops/gpu/update_launches.py) must accept a `DeviceScale`. Add the name to ELEMENTWISE if parameter
servers may split its arrays.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from math import inf, isfinite, sqrt
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.common.arena import Layout, Slot
from hpcai.common.choices import OFF, Choice, because, other_than
from hpcai.common.xp import Array, namespace, on_any_gpu
from hpcai.ops.signature import (
    call_converting,
    require_below_one,
    require_not_negative,
    require_positive,
    takes,
)
from hpcai.optim.scale import DeviceScale, Scale

State = dict[str, Array]


class Moments(State):
    """The moments that `init` returns, and the step from which their bias correction counts.

    first_step: 0 or 1; None before the first update. `copy` and `pickle` keep it. A plain dict of
    the same arrays counts from 0, and so does a new state that is filled with saved arrays; a loop
    that counts from 1 must then set first_step to 1.
    """

    first_step: int | None = None


class Optimizer(NamedTuple):
    """An optimizer on flat arrays.

    Attributes:
        init: params -> state.
        update: (params, grads, state, step, lr, scale) writes params and state in place. params,
            grads and all state arrays are flat, of one dtype (f32 or f64) and one length, and do
            not overlap. `step` counts from 0, or from 1 if the first update of this state has
            step 1. `scale` multiplies the gradient in the same pass (clipping).
    Raises: TypeError or ValueError for other arguments, before anything is written.
    """

    name: str
    init: Callable[[Array], State]
    update: Callable[[Array, Array, State, int, float, Any], None]


def sgd(weight_decay: float = 0.0) -> Optimizer:
    """p -= lr (g + weight_decay p). Cost: 12 bytes an element in f32."""
    require_not_negative(sgd, weight_decay=weight_decay)

    def update(
        params: Array, grads: Array, state: State, step: int, lr: float, scale: Scale
    ) -> None:
        _checked_state("sgd", state, (), step, lr, scale)
        _caller(ops.sgd_into, scale)(params, grads, lr, scale, weight_decay)

    return on_any_gpu(Optimizer("sgd", lambda params: {}, update))


def momentum(mu: float = 0.9, weight_decay: float = 0.0) -> Optimizer:
    """m = mu m + g + weight_decay p; p -= lr m (Polyak 1964, in PyTorch's form).

    Cost: 20 bytes an element in f32.
    """
    return _with_momentum(momentum, mu, weight_decay)


def nesterov(mu: float = 0.9, weight_decay: float = 0.0) -> Optimizer:
    """m = mu m + g; p -= lr (g + mu m) (Sutskever et al., ICML 2013, in PyTorch's form)."""
    return _with_momentum(nesterov, mu, weight_decay)


def _with_momentum(maker: Callable[..., Optimizer], mu: float, weight_decay: float) -> Optimizer:
    """Return the optimizer with the name of `maker`, whose update is the operation NAME_into."""
    name = maker.__name__
    require_below_one(maker, mu=mu)
    require_not_negative(maker, weight_decay=weight_decay)

    def update(
        params: Array, grads: Array, state: State, step: int, lr: float, scale: Scale
    ) -> None:
        (m,) = _checked_state(name, state, ("momentum",), step, lr, scale)
        operation = getattr(ops, f"{name}_into")
        _caller(operation, scale)(params, grads, m, lr, mu, scale, weight_decay)

    return on_any_gpu(Optimizer(name, lambda params: {"momentum": np.zeros_like(params)}, update))


def adam(
    beta1: float = 0.9,
    beta2: float = 0.999,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    *,
    decoupled: bool = False,
) -> Optimizer:
    """Adam (Kingma & Ba, arXiv:1412.6980).

    Weight decay is added to the gradient, or if `decoupled` to the step (AdamW).
    """
    name = "adamw" if decoupled else "adam"
    _check_adam_values(adam, beta1, beta2, eps, weight_decay)

    def update(
        params: Array, grads: Array, state: State, step: int, lr: float, scale: Scale
    ) -> None:
        """Make one Adam step in place; the corrections undo the moments' bias toward zero."""
        m, v = _checked_state(name, state, ("mean", "square"), step, lr, scale)
        count = _update_count(state, step)
        correction1 = 1 - beta1**count
        correction2 = 1 - beta2**count
        _caller(ops.adam_into, scale)(
            params,
            grads,
            m,
            v,
            lr,
            beta1,
            beta2,
            eps,
            correction1,
            correction2,
            scale,
            weight_decay,
            decoupled,
        )

    return on_any_gpu(Optimizer(name, _moments, update))


def adamw(
    beta1: float = 0.9, beta2: float = 0.999, eps: float = 1e-8, weight_decay: float = 0.01
) -> Optimizer:
    """Adam with decoupled weight decay (Loshchilov & Hutter, arXiv:1711.05101).

    Cost: 28 bytes an element in f32.
    """
    return adam(beta1=beta1, beta2=beta2, eps=eps, weight_decay=weight_decay, decoupled=True)


def lamb(
    layout: Layout,
    beta1: float = 0.9,
    beta2: float = 0.999,
    eps: float = 1e-6,
    weight_decay: float = 0.01,
    *,
    no_decay: Collection[str] = (),
) -> Optimizer:
    """LAMB: Adam's direction, scaled in each array to the norm of the array's parameters.

    The trust ratio is |p| / |u|, or 1 if either norm is zero. It is not clamped (the paper's phi is
    the identity).

    Args:
        layout: the positions of the arrays.
        no_decay: the names of those without weight decay.
    Source: You et al., arXiv:1904.00962.
    """
    _check_adam_values(lamb, beta1, beta2, eps, weight_decay)

    @takes(
        params="T n",
        grads="T n",
        mean="T n",
        square="T n",
        direction="T n",
        writes="params mean square direction",
        where={"n == size": "params with as many elements as the layout"},
    )
    def lamb_into(
        params: Array,
        grads: Array,
        mean: Array,
        square: Array,
        direction: Array,
        size: int,
        count: int,
        lr: float,
        scale: float,
    ) -> None:
        """Update each array in place along Adam's direction, scaled by the array's trust ratio.

        direction: scratch space for that direction.
        size: the layout's size, only for the check of the arguments.
        count: the number of updates, including this one.
        """
        correction1 = 1 - beta1**count
        correction2 = 1 - beta2**count
        for slot in layout.slots:
            part = slice(slot.start, slot.stop)
            p = params[part]
            g = grads[part]
            m = mean[part]
            v = square[part]
            u = direction[part]
            decay = 0.0 if slot.name in no_decay else weight_decay
            p_squares, u_squares = ops.lamb_direction_into.trusted(
                u, p, g, m, v, beta1, beta2, eps, correction1, correction2, scale, decay
            )
            ops.lamb_step_into.trusted(p, u, _lamb_rate(lr, p_squares, u_squares, scale))

    def update(
        params: Array, grads: Array, state: State, step: int, lr: float, scale: Scale
    ) -> None:
        m, v, u = _checked_state("lamb", state, ("mean", "square", "direction"), step, lr, scale)
        _caller(lamb_into, scale)(
            params, grads, m, v, u, layout.size, _update_count(state, step), lr, scale
        )

    return on_any_gpu(
        Optimizer("lamb", lambda params: _moments(params, "mean", "square", "direction"), update)
    )


def muon(
    layout: Layout, matrices: Sequence[Slot], *, mu: float = 0.95, weight_decay: float = 0.01
) -> Optimizer:
    """Muon (Jordan et al. 2024): orthogonalized Nesterov momentum for matrices, else AdamW.

    Steps are as long as those of AdamW (Liu et al., arXiv:2502.16982), so that both take one
    learning rate. `--optimizer muon` does the same on any number of ranks.

    Args:
        matrices: slots of the layout with shapes (m, n), usually those between a model's first and
            last layer.
    Cost: 10 k m n + 5 k^3 multiplications for each matrix, k the smaller of m and n.
    """
    from hpcai.optim import orthogonal

    require_below_one(muon, mu=mu)
    require_not_negative(muon, weight_decay=weight_decay)
    matrices = sorted(matrices, key=lambda slot: slot.start)
    fallback = adamw(weight_decay=weight_decay)
    starts = [0] + [slot.stop for slot in matrices]
    stops = [slot.start for slot in matrices] + [layout.size]
    rest = [slice(start, stop) for start, stop in zip(starts, stops, strict=True) if start < stop]

    @takes(
        params="T n",
        grads="T n",
        mean="T n",
        square="T n",
        writes="params mean square",
        where={"n == size": "params with as many elements as the layout"},
    )
    def muon_into(
        params: Array,
        grads: Array,
        mean: Array,
        square: Array,
        size: int,
        step: int,
        lr: float,
        scale: float,
    ) -> None:
        """Update the matrices in place by orthogonalized momentum, and the rest by AdamW.

        mean: the matrices' momentum, and elsewhere AdamW's first moment.
        size: the layout's size, only for the check of the arguments.
        """
        for part in rest:
            state = {"mean": mean[part], "square": square[part]}
            fallback.update(params[part], grads[part], state, step, lr, scale)
        for slot in matrices:
            p, g, m = (
                array[slot.start : slot.stop].reshape(slot.shape) for array in (params, grads, mean)
            )
            orthogonal.momentum_into(m, g, mu, scale)
            direction = orthogonal.orthogonalize(orthogonal.nesterov_direction(m, g, mu, scale))
            orthogonal.step_into(p, direction, slot.shape, lr, weight_decay)

    def update(
        params: Array, grads: Array, state: State, step: int, lr: float, scale: float
    ) -> None:
        mean, square = _checked_state("muon", state, ("mean", "square"), step, lr, scale)
        step_from_0 = _update_count(state, step) - 1
        call_converting(muon_into, params, grads, mean, square, layout.size, step_from_0, lr, scale)

    return on_any_gpu(Optimizer("muon", _moments, update))


def _caller(operation: Any, scale: Scale) -> Callable[..., Any]:
    """Return the operation as a function that checks its arguments, unless `scale` is on a GPU.

    A DeviceScale comes from the training loop, whose arrays need no check.
    """
    if isinstance(scale, DeviceScale):
        return operation.trusted
    return partial(call_converting, operation)


def _lamb_rate(lr: float, p_squares: Any, u_squares: Any, scale: Scale) -> Scale:
    """Return lr |p| / |u| from the sums of squares, or lr if either is zero.

    On a GPU the host does not wait for them.
    """
    xp = namespace(p_squares)
    if xp is np:
        trust_ratio = sqrt(p_squares / u_squares) if p_squares > 0 and u_squares > 0 else 1.0
        return lr * trust_ratio
    rate = lr * xp.where((p_squares > 0) & (u_squares > 0), xp.sqrt(p_squares / u_squares), 1.0)
    if isinstance(scale, DeviceScale):
        rate += 0 * scale.value  # NaN if the step is skipped
    return DeviceScale(rate)


def _moments(params: Array, *names: str) -> State:
    return Moments((name, np.zeros_like(params)) for name in names or ("mean", "square"))


def _update_count(state: State, step: int) -> int:
    """Return the number of updates of this state, including the update at `step`.

    The first call on a new state records in it whether the caller counts steps from 0 or from 1.
    """
    first_step = getattr(state, "first_step", 0)
    if first_step is None:
        counts_from_1 = step == 1 and not any(array.any() for array in state.values())
        first_step = 1 if counts_from_1 else 0
        state.first_step = first_step  # type: ignore[attr-defined]
    return step + 1 - first_step if step else 1


def _check_adam_values(
    maker: Callable[..., Optimizer], beta1: float, beta2: float, eps: float, weight_decay: float
) -> None:
    require_below_one(maker, beta1=beta1, beta2=beta2)
    require_positive(maker, eps=eps)
    require_not_negative(maker, weight_decay=weight_decay)


def _checked_state(
    name: str, state: State, keys: tuple[str, ...], step: int, lr: float, scale: Scale
) -> list[Array]:
    """Check step, lr, scale and the state's keys, and return the state's arrays."""
    if not isinstance(step, (int, np.integer)) or step < 0:
        raise ValueError(f"{name}: expected a step counted from 0, got step {step!r}")
    if not (0 <= lr < inf and (isinstance(scale, DeviceScale) or isfinite(scale))):
        raise ValueError(
            f"{name}: expected a learning rate of at least 0 and a scale, both finite, got {lr} "
            f"and {scale}"
        )
    missing = [key for key in keys if key not in state]
    if missing:
        raise ValueError(
            f"{name}: expected the state that its init returned, with {', '.join(keys)}; "
            f"{missing[0]} is missing"
        )
    return [state[key] for key in keys]


def _make_sgd(layout: Layout, **values: float) -> Optimizer:
    mu = values["momentum"]
    weight_decay = values["weight_decay"]
    return momentum(mu, weight_decay) if mu else sgd(weight_decay)


def _adam_arguments(values: dict[str, float]) -> tuple[float, float, float, float]:
    """Return beta1, beta2, eps and weight_decay from the trainer's options."""
    betas = values["adam_beta1"], values["adam_beta2"]
    return *betas, values["adam_epsilon"], values["weight_decay"]


def _make_muon(layout: Layout, **values: float) -> Optimizer:
    """Return the optimizer of all arrays except the hidden matrices.

    strategies/wrappers/orthogonalized.py updates those.
    """
    return adamw(*_adam_arguments(values))._replace(name="muon")


ELEMENTWISE = ("sgd", "momentum", "nesterov", "adam", "adamw")
"""The elementwise optimizers, whose arrays parameter servers can split anywhere."""

_ADAM = {"adam_beta1": 0.9, "adam_beta2": 0.999, "adam_epsilon": 1e-8}

OPTIMIZERS = {
    "sgd": Choice("gradient descent", _make_sgd, {"lr": 0.1, "momentum": 0.0, "weight_decay": 0.0}),
    "momentum": Choice(
        "heavy ball",
        lambda layout, **values: momentum(values["momentum"], values["weight_decay"]),
        {"lr": 0.02, "momentum": 0.9, "weight_decay": 0.0},
        source="Polyak 1964",
    ),
    "nesterov": Choice(
        "Nesterov's momentum",
        lambda layout, **values: nesterov(values["momentum"], values["weight_decay"]),
        {"lr": 0.02, "momentum": 0.9, "weight_decay": 0.0},
        source="Nesterov 1983",
    ),
    "adam": Choice(
        "adaptive moments",
        lambda layout, **values: adam(*_adam_arguments(values)),
        {"lr": 1e-3, "weight_decay": 0.0, **_ADAM},
        source="arXiv:1412.6980",
    ),
    "adamw": Choice(
        "Adam with decoupled weight decay",
        lambda layout, **values: adamw(*_adam_arguments(values)),
        {"lr": 1e-3, "weight_decay": 0.01, **_ADAM},
        source="arXiv:1711.05101",
    ),
    "lamb": Choice(
        "AdamW with a learning rate for each array",
        lambda layout, no_decay=(), **values: lamb(
            layout, *_adam_arguments(values), no_decay=no_decay
        ),
        {"lr": 5e-3, "weight_decay": 0.01, **_ADAM, "adam_epsilon": 1e-6},
        requires={
            "zero": because(0, "it takes norms of whole arrays"),
            "tp": because(1, "it takes norms of whole arrays"),
        },
        source="arXiv:1904.00962",
    ),
    "muon": Choice(
        "orthogonalized momentum for the matrices between the first and the last layer, AdamW for "
        "the rest",
        _make_muon,
        {"lr": 1e-3, "momentum": 0.95, "weight_decay": 0.01, **_ADAM},
        requires={
            "elastic": because(
                "never", "one rank updates each matrix, and its failure would lose the step"
            ),
            "redundancy": because(
                OFF, "that option repeats the update of a shard, but muon updates whole matrices"
            ),
            "prune_importance": because(
                other_than("movement"), "muon does not update each weight by its own gradient"
            ),
        },
        source="Jordan et al. 2024",
    ),
}
"""The choices of --optimizer.

`make(layout, **values)` returns an Optimizer; `options` has their defaults, and lr's.
"""
