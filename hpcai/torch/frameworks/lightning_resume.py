"""Which checkpoint a `fit` of Lightning resumes from. See run/queue/ownership.py.

Under Slurm, Lightning takes the newest hpc_ckpt_N.ckpt of its root folder, whichever job has made
it. So it does not get to see the links that a record claims: the record decides instead.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from torch.nn.parameter import is_lazy

from hpcai.common import files, log
from hpcai.common.batch_job import batch_job
from hpcai.errors import UsageError
from hpcai.run.queue import ownership
from hpcai.run.queue.ownership import Ownership
from hpcai.run.queue.requeue import without_time
from hpcai.torch.backend import backends
from hpcai.torch.frameworks import lightning_files
from hpcai.torch.frameworks.lightning_state import is_a
from hpcai.torch.frameworks.preemption import announce_resume, trains_alone, warn_of_takeover

LINKS = "hpc_ckpt_*.ckpt"


def hiding_claimed_links(parse: Callable[..., Any]) -> Callable[..., Any]:
    """Keep `fit`, `test` and `predict` from loading a link that the program has not asked for."""

    @functools.wraps(parse)
    def parse_and_hide(
        connector: Any, state_fn: Any, ckpt_path: Any, model_provided: bool, model_connected: bool
    ) -> Any:
        given = (model_provided, model_connected)
        found = parse(connector, state_fn, ckpt_path, *given)
        if ckpt_path is not None or not found or not Path(found).match(LINKS):
            return found
        records = ownership.records_in(Path(found).parent).values()
        if not any(Path(found).name in record.links for record in records):
            return found
        # What Lightning does without a link.
        callbacks = connector.trainer.callbacks
        if state_fn == "fit" and any(is_a(one, "OnExceptionCheckpoint") for one in callbacks):
            return parse(connector, state_fn, "last", *given)
        return None if model_provided else parse(connector, state_fn, "best", *given)

    return parse_and_hide


def _plain_values(value: Any) -> Any:
    """Return the numbers and strings in hyperparameters. An object's repr may hold its address."""
    if isinstance(value, dict):
        return sorted((str(key), _plain_values(value[key])) for key in value if type(key) is str)
    if isinstance(value, (list, tuple)):
        return [_plain_values(entry) for entry in value]
    return value if isinstance(value, (int, float, str)) else None


