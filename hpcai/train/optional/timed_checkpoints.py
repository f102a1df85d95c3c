"""--checkpoint-minutes: rank 0's timer casts a vote, which the running step sums."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

from hpcai.run.queue import signals
from hpcai.run.settings import DefaultMinutes
from hpcai.train.training import Callback


class TimedCheckpoints(Callback):
    """Asks for a checkpoint when the last one, or the first step, began so long ago."""

    _timer: threading.Timer | None = None

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """See Callback."""
        self._restart()
        try:
            yield
        finally:
            self._stop()

    def make_step(self) -> bool:
        """Restart the timer after any checkpoint."""
        if self.training.job.saved_step != self._saved_step:
            self._restart()
        return False

    def wants_checkpoint(self) -> bool:
        """Return whether an interval that the user chose has passed. Such checkpoints count."""
        is_default = isinstance(self.settings.checkpoint_minutes, DefaultMinutes)
        return not is_default and bool(self.training.summed_votes[signals.CHECKPOINT])

    def _restart(self) -> None:
        self._stop()
        self._saved_step = self.training.job.saved_step
        if self.training.comm.rank == 0:
            seconds = 60 * (self.settings.checkpoint_minutes or 0)
            vote = self.training.job.votes.put
            self._timer = threading.Timer(seconds, vote, (signals.CHECKPOINT, 1))
            self._timer.daemon = True
            self._timer.start()

    def _stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.training.job.votes[signals.CHECKPOINT] = 0
