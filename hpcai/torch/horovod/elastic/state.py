"""The state of elastic training: modules, optimizers and other objects, copied at each commit."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable
from typing import Any

import torch

from hpcai.torch.horovod.elastic.sampler import ElasticSampler
from hpcai.torch.horovod.states import broadcast_object, broadcast_parameters


class TorchState:
    """The state of a training, whose parts are its attributes: `state.epoch += 1`.

    Parts with `state_dict` and `load_state_dict`, such as models, optimizers, schedulers and
    samplers, are restored in place.
    """

    def __init__(self, model: Any = None, optimizer: Any = None, **kwargs: Any):
        """kwargs: further parts, by name."""
        parts = {"model": model, "optimizer": optimizer, **kwargs}
        vars(self).update(parts)
        self._names = list(parts)
        self._reset_callbacks: list[Callable[[], Any]] = []
        self._committed = self._copy_parts()

    def register_reset_callbacks(self, callbacks: Iterable[Callable[[], Any]]) -> None:
        """Register functions to call when the number of ranks changes."""
        self._reset_callbacks += callbacks

    def on_reset(self) -> None:
        """Call the reset callbacks."""
        for callback in self._reset_callbacks:
            callback()

    def commit(self) -> None:
        """Save all parts as they are now. Collective.

        Cost: a copy of all parts; you need not commit in every step.
        """
        self.save()

    def check_host_updates(self) -> None:
        """Do nothing: no ranks are added to a running job."""

    def save(self) -> None:
        """Do the same as `commit`."""
        for name in self._names:
            part = getattr(self, name)
            if isinstance(part, ElasticSampler):
                part.gather()
        self._committed = self._copy_parts()

    def restore(self) -> None:
        """Restore the last commit."""
        self._load(copy.deepcopy(self._committed))

    def sync(self) -> None:
        """Take all parts from rank 0, and commit them. Collective."""
        parts = self._copy_parts()
        for name in self._names:
            part = getattr(self, name)
            if isinstance(part, torch.nn.Module):
                broadcast_parameters(part.state_dict(), 0)
                del parts[name]
        self._load(broadcast_object(parts))
        self._committed = self._copy_parts()

    def _copy_parts(self) -> dict[str, Any]:
        """Return a copy of each part, or of its `state_dict`."""
        parts = {name: getattr(self, name) for name in self._names}
        return {
            name: copy.deepcopy(part.state_dict() if _has_state_dict(part) else part)
            for name, part in parts.items()
        }

    def _load(self, parts: dict[str, Any]) -> None:
        for name, part in parts.items():
            current = getattr(self, name)
            if _has_state_dict(current):
                current.load_state_dict(part)
            else:
                setattr(self, name, part)


def _has_state_dict(part: Any) -> bool:
    return hasattr(part, "load_state_dict")
