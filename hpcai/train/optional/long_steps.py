"""Lets a signal end a long step between two micro-batches, so that the step before is saved.

No parameter changes before a step's update. What else a step changes by then is put back: a model's
buffers, the global random generators, and the codecs' counters.

Looking for the signal takes a short all-reduce, so only long steps look. A step's votes tell all
ranks whether recent steps were long. In a pipeline that all-reduce spans only a stage. The other
stages learn its result one micro-batch later, since waiting for it would stall the pipeline.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Iterator
from time import perf_counter

import numpy as np

from hpcai.comm import Pending, message
from hpcai.run.queue import signals
from hpcai.train.state import generators
from hpcai.train.state.snapshot import Undo
from hpcai.train.training import Callback

LONG_STEP_S = 1.0
"""A shorter step is completed after a signal."""


class LongSteps(Callback):
    """Looks for signals within the steps that may be long: the first ones, and after long ones."""

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """Begin without knowing how long these ranks take."""
        self._recent_s = deque([math.inf], maxlen=2)  # two, since an epoch's last step may be short
        self._is_long = True
        self._began: float | None = None
        self._undo = Undo(untrained=self.replica.untrained)
        pp = self.replica.mesh.pp
        self._stages = pp.split(0) if pp.size > 1 else None
        self._verdicts = np.zeros((pp.size, 1))
        self._messages: list[Pending] = []
        try:
            yield
        finally:
            self.replica.should_drop = None

    def make_step(self) -> bool:
        """Vote on the length of steps, and keep what a dropped step must put back."""
        training = self.training
        step = training.progress.step
        self._began = perf_counter()
        training.job.votes[signals.LONG_STEP] = max(self._recent_s) > LONG_STEP_S
        self.replica.should_drop = self._should_drop if self._is_long else None
        if self._is_long and training.job.saved_step < step:
            self._counters = [one for one in self.replica.persistent() if one.array is None]
            self._undo.save(step, self._counters)
            self._generators = generators.states() if self.settings.own_model else {}
        return False

    def after_step(self, is_due: bool) -> None:
        """Note the step's length, and the ranks' vote."""
        if self._began is not None:
            self._recent_s.append(perf_counter() - self._began)
            self._is_long = bool(self.training.summed_votes[signals.LONG_STEP])
            self._began = None

    def _should_drop(self, done: int, parts: int) -> bool:
        """See ShouldDrop."""
        if self._stages is None:
            drops = self._vote(done / parts)
        else:
            drops = self._learn_verdicts()
            if not drops and done + 1 < parts:
                self._tell_stages(self._vote(done / parts))
        step = self.training.progress.step
        if drops and self._undo.step == step:
            self._undo.restore(step, self._counters)
            generators.put_back(self._generators)
        return drops

    def _vote(self, fraction_done: float) -> bool:
        """Return whether a rank of this stage has a signal, and the step is long. Collective."""
        assert self._began is not None
        replica = self.replica
        votes = replica.votes
        step_s = (perf_counter() - self._began) / fraction_done
        highest = np.array([votes[signals.LEAVE] or votes[signals.INTERRUPT], step_s])
        with replica.waits.waiting():
            replica.executor.wait()  # ZeRO's transfers, which the next layer needs anyway
            replica.mesh.dp.allreduce(highest, "max")
            replica.mesh.tp.allreduce(highest, "max")
        return bool(highest[0] and highest[1] > LONG_STEP_S)

    def _tell_stages(self, drops: bool) -> None:
        """Start to exchange this stage's verdict with the other stages."""
        stages = self._stages
        assert stages is not None
        own = self._verdicts[stages.rank]
        own[:] = drops
        for other, verdict in enumerate(self._verdicts):
            if other != stages.rank:
                self._messages.append(message.receive_bare(stages, verdict, other, 0))
                self._messages.append(message.send_bare(stages, own, other, 0))

    def _learn_verdicts(self) -> bool:
        """Return whether any stage has voted to drop the step, in the last `_tell_stages`."""
        with self.replica.waits.waiting():
            while self._messages:
                self._messages.pop().wait()
        return bool(self._verdicts.any())
