"""The callback by which transformers' Trainer survives preemption. See preemption.py."""

from __future__ import annotations

import operator
from typing import Any

from hpcai.core import patches
from hpcai.torch.frameworks.preemption import WatchedTraining

try:
    from transformers.trainer_callback import TrainerCallback
except ImportError:  # `install` warns of it
    TrainerCallback = object  # type: ignore[assignment, misc, unused-ignore]

HOW_TO_RESUME = (
    "keep output_dir the same, and call "
    "trainer.train(resume_from_checkpoint=get_last_checkpoint(output_dir))"
)


def install(module: Any) -> None:
    """Add the callback to each Trainer that is made from now on."""
    patches.apply(
        "preemption of transformers",
        DEFAULT_CALLBACKS=lambda callbacks: operator.iadd(callbacks, [PreemptionCallback]),
    )


class PreemptionCallback(TrainerCallback):
    """After a signal it asks Trainer for a checkpoint, and exits when that is written."""

    _training: WatchedTraining | None = None
    _has_asked = False

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Take the signals."""
        self.on_train_end(args, state, control)  # Trainer does not call it after an error
        step = state.global_step
        self._training = WatchedTraining(
            args.world_size, args.device, str(args.output_dir), step, HOW_TO_RESUME
        )
        self._training.answer_signals()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Vote. After an epoch's last step, its evaluation still comes before the checkpoint."""
        self._has_asked = False
        if self._training is not None:
            self._training.vote()
        if state.epoch % 1:
            self.on_epoch_end(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Ask for a checkpoint if the ranks leave."""
        if self._training and self._training.is_leaving and not control.should_training_stop:
            self._has_asked = True
            control.should_save = True

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Exit, unless the evaluation before the checkpoint has ended the training."""
        if self._training and self._has_asked and not control.should_training_stop:
            step = state.global_step
            self._training.leave(step, f"{args.output_dir}/checkpoint-{step}")

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Give the signals back."""
        if self._training is not None:
            self._training.close()
        self._training = None
