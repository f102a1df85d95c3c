"""Makes Trainer's resume whole, or tells what it would lose.

By itself, Trainer shuffles the interrupted epoch anew, applies `on_epoch_begin` twice, and resets
the callbacks. tests/torch/test_trainer_resumes.py compares the resumes with undisturbed runs.
"""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from torch.utils._pytree import tree_leaves, tree_map_only

from hpcai.common.batch_job import batch_job
from hpcai.errors import UsageError
from hpcai.run.loaders.loader_parts import attributes_of, has_workers
from hpcai.run.queue.continuation import is_asked_by_variable
from hpcai.run.tracked import generators
from hpcai.torch.frameworks.trainer_checkpoints import RESIDUALS, is_readable
from hpcai.torch.gradients.hooks import compressing_hook_of

try:
    from transformers.trainer_callback import TrainerCallback
except ImportError:  # `for_transformers.install` warns of it
    TrainerCallback = object  # type: ignore[assignment, misc, unused-ignore]

EPOCH_FILE = "_epoch-{}.pt"
"""A rank's file in each checkpoint."""


class EpochCallback(TrainerCallback):
    """Saves what decides the order of the epoch's samples. It must be the first callback.

    Then the others' `on_epoch_begin` draws the same numbers again, and its file is written even if
    their `on_save` ends the job.

    Attributes:
        resumed: the EPOCH_FILE of an interrupted training, until its epoch has begun again.
        notes: what the next EPOCH_FILE holds.
    """

    def __init__(self, trainer: Any, loader: Any, checkpoint: str) -> None:
        """Raises: UsageError if a requeue would lose samples or the optimizer's state."""
        args = trainer.args
        self._trainer = trainer
        self._loader = batches = loader
        self._checkpoint = checkpoint
        self._epoch = trainer.state.epoch
        while getattr(batches, "batch_sampler", None) is not None:  # accelerate nests them
            batches = batches.batch_sampler
        self._sampler = getattr(batches, "sampler", batches)
        # From these two and the step, Trainer computes the position in the data.
        samples = (
            trainer.num_examples(loader) if transformers.trainer_utils.has_length(loader) else 0
        )
        sizes = (trainer.get_total_train_batch_size(args), samples)
        self.notes: dict[str, Any] = {"sizes": sizes, "is_preempted": False, "ended_at": 0}
        self.resumed = saved = _read(checkpoint, args.process_index)
        if not saved:
            return
        _restore_attributes(trainer)
        if is_asked_by_variable() or not batch_job().restarts:
            return
        if saved["is_model_only"]:
            raise UsageError(
                f"expected a checkpoint with the optimizer's state, got {checkpoint}, which "
                "save_only_model wrote. To continue with a new optimizer, set HPCAI_RESUME=auto"
            )
        if saved["sizes"] != sizes:
            raise UsageError(
                f"expected the global batch size and dataset length {saved['sizes']} of "
                f"{checkpoint}, got {sizes}, with which Trainer would skip or repeat samples. Keep "
                "ranks x batch size x gradient_accumulation_steps, or set HPCAI_RESUME=auto"
            )

    def on_epoch_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Note what decides the epoch's order. At a resume, first put it back."""
        if saved := self.resumed:
            state.epoch //= 1  # as the hooks saw it the first time
            generators.set_states(self._generators(), saved["generators"])
            if saved["seed"] is not None:  # the program may choose a new one at each start
                self._sampler.initial_seed = saved["seed"]
        self._note_order()
        # Persistent workers took no seed from the global generator, so the new ones must not.
        if saved and saved["had_workers"] and self._epoch % 1:
            self._loader.generator = torch.Generator().manual_seed(state.global_step)
            self.notes["had_workers"] = True

    def restore_residuals(self) -> None:
        """Call this after the program's callbacks, which may register the hook."""
        compression = compressing_hook_of(self._trainer.model_wrapped)
        path = Path(self._checkpoint, RESIDUALS)
        if self.resumed and compression and is_readable(path):
            # Mapped, since a rank needs only its own part.
            compression.load_state_dict(torch.load(path, weights_only=True, mmap=True))

    def undo_repeated_hooks(self) -> None:
        """Load the checkpoint again, if `on_epoch_begin` has just run a second time in its epoch.

        The hooks must run, since they may set what no checkpoint holds, such as frozen layers. But
        what they did to the weights and the optimizer is in the checkpoint already.
        """
        trainer = self._trainer
        if self.resumed and self._epoch % 1:
            trainer.state.epoch = self._epoch
            _restore_attributes(trainer)
            others = trainer.callback_handler.callbacks[1:-1]  # between hpcai's two
            hooks = (callback.on_epoch_begin for callback in others)
            if not (all(map(_is_stock, hooks)) or trainer.is_deepspeed_enabled):
                trainer._load_from_checkpoint(self._checkpoint)
                trainer._load_optimizer_and_scheduler(self._checkpoint)
        self.resumed = None

    def on_epoch_end(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Note that the hooks have run, for a checkpoint of this step."""
        self.notes["ended_at"] = state.global_step

    def end_saved_epoch(self, args: Any, state: Any, control: Any) -> bool:
        """Run `on_epoch_end`, if the checkpoint lies just before it. Return whether to evaluate.

        Trainer would go from a checkpoint of an epoch's last step straight to the next epoch.
        """
        if self.resumed and state.epoch % 1 == 0 and self.resumed["ended_at"] != state.global_step:
            self._trainer.callback_handler.on_epoch_end(args, state, control)
        return bool(control.should_evaluate)

    def on_save(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Add this rank's file, and the residuals. Under DDP collective, as Trainer's save is."""
        if state.epoch % 1 == 0:  # a resume begins the next epoch
            self._note_order()
        self.notes["is_model_only"] = args.save_only_model
        folder = Path(args.output_dir, f"checkpoint-{state.global_step}")
        compression = compressing_hook_of(self._trainer.model_wrapped)
        residuals = compression and not args.save_only_model and compression.state_dict()
        if folder.is_dir():  # a trial of a search has its own
            if residuals and args.should_save:
                torch.save(residuals, folder / RESIDUALS)
            torch.save(self.notes, folder / EPOCH_FILE.format(args.process_index))

    def _note_order(self) -> None:
        states = generators.states_of(self._generators())
        # `weights_only` refuses numpy's arrays.
        self.notes["generators"] = tree_map_only(np.ndarray, np.ndarray.tolist, states)
        self.notes["seed"] = getattr(self._sampler, "initial_seed", None)
        self.notes["had_workers"] = has_workers(self._loader)

    def _generators(self) -> dict[str, Any]:
        """Return the global generators, and the sampler's attributes, which may be some."""
        return attributes_of(self._sampler) | generators.global_ones()


def _read(checkpoint: str, rank: int) -> dict[str, Any] | None:
    """Return the notes of an interrupted training. Any other resume stays as without hpcai."""
    own = Path(checkpoint, EPOCH_FILE.format(rank))
    # A rank that is new, or was killed before it wrote, must act as the others do.
    for path in filter(is_readable, [own, *own.parent.glob(EPOCH_FILE.format("*"))]):
        saved = torch.load(path, weights_only=True)
        if saved["is_preempted"] or batch_job().restarts or is_asked_by_variable():
            return saved
        break
    return None


def _restore_attributes(trainer: Any) -> None:
    """Restore each ExportableState in place, since the program may hold a reference to it."""
    stored = copy.deepcopy(trainer.state.stateful_callbacks)
    for callback in reversed(trainer.callback_handler.callbacks):
        found = stored.get(type(callback).__name__) or {}
        # For several callbacks of one class, each save appends their states to a list.
        exported = found.pop() if isinstance(found, list) else found
        for name, value in exported.get("attributes", {}).items():
            setattr(callback, name, value)


def unsaved_state(trainer: Any) -> dict[str, str]:
    """Return digests of what the callbacks hold and a resume does not restore, by name.

    Only what changes is state: the next start makes a teacher again, but not an average.
    """
    saved = set(map(id, [*trainer.model.parameters(), *trainer.model.buffers()]))
    digests = {}
    for callback in trainer.callback_handler.callbacks:
        owner = type(callback).__name__
        if hasattr(callback, "from_state"):
            if not trainer.args.restore_callback_states_from_checkpoint:
                digests[f"{owner}.state()['args']"] = repr(callback.state().get("args"))
        elif _is_stock(callback.on_save):
            for name, value in vars(callback).items():
                tree = tree_map_only(torch.nn.Module, lambda one: [*one.parameters()], value)
                tensors = filter(torch.is_tensor, tree_leaves(tree))
                if sums := [one.float().sum().item() for one in tensors if id(one) not in saved]:
                    digests[f"{owner}.{name}"] = repr(sums)  # in which NaN equals NaN
    return digests


def _is_stock(hook: Any) -> bool:
    return getattr(hook, "__module__", "").startswith("transformers.")
