"""The plan of a run: all its settings, resolved and immutable, in small groups.

planning/ makes it from the options.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from hpcai.parallel.mesh import Sizes
from hpcai.strategies.wrappers.pruned import PruningPlan
from hpcai.train import groups
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.options.record import OptionsRecord


class TrainingPlan(NamedTuple):
    """All settings of a run. A group is None if the run does not use that feature.

    Only functions that compose a run take the whole plan; tests/train/planning/test_layers.py
    lists their files.

    privacy: the values of --private by name.
    """

    origins: Origins
    data: groups.DataSettings
    batching: groups.Batching
    total_steps: int

    model: groups.ModelSettings
    lora: groups.LoraSettings | None
    teacher: groups.TeacherSettings | None
    compute: groups.Compute

    optimizer: groups.OptimizerSettings
    lr: groups.LearningRate
    pruning: PruningPlan | None
    privacy: Mapping[str, float] | None

    parallelism: groups.Parallelism
    reduction: groups.ReductionSettings
    strategy: groups.StrategySettings
    compression: groups.CompressionSettings

    robust: groups.RobustSettings | None
    guard: groups.GuardSettings | None
    failures: groups.Failures

    checkpointing: groups.Checkpointing
    early_stopping: groups.EarlyStopping
    outputs: groups.Outputs
    reports: groups.ReportSettings
    text_sample: groups.TextSample | None
    record: OptionsRecord

    def for_ranks(self, ranks: int) -> TrainingPlan:
        """Return the plan for this number of data-parallel ranks.

        With parameter servers at least one rank stays a worker, and a single rank needs no server.
        """
        plan = self._replace(parallelism=self.parallelism._replace(axes=Sizes(dp=ranks)))
        if not self.strategy.has_servers:
            return plan
        if ranks == 1:
            failures = self.failures._replace(mirrors_shards=False)
            return plan._replace(strategy=groups.StrategySettings("sync", {}), failures=failures)
        servers = min(self.strategy.values["servers"], ranks - 1)
        return plan._replace(
            strategy=self.strategy._replace(values={**self.strategy.values, "servers": servers})
        )
