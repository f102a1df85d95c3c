"""The hooks of --balance auto, which time a rank for its `Balance`."""

from __future__ import annotations

from time import perf_counter
from typing import Any

from hpcai.run.queue import signals
from hpcai.strategies.strategy import StepReport
from hpcai.train.training import Callback


class Balancing(Callback):
    """Its state is the replica's `balance`, which checkpoints and recoveries keep."""

    _load_s = 0.0

    def make_step(self) -> bool:
        """Note when the loading of the batch begins."""
        self._load_began = perf_counter()
        return False

    def before_gradients(self) -> None:
        """See Callback."""
        self._load_s = perf_counter() - self._load_began

    def on_report(self, report: StepReport) -> None:
        """Record this rank's time, and change the shares if the step has brought all ranks'."""
        balance = self.replica.balance
        assert balance is not None
        update_s = self.replica.update_s
        samples_s = report.step_s - report.comm_s - update_s
        if samples_s > 0:  # the time is unknown if a rank failed in the step
            balance.record(samples_s + self._load_s, update_s, report.targets)
        if balance.rebalance(report.votes[signals.COUNT :].tolist()):
            self.training.allocate()

    def summary(self) -> dict[str, Any]:
        """See Callback."""
        return {"shares": list(self.replica.shares)}
