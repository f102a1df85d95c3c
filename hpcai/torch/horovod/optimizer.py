"""An optimizer that steps with the gradients of all ranks."""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from hpcai.core.text import counted
from hpcai.torch.compressed import ParameterReducers, by_name
from hpcai.torch.horovod.calls import Adasum, Average, allreduce_, grouped_allreduce_, reduction
from hpcai.torch.horovod.compression import Compression
from hpcai.torch.horovod.kinds import KINDS, Reduction
from hpcai.torch.horovod.negotiation import Refused
from hpcai.torch.horovod.process_sets import ProcessSet, global_process_set
from hpcai.torch.tensors import array, flat, spread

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
    """Make an optimizer whose `step` first reduces the gradients over all ranks.

    It has the class, options and state of the given one, which is no longer to be used. Like that one it can be saved whole and
    copied; memories of compression stay behind then.

    Args:   optimizer: any of PyTorch's form.
            named_parameters: as model.named_parameters(), for messages and for memories of compression.
            compression: Compression.none, Compression.fp16, or a name as of --compress of hpcai.train, such as "int8": with error
                feedback, whose memories `memories` keeps.
            backward_passes_per_step: how many gradients are summed before a step; any number may be.
            op: as of `allreduce`. With Adasum each rank steps by its own gradients, and what the steps changed is reduced.
            gradient_predivide_factor: by which gradients are divided before they are averaged, and multiplied after it.
            num_groups, groups: are not needed: short gradients always travel together.
            sparse_as_dense: whether gradients of embeddings become dense ones.
            process_set: the ranks that step together.
    Raises: Refused (names that are not unique, or lack parameters; an optimizer that this made; other invalid arguments).
    """
    if isinstance(optimizer, _Distributed):
        raise Refused("DistributedOptimizer was given an optimizer that it has made: wrap it once")
    if backward_passes_per_step < 1:
        raise Refused(f"backward_passes_per_step is {backward_passes_per_step!r}; expected at least 1")
    if gradient_predivide_factor != 1 and op != Average:
        raise Refused("gradient_predivide_factor is for op=hvd.Average")
    factors = 1 / gradient_predivide_factor, gradient_predivide_factor
    names = _names(optimizer, named_parameters)
    optimizer._opt_called = True  # else schedules that were made for it would warn that it never steps
    return _wrapped(optimizer, Gradients(names, compression, reduction(op, None, *factors), sparse_as_dense, process_set))


def _wrapped(optimizer: torch.optim.Optimizer, gradients: Gradients) -> Any:
    """An optimizer of this one's class and state, whose gradients are reduced."""
    base = _StepsFirst if gradients.how.op == Adasum else _Distributed
    kind: Any = type(type(optimizer).__name__, (base, type(optimizer)), {})
    made = kind.__new__(kind)
    made.__dict__.update({key: value for key, value in vars(optimizer).items() if key != "step"})  # which schedulers wrap
    made._gradients = gradients
    return made


class _Distributed:
    """What comes before the methods of an optimizer."""

    param_groups: Groups
    _gradients: Gradients
    _skips = _reduced = False

    def __reduce__(self) -> Any:
        """For pickle and copy, which find no such class by its name: the optimizer without it, and how gradients are reduced."""
        kind: Any = type(self).__bases__[1]
        plain = kind.__new__(kind)
        plain.__dict__.update(vars(self))
        return _wrapped, (plain, self._gradients)

    def synchronize(self) -> None:
        """Reduce the gradients now, as before they are clipped; `step` then belongs into `skip_synchronize`."""
        self._gradients.reduce(self.param_groups)
        self._reduced = True

    @contextlib.contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Within it `step` takes gradients as they are."""
        self._skips = True
        try:
            yield
        finally:
            self._skips = False

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Reduce the gradients, then step. With a closure those that it computes are reduced, and its loss."""

        def reduced() -> Any:
            assert closure is not None
            loss = closure()
            self._gradients.reduce(self.param_groups)
            return self._gradients.reduced_loss(loss)

        if self._reduced and not self._skips:
            advice = "step() after synchronize() reduces gradients again: put it into `with optimizer.skip_synchronize():`"
            warnings.warn(advice, stacklevel=2)
        if closure is None and not self._skips:
            self._gradients.reduce(self.param_groups)
        self._reduced = False
        return super().step(closure if closure is None or self._skips else reduced)  # type: ignore[misc]

    step.hooked = True  # type: ignore[attr-defined]  # by the step of PyTorch's class, which else would call hooks twice

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Nothing: any number of gradients may be summed before a step."""

    @property
    def memories(self) -> ParameterReducers | None:
        """What compression by one of hpcai's codecs has left out, for checkpoints: it has `state_dict` and `load_state_dict`."""
        return self._gradients.compressed


