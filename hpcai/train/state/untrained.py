"""The state of a replica that no optimizer updates, and how it stays equal on all ranks.

There are two kinds. *Constants* come from files or options: LoRA's base model, a teacher, class
weights. A checkpoint names their source. The *model's state* (nn/untrained.py) comes from the
user's program, so ranks take rank 0's and checkpoints hold it.

Forward passes may write the model's state. Ranks find out which values change after the first step,
and around each evaluation and checkpoint. They take rank 0's of these after every synchronous step,
as under DistributedDataParallel. Other values cost a step nothing.
"""

from __future__ import annotations

import contextlib
import operator
from collections import Counter
from collections.abc import Collection, Hashable, Iterator, Mapping

import numpy as np

from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import Communicator
from hpcai.common import log
from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn.untrained import (
    LOSS,
    NO_STATE,
    SERIALIZED,
    StateAccess,
    copied,
    fits,
    reconfigured_names,
)
from hpcai.train.settings import TrainingSettings


class UntrainedState:
    """One rank's constants and model's state.

    Creating it gives all ranks rank 0's state. Collective.

    exists: whether the model is of a kind that can have state.
    source: the rank whose values count.
    changing: the names of the values that forward passes write; equal on all ranks.
    """

    def __init__(
        self,
        access: StateAccess,
        constants: Mapping[str, Array],
        settings: TrainingSettings,
        dp: Communicator,
    ):
        self.access = access
        self.constants = constants
        self.source = 0
        self.changing = set[str]()
        self._settings = settings
        self._dp = dp
        self._has_stepped = False
        # The values that this rank has seen the model write.
        self._written = set[str]()
        # The digests that the values outside `changing` had when all ranks were given them.
        self._digests = dict[str, str]()
        self._constant_digests = _digests(constants) if settings.guard else {}
        # For --guard: the (version, digest) of each changing value after the last pass, and the
        # values whose bits have changed since without a write.
        self._after_last_pass = dict[str, tuple[Hashable, str]]()
        self._flipped = set[str]()
        self.exists = access is not NO_STATE
        self.broadcast()

    def broadcast(self, source: int = 0) -> None:
        """Give all ranks the full state of rank `source`, which counts from now on. Collective."""
        self.source = source
        if not self.exists:
            return
        self.access.write(self._from_source(self.access.names()))
        self.changing = set(self._dp.broadcast_object(self.changing, source))
        self._digests = self._current_digests()
        self._after_last_pass.clear()
        self._flipped.clear()

    def after_step(self) -> None:
        """Synchronize the values that the step has written, with --strategy sync. Collective."""
        if not self.exists or not self._settings.is_sync:
            return
        if self._has_stepped:
            self._share_changing()
        else:
            self.agree()
            self._has_stepped = True

    def agree(self) -> None:
        """Find out which values change, and make them equal on all ranks. Collective."""
        if self.exists:
            self._find_changing()
            self._share_changing()

    def _find_changing(self) -> None:
        """Add to `changing` the values that the model has written on any rank. Collective.

        Values that differ without a recorded write count too, unless that may be corruption.
        """
        self._detect_bit_flips()
        found = set(self._dp.allreduce_object(self._written, operator.or_))
        ranks_by_name = self._dp.allreduce_object(Counter(self._altered()), operator.add)
        found.update(
            name for name, ranks in ranks_by_name.items() if not self._may_be_damage(name, ranks)
        )
        if self._settings.private and found:
            raise UsageError(
                f"--private: expected buffers that stay constant, but the model writes "
                f"{name_list(sorted(found))}, which no noise protects. Use layers without running "
                "statistics, such as GroupNorm instead of BatchNorm"
            )
        self.changing |= found

    def _may_be_damage(self, name: str, ranks: int) -> bool:
        """Return whether a value that changed on `ranks` ranks without a write may be corrupted.

        Writes through `tensor.data` leave no mark. But memory does not fail in the same array on
        two ranks.
        """
        return (
            self._settings.guard
            and self._has_stepped
            and ranks == 1
            and not name.endswith(SERIALIZED)
        )

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Record the model's writes within this context, so that the guard does not flag them."""
        if not self._settings.guard:
            yield
            return
        self._detect_bit_flips()
        self._after_last_pass.clear()
        before = self.access.versions()
        try:
            yield
        finally:
            self._written.update(
                name
                for name, version in self.access.versions().items()
                if version != before.get(name)
            )

    def damaged(self) -> list[str]:
        """Return the names of this rank's values that changed but should not have. Collective."""
        self._find_changing()
        constant_digests = _digests(self.constants)
        return [
            *(
                name
                for name in constant_digests
                if constant_digests[name] != self._constant_digests[name]
            ),
            *self._altered(),
            *self._flipped,
        ]

    def _versions_and_digests(self) -> dict[str, tuple[Hashable, str]]:
        """Return the version and the digest of each changing array."""
        from hpcai.reduce import digest

        versions = self.access.versions()
        arrays = self.access.read(self.changing & versions.keys())
        return {name: (versions[name], digest(array)) for name, array in arrays.items()}

    def _detect_bit_flips(self) -> None:
        """Note the changing arrays whose bits have changed between two passes, without a write."""
        if not self._after_last_pass:
            return
        for name, (version, current_digest) in self._versions_and_digests().items():
            if name not in self._after_last_pass:
                continue
            last_version, last_digest = self._after_last_pass[name]
            if version == last_version and current_digest != last_digest:
                self._flipped.add(name)

    def before_step(self) -> dict[str, Array]:
        """Return copies of the values that the next step may change."""
        names = self.changing if self._has_stepped else self.access.names()
        return copied(self.access, names) if names else {}

    def take_over(self, old: UntrainedState | None) -> None:
        """Continue from the state of the ranks' former replicas. Collective.

        old: None on a rank that joins, which is never rank 0.
        """
        if old is not None:
            self._constant_digests = old._constant_digests
            self.changing = set(old.changing)
            self.access.write(old.access.read(old.access.names()))
        self.broadcast()

    def to_save(self) -> dict[str, Array]:
        """Return the model's state for a checkpoint."""
        return self.access.read(self.access.names())

    def read(self, checkpoint: CheckpointReader, resumes: bool) -> dict[str, Array]:
        """Return the values to take from a checkpoint, on rank 0, and warn of the others.

        Args:
            resumes: False for --weights.
        Raises: CheckpointError if the checkpoint is damaged, or its values have other names.
        """
        from hpcai.checkpoint import bundle

        if self._dp.rank:
            return {}
        stored = bundle.untrained_of(checkpoint)
        names = self.access.names()
        present = self.access.read(names)
        if not resumes:  # the new run has its own loss
            stored = {name: array for name, array in stored.items() if not name.startswith(LOSS)}
            present = {name: array for name, array in present.items() if not name.startswith(LOSS)}
        loaded = {name: array for name, array in stored.items() if name in names}
        if not resumes:
            for name in reconfigured_names(self.access, loaded):
                del loaded[name]
        unexpected = [name for name in stored if name not in names]
        transient = self.access.transient()
        absent = [name for name in present if name not in stored and name not in transient]
        # Either alone is no fault: a forward pass may register a buffer, and a program may add one.
        if unexpected and absent:
            raise CheckpointError(
                f"expected {name_list(absent)} in {checkpoint.path}, got {name_list(unexpected)}; "
                "give the model's buffers and frozen parameters the names that they had"
            )
        if unmatched := [name for name in stored | present if name not in loaded]:
            log.warn(
                f"{checkpoint.path} does not match the model in {name_list(unmatched)}. These "
                "buffers or frozen parameters are not loaded, so results may differ from the saved "
                "model's. Unless you changed the model on purpose, use the code that wrote it."
            )
        return loaded

    def restore(self, values: Mapping[str, Array]) -> None:
        """Give all ranks the values that `read` returned. Collective."""
        self.access.write(values)
        self.broadcast()

    def _current_digests(self) -> dict[str, str]:
        return _digests(self.access.read(set(self.access.names()) - self.changing))

    def _altered(self) -> list[str]:
        """Return the names of the values outside `changing` that have changed nevertheless."""
        return [
            name
            for name, current_digest in self._current_digests().items()
            if current_digest != self._digests.get(name)
        ]

    def _share_changing(self) -> None:
        """Give all ranks the same `changing` values: the source rank's, or with --robust medians.

        Collective.
        """
        if not self.changing or self._dp.size == 1:
            return
        local = self.access.read(self.changing)
        shared = self._medians(local) if self._settings.robust else self._from_source(self.changing)
        # A value with the shape of a rank's batch belongs to that rank.
        matching = {
            name: array
            for name, array in shared.items()
            if name not in local or fits(name, array, local[name])
        }
        self.access.write(matching)
        if self._settings.guard:
            self._after_last_pass = self._versions_and_digests()

    def _from_source(self, names: Collection[str]) -> dict[str, Array]:
        """Return the source's values of these names. Collective."""
        from hpcai.checkpoint import bundle

        dp = self._dp
        if dp.size == 1:
            return {}
        packed = bundle.pack(self.access.read(names) if dp.rank == self.source else {})
        (size,) = dp.broadcast(np.array([packed.size]), self.source)
        if dp.rank != self.source:
            packed = np.empty(size, np.int8)
        return bundle.unpack(dp.broadcast(packed, self.source))

    def _medians(self, local: dict[str, Array]) -> dict[str, Array]:
        """Return each element's median over ranks. Collective.

        For a serialized value, return the most frequent one.
        """
        from hpcai.checkpoint import bundle

        gathered = [
            bundle.unpack(packed) for packed in self._dp.allgather_object(bundle.pack(local))
        ]
        medians = {}
        for name, array in local.items():
            copies = [
                values[name]
                for values in gathered
                if name in values and fits(name, values[name], array)
            ]
            if name.endswith(SERIALIZED):
                ((content, _),) = Counter(copy.tobytes() for copy in copies).most_common(1)
                medians[name] = np.frombuffer(content, np.uint8)
            else:
                medians[name] = np.sort(np.stack(copies), axis=0)[len(copies) // 2, ...]
        return medians


def _digests(arrays: Mapping[str, Array]) -> dict[str, str]:
    from hpcai.reduce import digest

    return {name: digest(array) for name, array in arrays.items()}
