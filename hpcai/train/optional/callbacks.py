"""Which options ask for which `Callback`."""

from __future__ import annotations

from collections.abc import Iterator

from hpcai.train.settings import TrainingSettings
from hpcai.train.training import Callback


def asked_for(settings: TrainingSettings) -> Iterator[type[Callback]]:
    """Import and yield the callbacks of a run, in the order in which their hooks are called."""
    has_micro_batches = settings.micro_batches > 1 or settings.exact_micro_batch
    may_drop_step = settings.is_sync and not settings.complete_step
    if may_drop_step and (has_micro_batches or (settings.is_elastic and settings.max_micro_batch)):
        from hpcai.train.optional.long_steps import LongSteps

        yield LongSteps
    if settings.checkpoint_minutes:
        from hpcai.train.optional.timed_checkpoints import TimedCheckpoints

        yield TimedCheckpoints
    if settings.device == "cuda":
        from hpcai.train.optional.queued import GpuQueue

        yield GpuQueue
    if settings.is_elastic:
        from hpcai.train.optional.elastic.state import StepUndo

        yield StepUndo
    if settings.private:
        from hpcai.train.optional.private.budget import PrivateSteps

        yield PrivateSteps
    if settings.guard:
        from hpcai.train.optional.guard import StepGuard

        yield StepGuard
    if settings.balance == "auto":
        from hpcai.train.optional.balancing import Balancing

        yield Balancing
    if settings.keep_best or settings.patience:
        from hpcai.train.optional.early_stopping import EarlyStopping

        yield EarlyStopping
    if settings.sample_bytes:
        from hpcai.train.optional.sampling import TextSampler

        yield TextSampler
