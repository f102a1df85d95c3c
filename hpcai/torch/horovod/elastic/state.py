"""The state of an elastic training: modules, optimizers and other objects, copied in memory at each
commit.
"""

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
        """Register functions to call after the number of ranks has changed, for example to set the
        learning rate.
        """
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
            if isinstance(sampler := getattr(self, name), ElasticSampler):
                sampler.gather()
        self._committed = self._copy_parts()

    def restore(self) -> None:
        """Restore the last commit."""
        self._load(copy.deepcopy(self._committed))

    def sync(self) -> None:
        """Take all parts from rank 0, and commit them. Collective."""
        parts = self._copy_parts()
        for name in self._names:
            if isinstance(part := getattr(self, name), torch.nn.Module):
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
            if _has_state_dict(current := getattr(self, name)):
                current.load_state_dict(part)
            else:
                setattr(self, name, part)


def _has_state_dict(part: Any) -> bool:
    return hasattr(part, "load_state_dict")