class FitOwnership:
    """The record of one `fit`. Make it before Lightning sets up, which names all directories.

    Attributes:
        directory: the one that the program has named for its checkpoints, if any.
        owner: on rank 0, once the checkpoint is chosen; None if this `fit` can have no record.
        is_trusted: whether a training of this user has written the checkpoint that it resumes.
        is_chosen_by_record: whether that is this training's own, from an earlier start.
    """

    def __init__(self, trainer: Any, ckpt_path: Any) -> None:
        self._trainer = trainer
        self._asked = ckpt_path
        self._root = str(trainer.default_root_dir)
        self.directory = getattr(trainer.checkpoint_callback, "dirpath", None)
        self._resumed: dict[str, Any] = {}
        self._is_recording = False
        self.owner: Ownership | None = None
        self.is_trusted = False
        self.is_chosen_by_record = False

    def choose(self, found: Any) -> Any:
        """Return the checkpoint to resume, in place of the one that Lightning found. Collective.

        Raises: UsageError on all ranks, if a record is damaged or cannot be changed.
        """
        trainer = self._trainer
        # Tuner calls `fit` too, and leaves it before the first step.
        is_trial = trainer.fast_dev_run or any(
            getattr(callback, "_early_exit", False) for callback in trainer.callbacks
        )
        if is_trial or "://" in self._root or trains_alone(trainer.world_size):
            return found
        chosen = None
        is_trusted = False
        problem = ""
        if trainer.is_global_zero:
            try:
                owner = self.owner = self._read_records()
                chosen = self._choose(owner, found)
                is_trusted = owner.vouches_for(os.path.realpath(chosen or found or ""))
            except (UsageError, OSError) as error:
                problem = str(error)
        answer = trainer.strategy.broadcast((chosen, is_trusted, problem))
        chosen, self.is_trusted, problem = answer
        if problem:
            raise UsageError(problem)
        self.is_chosen_by_record = chosen is not None
        return chosen or found

    def has_unfinished_training(self) -> bool:
        """Return whether this `fit` will probably resume by its record. Not collective."""
        with contextlib.suppress(UsageError):  # `choose` reports it, on all ranks
            # The model may not be built yet, so its plan and settings cannot be compared.
            return bool(Ownership(Path(self._root), self.directory).checkpoint)
        return False

    def _read_records(self) -> Ownership:
        """Return the records, once the model is built."""
        trainer = self._trainer
        module = trainer.lightning_module
        # FSDP and DeepSpeed have sharded the model by now, so its shapes depend on the ranks.
        parameters = () if trainer.strategy.restore_checkpoint_after_setup else module.parameters()
        shapes = [tuple(one.shape) for one in parameters if not is_lazy(one)]
        settings = [getattr(one, "hparams", None) for one in (module, trainer.datamodule)]
        plan = (trainer.max_steps, trainer.max_epochs, shapes)
        return Ownership(Path(self._root), self.directory, plan, _plain_values(settings))

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record the body's checkpoints. Its regular end deletes the record and the links."""
        owner = self.owner
        if owner is None:
            yield
            return
        # Outside a job no file appears before the first preemption.
        if owner.is_in_job or owner.path.exists() or "links" in self._resumed:
            self._begin_recording(owner)
        lightning_files.listeners.append(self._note_written)
        try:
            yield
        except BaseException as error:
            owner.end(error)
            owner.discard_if_empty()
            raise
        else:
            self._is_recording = False  # an asynchronous write may still end
            owner.end()
        finally:
            lightning_files.listeners.remove(self._note_written)

    def _note_written(self, path: Path, checkpoint: dict[str, Any]) -> None:
        """Record a ModelCheckpoint's file, before Lightning deletes the one that it replaces."""
        is_whole = "optimizer_states" in checkpoint
        if self.owner and self._is_recording and is_whole and self._keeper_of(path):
            self.owner.note(checkpoint["global_step"], path)

    def note_preemption(self, path: str, needs_link: bool) -> None:
        """Record the checkpoint of a preemption, and link to it from the root folder."""
        owner = self.owner
        if owner is None:
            return
        if not self._is_recording:
            self._begin_recording(owner)
        owner.note(self._trainer.global_step, path, was_preempted=True)
        while needs_link:
            link = self._trainer._checkpoint_connector.hpc_save_path(self._root)
            claimed = owner.record.links
            if not owner.update(links=(*claimed, os.path.basename(link))):
                return  # any job would take a link that no record claims
            try:
                os.symlink(owner.relative(path), link)
                return
            except FileExistsError:  # another job was preempted at the same moment
                owner.update(links=claimed)
            except OSError as error:
                owner.update(links=claimed)  # or the link would seem to have been deleted
                log.warn(f"no link to {path} was made: {error}. The same command needs none")
                return

    def _begin_recording(self, owner: Ownership) -> None:
        owner.begin(**self._resumed)
        self._is_recording = True

    def _choose(self, owner: Ownership, found: Any) -> str | None:
        """Return this training's own checkpoint if it takes the place of `found`. On rank 0."""
        links = [owner.folder / name for name in owner.record.links]
        # Under Slurm, to delete the links is Lightning's own way to start afresh.
        if links and not (found or batch_job().restarts or any(map(os.path.lexists, links))):
            owner.record = owner.record._replace(checkpoint="", links=())
        own = owner.checkpoint
        if own and self._prefers(owner, own, found):
            self._protect_others(owner, found=None)
            if self._asked not in ("last", "hpc") or not found:
                announce_resume(own, owner.record.step)
            if owner.has_other_directory and self._asked is None:
                backends.say(
                    f"warning: this fit saves in {self.directory}, but resumes from {own}. If that "
                    "is another trial's, give each trial a default_root_dir of its own"
                )
            return own
        if found:
            self._continue_from(owner, found)
        else:
            owner.start_afresh()
        self._protect_others(owner, found)
        if not found and (record := next(iter(owner.unfinished().values()), None)):
            path = owner.checkpoint_of(record)
            backends.say(
                f"{path} belongs to {ownership.describe(record)}. This fit begins at step 0, and "
                f"leaves it alone. To continue it, pass ckpt_path={path!r}, or start its command "
                "again with equal hyperparameters"
            )
        return None

    def _prefers(self, owner: Ownership, own: str, found: Any) -> bool:
        if not found or owner.began_at(found):
            return True
        if self._asked == "last":  # Lightning goes by times, and also takes another job's last-v1
            return Path(own).name.startswith("last")
        # A file that is no link comes from Lightning's own requeue, which no record knows of.
        return self._asked == "hpc" and os.path.islink(found)

    def _continue_from(self, owner: Ownership, found: Any) -> None:
        """Prepare the record of a `fit` that resumes from a checkpoint of the program's choice."""
        is_hpc_file = Path(found).match(LINKS)
        if not owner.checkpoint:
            owner.start_afresh()
            if self._asked not in ("last", "hpc") and not is_hpc_file:
                self._resumed["origin"] = owner.relative(found)
            for record_path, record in owner.unfinished().items():
                if owner.relative(found) == record.checkpoint or Path(found).name in record.links:
                    warn_of_takeover(found, record, owner)
                    # In another directory this training branches off, and the other one remains.
                    # The logger's version_N is new at each start, so a link goes by named ones.
                    named = {without_time(one.directory) for one in (record, owner.record)}
                    if self._keeper_of(Path(found)) or (is_hpc_file and len(named) == 1):
                        owner.take_over(record_path)
                    break
        claimed = {name for record in owner.others.values() for name in record.links}
        claimed.update(owner.record.links)
        # Links that no record claims become this training's, if it resumes from one of them.
        links = [link for link in owner.folder.glob(LINKS) if link.is_symlink()]
        links = [link for link in links if link.name not in claimed]
        if os.path.realpath(found) in map(os.path.realpath, links):
            self._resumed["links"] = (*owner.record.links, *(link.name for link in links))
            self._resumed["checkpoint"] = owner.relative(os.path.realpath(found))

    def _protect_others(self, owner: Ownership, found: Any) -> None:
        """Keep a second name of each unfinished training's checkpoint that this one may replace."""
        for record_path, record in owner.unfinished().items():
            path = Path(str(owner.checkpoint_of(record)))
            keeper = self._keeper_of(path)
            if not keeper or path.parent.name.startswith(ownership.ASIDE_PREFIX):
                continue
            # A fresh ModelCheckpoint takes names such as last-v1.ckpt. A restored one has its own.
            if found or not getattr(keeper, "_enable_version_counter", True):
                aside = files.make_numbered_folder(path.parent, ownership.ASIDE_PREFIX)
                lightning_files.link_or_copy(str(path), str(aside / path.name))
                owner.move([record_path], aside.joinpath)
                backends.say(
                    f"this fit may overwrite {path}, of {ownership.describe(record)}. That "
                    f"checkpoint is kept as {aside / path.name}"
                )

    def _keeper_of(self, path: Path) -> Any:
        """Return the ModelCheckpoint into whose directory a path leads, or None."""
        for keeper in self._trainer.checkpoint_callbacks:
            folder = getattr(keeper, "dirpath", None)
            if folder and path.resolve().is_relative_to(os.path.realpath(folder)):
                return keeper
        return None
