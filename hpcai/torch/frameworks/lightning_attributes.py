"""The state of a module and its callbacks that no `state_dict` has, but that hpcai can see.

That is what `on_train_epoch_start` has assigned, which layers are frozen, and the sums of
`self.log` and of torchmetrics.
"""

from __future__ import annotations

import io
import math
import sys
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

MAX_ASSIGNED_VALUES = 2**22
"""Rank 0 gathers the attributes of all ranks. A larger one is left to the hook to compute again."""

FREEZING_FLAGS = ("requires_grad", "track_running_stats")
"""Lightning's BaseFinetuning sets these in one epoch for all later ones, and saves neither."""

LIGHTNING = ("lightning.", "pytorch_lightning.")

Attributes = dict[tuple[str, str], Any]
"""Values by the names of their owner and their attribute."""


class ModuleAttributes:
    """Watches one `fit`."""

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self._first_flags = self._flags()
        self._before_hooks: Attributes = {}
        self._assigned: set[tuple[str, str]] = set()

    def before_hooks(self) -> None:
        """Call this before `on_train_epoch_start`."""
        self._before_hooks = self._all()

    def after_hooks(self) -> None:
        """Note which attributes the hooks have assigned."""
        before, self._before_hooks = self._before_hooks, {}
        self._assigned = {key for key, value in self._all().items() if before.get(key) is not value}
        self._assigned.discard(("", "_metric_attributes"))  # `self.log` keeps addresses there

    def capture(self, within_epoch: bool) -> bytes:
        """Return the state for `restore`, packed, since rank 0 must not use this rank's GPU."""
        trainer = self._trainer
        values = dict(self._flags().items() - self._first_flags.items())
        # A ModelCheckpoint saves just before Lightning resets the metrics of a finished loop.
        is_finished = trainer.validating or not within_epoch
        finished = [id(one.value) for one in trainer._results.values() if is_finished]
        for path, module in trainer.lightning_module.named_modules():
            if hasattr(module, "compute_groups"):  # which updates only one metric of each group
                module.values(copy_state=False)
            if getattr(module, "_update_count", 0) and id(module) not in finished:
                values |= {(path, name): value for name, value in _sums_of(module).items()}
        logged = {}
        if within_epoch:
            present = self._all()
            for key in present.keys() & self._assigned:
                if _size_of(present[key]) <= MAX_ASSIGNED_VALUES:
                    values.setdefault(key, present[key])
            for key, result in trainer.fit_loop.epoch_loop._results.valid_items():
                meta = result.meta
                options = vars(meta) | {"reduce_fx": meta.reduce_fx.__name__, "_sync": None}
                logged[key] = (options, meta.sync.should, _sums_of(result))
        file = io.BytesIO()
        torch.save((values, logged), file)
        return file.getvalue()

    def restore(self, packed: bytes) -> None:
        """Set what `capture` has returned."""
        device = self._trainer.strategy.root_device
        values, logged = torch.load(
            io.BytesIO(packed),
            lambda storage, place: storage if place == "cpu" else storage.to(device=device),
            weights_only=True,
        )
        owners = self._owners()
        for (path, name), value in values.items():
            if path in owners:
                setattr(owners[path], name, value)
        self._assigned.update(values)  # for another preemption in this epoch
        for key, (options, is_synced, sums) in logged.items():
            result = self._new_result(options, is_synced)
            vars(result).update(sums)
            self._trainer.fit_loop.epoch_loop._results[key] = result

    def _new_result(self, options: dict[str, Any], is_synced: bool) -> Any:
        """Return what `self.log` has made. The rest of the epoch may not log that name again."""
        trainer = self._trainer
        classes: Any = sys.modules[type(trainer._results).__module__]

        class RestoredMetadata(classes._Metadata):  # type: ignore[misc, unused-ignore]
            def __ne__(self, other: object) -> bool:
                # `self.log` refuses other options than these, but no file holds a process group.
                self.__dict__.update(vars(other))
                return False

        meta = RestoredMetadata(**options)
        meta.sync = classes._Sync(trainer.strategy.reduce, is_synced)
        result = classes._ResultMetric(meta, is_tensor=not meta.metric_attribute)
        if meta.metric_attribute:
            result.value = self._owners().get(meta.metric_attribute)
        return result

    def _owners(self) -> dict[str, Any]:
        module = self._trainer.lightning_module
        # Lightning's own callbacks set themselves up again, and would be misled by their flags.
        callbacks = {
            f"callback {one.state_key}": one
            for one in self._trainer.callbacks
            if not type(one).on_train_epoch_start.__module__.startswith(LIGHTNING)
        }
        return dict(module.named_modules()) | dict(module.named_parameters()) | callbacks

    def _all(self) -> Attributes:
        owners = self._owners().items()
        return {(path, name): value for path, one in owners for name, value in vars(one).items()}

    def _flags(self) -> Attributes:
        return {
            (path, name): getattr(owner, name)
            for path, owner in self._owners().items()
            for name in FREEZING_FLAGS
            if hasattr(owner, name)
        }


def _sums_of(metric: Any) -> Any:
    """Return copies, or a restored collection would add each batch twice to shared tensors."""
    sums = {name: getattr(metric, name) for name in (*metric._defaults, "_update_count")}
    return tree_map_only(torch.Tensor, lambda one: one.detach().clone(), sums)


def _size_of(value: Any) -> float:
    """Return the number of values; infinite for an object that `weights_only` may refuse."""
    if type(value) is dict:
        value = list(value.items())
    if type(value) in (list, tuple):
        return sum(map(_size_of, value))
    if type(value) is torch.Tensor:
        return value.numel()
    return 1 if type(value) in (bool, int, float, str, type(None)) else math.inf