class _StepsFirst(_Distributed):
    """An optimizer for Adasum, which is for steps rather than for gradients."""

    def synchronize(self) -> None:
        """Nothing: gradients stay those of this rank."""

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step, then reduce what the step changed."""
        before = [(p, p.detach().clone(), p.grad) for p in trained(self.param_groups)]
        loss = super(_Distributed, self).step(closure)  # type: ignore[misc]
        for p, start, _ in before:
            p.grad = p.detach() - start
        self._gradients.reduce(self.param_groups)
        for p, start, gradient in before:
            p.detach().copy_(start + p.grad)
            p.grad = gradient
        return loss

    step.hooked = True  # type: ignore[attr-defined]


SHOWN = 100
"""So many letters of its parameters' names are the name of an optimizer's call."""


def trained(groups: Groups) -> list[torch.Tensor]:
    """The parameters that are not frozen now."""
    return [p for group in groups for p in group["params"] if p.requires_grad]


class Gradients:
    """How the gradients of an optimizer's parameters are reduced."""

    def __init__(self, names: dict[torch.Tensor, str], compression: Any, how: Reduction, dense: bool, ranks: ProcessSet):
        """names: of the parameters that there are; an optimizer may get more."""
        self.how = how
        self._names, self._compression, self._dense, self._ranks = names, compression, dense, ranks
        if isinstance(compression, str) and how.op != Average:
            raise Refused(f"compression={compression!r} is for op=hvd.Average")
        self.compressed  # noqa: B018  # refuses names that no codec has

    @functools.cached_property
    def compressed(self) -> ParameterReducers | None:
        """The codecs of hpcai, and their memories, if one was named."""
        if not isinstance(self._compression, str):
            return None
        made = by_name(self._compression, self._ranks.size())
        return ParameterReducers(lambda: self._ranks.negotiation.group.entered(), self._names, made, SMALLEST)

    def __getstate__(self) -> dict[str, Any]:
        """Without memories, which are other ones on each rank: they have a `state_dict`."""
        return {key: value for key, value in vars(self).items() if key != "compressed"}

    def reduce(self, groups: Groups) -> None:
        """Replace gradients by those of all ranks. A parameter that this rank did not use has a gradient of zeros."""
        parameters = trained(groups)
        for p in parameters:
            self._names.setdefault(p, f"parameter {len(self._names)}")
            if p.grad is None:
                p.grad = torch.zeros_like(p)
            elif self._dense and p.grad.is_sparse:
                p.grad = p.grad.to_dense()
        if self.compressed is None:
            self._reduce_together(parameters)
        else:
            self._compress(self.compressed, parameters)

    def reduced_loss(self, loss: Any) -> Any:
        """What a closure returned, reduced too: optimizers that compare losses would make different numbers of passes."""
        if not isinstance(loss, (torch.Tensor, float)):
            return loss
        total = allreduce_(torch.as_tensor(loss).detach().clone(), None, "loss", *self.how, self._ranks)
        return total if isinstance(loss, torch.Tensor) else total.item()

    def _reduce_together(self, parameters: list[torch.Tensor]) -> None:
        pairs = [self._compression.compress(p.grad) for p in parameters]
        how = None, f"gradients of {', '.join(self._names[p] for p in parameters)}"[:SHOWN], *self.how
        sums = grouped_allreduce_([x for x, _ in pairs], *how, self._ranks)
        for p, x, (_, ctx) in zip(parameters, sums, pairs, strict=True):
            result = self._compression.decompress(x, ctx)
            if result is not p.grad:
                p.grad.copy_(result)

    def _compress(self, compressed: ParameterReducers, parameters: list[torch.Tensor]) -> None:
        """Meet the other ranks, then make the calls of the codecs, which all ranks make alike."""
        negotiation = self._ranks.negotiation
        gradients = [p.grad for p in parameters]
        negotiation.wait(negotiation.ask(KINDS["barrier"], self._compression, gradients))
        joined = flat([x.float() for x in gradients])
        compressed.reduce(array(joined), parameters)
        spread(joined, gradients)


def _names(optimizer: torch.optim.Optimizer, named: Iterable[tuple[str, torch.Tensor]] | None) -> dict[torch.Tensor, str]:
    """The names of the optimizer's parameters. Raises: Refused."""
    own = [p for group in optimizer.param_groups for p in group["params"]]
    if named is None:
        return {p: f"parameter {i}" for i, p in enumerate(own)}
    pairs = list(named)
    if not all(isinstance(one, tuple) and len(one) == 2 for one in pairs):
        raise Refused("named_parameters wants pairs of a name and a parameter, as model.named_parameters() gives")
    if len({name for name, _ in pairs}) < len(pairs):
        raise Refused("named_parameters has a name twice")
    names = {p: name for name, p in pairs}
    if lacking := sum(p not in names for p in own):
        raise Refused(f"named_parameters lacks {counted(lacking, 'parameter')} of the optimizer")
    return {p: names[p] for p in own}
