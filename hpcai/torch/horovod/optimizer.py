"""An optimizer that steps with the gradients of all ranks."""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from hpcai.common.text import counted
from hpcai.torch.gradients.compressed import ParameterReducers, by_name
from hpcai.torch.horovod.calls import Adasum, Average, grouped_allreduce_, reduction
from hpcai.torch.horovod.collectives import COLLECTIVES, Reduction
from hpcai.torch.horovod.compression import Compression
from hpcai.torch.horovod.negotiation import HorovodArgumentError
from hpcai.torch.horovod.process_sets import ProcessSet, global_process_set

Groups = list[dict[str, Any]]

SMALLEST = 1024
"""Parameters of fewer elements are not compressed by hpcai's codecs."""


def DistributedOptimizer(  # Horovod's name
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
    compression: Any = Compression.none,
    backward_passes_per_step: int = 1,
    op: str = Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Return an optimizer whose `step` first reduces the gradients over all ranks.

    It has the class, options and state of `optimizer`, which you must not use afterwards. It can be
    pickled and copied like `optimizer`, but without the residuals of compression.

    Args:
        optimizer: any optimizer with PyTorch's interface.
        named_parameters: as model.named_parameters(), for messages and for the residuals of
            compression.
        compression: Compression.none or None, Compression.fp16, or a name as for `GradientReducer`,
            such as "int8" or "auto". Then the attribute `residuals` holds the state.
        backward_passes_per_step: how many gradients are summed before a step; any number works.
        op: as for `allreduce`. With Adasum each rank steps with its own gradients, and the
            parameters' changes are reduced.
        gradient_predivide_factor: gradients are divided by it before they are averaged, and
            multiplied by it afterwards.
        num_groups, groups: ignored: short gradients are always fused.
        sparse_as_dense: whether gradients of embeddings become dense ones.
        process_set: the ranks that step together. Each of the other ranks steps with its own
            gradients.
    Raises: HorovodArgumentError (duplicate or missing names; an optimizer that is already wrapped;
        other invalid arguments).
    """
    if isinstance(optimizer, _Distributed):
        raise HorovodArgumentError(
            "DistributedOptimizer was given an optimizer that it has made: wrap it once"
        )
    if backward_passes_per_step < 1:
        raise HorovodArgumentError(
            f"backward_passes_per_step is {backward_passes_per_step!r}; expected at least 1"
        )
    if gradient_predivide_factor != 1 and op != Average:
        raise HorovodArgumentError("gradient_predivide_factor is for op=hvd.Average")
    factors = 1 / gradient_predivide_factor, gradient_predivide_factor
    names = _names(optimizer, named_parameters)
    optimizer._opt_called = True  # otherwise its schedulers would warn that it never steps
    how = reduction(op, None, *factors)
    gradients = OptimizerGradients(names, compression, how, sparse_as_dense, process_set)
    return _wrapped(optimizer, gradients)


def _wrapped(optimizer: torch.optim.Optimizer, gradients: OptimizerGradients) -> Any:
    """Return an optimizer with this optimizer's class and state, whose gradients are reduced.

    Pickles name this function.
    """
    base = _DistributedAdasum if gradients.how.op == Adasum else _Distributed
    kind: Any = type(type(optimizer).__name__, (base, type(optimizer)), {})
    wrapped = kind.__new__(kind)
    wrapped.__dict__.update(vars(optimizer))
    wrapped.__dict__.pop("step", None)  # a scheduler's wrapper of the plain optimizer's step
    wrapped._gradients = gradients
    return wrapped


class _Distributed:
    """A mixin that overrides the methods of an optimizer."""

    param_groups: Groups
    _gradients: OptimizerGradients
    _skips = False  # within `skip_synchronize`
    _reduced = False  # whether `synchronize` has run since the last step

    def __reduce__(self) -> Any:
        """Pickle the plain optimizer and its reduction: pickle cannot find the generated class."""
        kind: Any = type(self).__bases__[1]  # the optimizer's own class (see `_wrapped`)
        plain = kind.__new__(kind)
        plain.__dict__.update(vars(self))
        return _wrapped, (plain, self._gradients)

    def synchronize(self) -> None:
        """Reduce the gradients now, for example before clipping them.

        Then call `step` inside `skip_synchronize`.
        """
        self._gradients.reduce(self.param_groups)
        self._reduced = True

    @contextlib.contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Make `step` use the gradients as they are, within this context."""
        self._skips = True
        try:
            yield
        finally:
            self._skips = False

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Reduce the gradients, then step.

        With a closure, reduce the gradients and the loss that the closure computes.
        """

        def reducing_closure() -> Any:
            assert closure is not None
            loss = closure()
            self._gradients.reduce(self.param_groups)
            return self._gradients.reduced_loss(loss)

        if self._reduced and not self._skips:
            advice = (
                "optimizer.step() after optimizer.synchronize() reduces gradients again, which "
                "doubles the communication. Call step() inside `with "
                "optimizer.skip_synchronize():`"
            )
            warnings.warn(advice, stacklevel=2)
        if closure is None and not self._skips:
            self._gradients.reduce(self.param_groups)
        self._reduced = False
        if closure is not None and not self._skips:
            return super().step(reducing_closure)  # type: ignore[misc]
        return super().step(closure)  # type: ignore[misc]

    # The base class's step calls the optimizer's hooks, so PyTorch must not wrap this one too.
    step.hooked = True  # type: ignore[attr-defined]

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Do nothing: any number of gradients may be summed before a step."""

    @property
    def residuals(self) -> ParameterReducers | None:
        """The residuals of an hpcai codec, with `state_dict` and `load_state_dict`; else None."""
        return self._gradients.compressed


class _DistributedAdasum(_Distributed):
    """The mixin for Adasum, which reduces the changes of parameters rather than gradients."""

    def synchronize(self) -> None:
        """Do nothing: each rank keeps its own gradients."""

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step, then reduce the changes of the parameters."""
        before = [(p, p.detach().clone(), p.grad) for p in trainable(self.param_groups)]
        # This skips _Distributed.step, and so its reduction of the gradients.
        loss = super(_Distributed, self).step(closure)  # type: ignore[misc]
        for p, start, _ in before:
            p.grad = p.detach() - start  # `reduce` works on .grad, so put the change there
        self._gradients.reduce(self.param_groups)
        for p, start, gradient in before:
            p.detach().copy_(start + p.grad)
            p.grad = gradient
        return loss

    step.hooked = True  # type: ignore[attr-defined]


MAX_NAME_LENGTH = 100
"""The length at which the name of an optimizer's call, which lists its parameters, is cut."""


def trainable(groups: Groups) -> list[torch.Tensor]:
    """Return the parameters that are not frozen now."""
    return [p for group in groups for p in group["params"] if p.requires_grad]


class OptimizerGradients:
    """Reduces the gradients of an optimizer's parameters.

    Pickled optimizers store its attributes by name.
    """

    def __init__(
        self,
        names: dict[torch.Tensor, str],
        compression: Any,
        how: Reduction,
        dense: bool,
        ranks: ProcessSet,
    ):
        """Store the options of `DistributedOptimizer`.

        Args:
            names: of the current parameters; an optimizer may get more parameters later.
            dense: whether sparse gradients become dense ones.
            ranks: the ranks that step together.
        """
        self.how = how
        self._names = names
        self._compression = Compression.none if compression is None else compression
        self._dense = dense
        self._ranks = ranks
        if isinstance(compression, str) and how.op != Average:
            raise HorovodArgumentError(f"compression={compression!r} is for op=hvd.Average")
        # Reading the property refuses a name that no codec has.
        self.compressed  # noqa: B018

    @functools.cached_property
    def compressed(self) -> ParameterReducers | None:
        """The parameters' reducers and residuals; None unless `compression` names a codec."""
        if not isinstance(self._compression, str):
            return None
        factory = by_name(self._compression, self._ranks.size())
        return ParameterReducers(
            lambda: self._ranks.negotiation.group.enter(), self._names, factory, SMALLEST
        )

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the residuals, which differ between ranks and have their own `state_dict`."""
        return {key: attribute for key, attribute in vars(self).items() if key != "compressed"}

    def reduce(self, groups: Groups) -> None:
        """Replace the gradients by their reduction over all ranks.

        A parameter that this rank did not use has a gradient of zeros; in a job of one rank it
        keeps None, as with Horovod. Outside the process set, do nothing.
        """
        if not self._ranks.included():
            return
        parameters = [
            p for p in trainable(groups) if p.grad is not None or global_process_set.size() > 1
        ]
        if not parameters:
            return
        for p in parameters:
            self._names.setdefault(p, f"parameter {len(self._names)}")
            if p.grad is None:
                p.grad = torch.zeros_like(p)
            elif self._dense and p.grad.is_sparse:
                p.grad = p.grad.to_dense()
            elif p.grad.is_conj():
                p.grad = p.grad.resolve_conj()
        if self.compressed is None:
            self._reduce_together(parameters)
        else:
            self._compress(self.compressed, parameters)

    def reduced_loss(self, loss: Any) -> Any:
        """Reduce a closure's loss too.

        Otherwise optimizers that compare losses would make different numbers of passes.
        """
        if not isinstance(loss, (torch.Tensor, float)) or not self._ranks.included():
            return loss
        (total,) = self._allreduce([torch.as_tensor(loss).detach().clone()], "loss")
        return total if isinstance(loss, torch.Tensor) else total.item()

    def _allreduce(self, tensors: list[torch.Tensor], name: str) -> list[torch.Tensor]:
        """Reduce the tensors in place as one call of this name, and return them."""
        return grouped_allreduce_(
            tensors,
            name=name,
            op=self.how.op,
            prescale_factor=self.how.before,
            postscale_factor=self.how.after,
            process_set=self._ranks,
        )

    def _reduce_together(self, parameters: list[torch.Tensor]) -> None:
        """Reduce the gradients as one call, between Horovod's `compress` and `decompress`."""
        pairs = [self._compression.compress(p.grad) for p in parameters]
        name = "gradients of " + ", ".join(self._names[p] for p in parameters)
        sums = self._allreduce([x for x, _ in pairs], name[:MAX_NAME_LENGTH])
        for p, x, (_, ctx) in zip(parameters, sums, pairs, strict=True):
            gradient = self._compression.decompress(x, ctx)
            if gradient is not p.grad:
                p.grad.copy_(gradient)

    def _compress(self, compressed: ParameterReducers, parameters: list[torch.Tensor]) -> None:
        """Meet the other ranks, then run the codecs, whose calls are the same on all ranks."""
        negotiation = self._ranks.negotiation
        gradients = [p.grad for p in parameters]
        negotiation.wait(negotiation.request(COLLECTIVES["barrier"], self._compression, gradients))
        if negotiation.has_joined_ranks:  # they add zeros to sums, but run no codec
            self._allreduce(gradients, "gradients")
        else:
            compressed.mean({p: p.grad.detach() for p in parameters})


def _names(
    optimizer: torch.optim.Optimizer, named: Iterable[tuple[str, torch.Tensor]] | None
) -> dict[torch.Tensor, str]:
    """Return the names of the optimizer's parameters. Raises: HorovodArgumentError."""
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    if named is None:
        return {p: f"parameter {i}" for i, p in enumerate(parameters)}
    pairs = list(named)
    if not all(isinstance(pair, tuple) and len(pair) == 2 for pair in pairs):
        raise HorovodArgumentError(
            "named_parameters expected pairs of a name and a parameter, as "
            "model.named_parameters() gives"
        )
    if len({name for name, _ in pairs}) < len(pairs):
        raise HorovodArgumentError("named_parameters has a name twice")
    names = {p: name for name, p in pairs}
    lacking = sum(p not in names for p in parameters)
    if lacking:
        raise HorovodArgumentError(
            f"named_parameters lacks {counted(lacking, 'parameter')} of the optimizer"
        )
    return {p: names[p] for p in parameters}
