"""The small groups of settings that make up a `TrainingPlan`.

Each part of training takes the group that it needs. All values are resolved:
planning/from_options.py has filled in the defaults.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.xp import DTYPES
from hpcai.data.options import DataOptions
from hpcai.nn import rounding
from hpcai.nn.lora import Adapters
from hpcai.nn.table import LANGUAGE, ModelSpec
from hpcai.parallel.mesh import Sizes
from hpcai.run.sinks import Monitoring
from hpcai.strategies import named as strategies


class LoaderSettings(NamedTuple):
    """For files that the ranks read together."""

    dtype: type[np.floating]
    memory: str | None
    skip_broken: bool


class DataSettings(NamedTuple):
    """Which samples a run reads, and how.

    source: as for --data.
    own: the user's own data object, if any.
    folder: where data files are kept; None for the default.
    tokenizer: the path that the user gave, if any.
    reading: the options for columns, windows and the split.
    table_flags: those of the given flags that apply only to tables.
    is_private: whether training is private, so that no statistics may come from its samples.
    for_own_model: whether the samples go to a user's model, and so are not preprocessed.
    """

    source: str
    own: str | None
    folder: str | None
    tokenizer: str | None
    reading: DataOptions
    loader: LoaderSettings
    table_flags: tuple[str, ...]
    is_private: bool
    for_own_model: bool


class Batching(NamedTuple):
    """How the samples of a step are drawn. `size` is that of the global batch."""

    size: int
    seed: int
    augmentations: tuple[str, ...] = ()
    channels_first: bool = False


class ModelSettings(NamedTuple):
    """The model, before its data are known.

    name: as for --model.
    builtin, own: a built-in model or the user's own; the other is None.
    is_private: whether a user's function may see only the test samples.
    """

    name: str
    builtin: ModelSpec | None
    own: str | None
    seed: int
    has_class_weights: bool
    is_private: bool

    @property
    def is_own(self) -> bool:
        """Whether the user supplies the model."""
        return self.builtin is None

    @property
    def is_language(self) -> bool:
        """Whether it is a built-in language model."""
        return self.name in LANGUAGE


class LoraSettings(NamedTuple):
    """The adapters around the frozen model of --weights.

    tokenizer: the path that the user gave, if any.
    shares_base: whether the data-parallel ranks of a node hold one copy of the frozen parameters.
    """

    adapters: Adapters
    tokenizer: str | None
    shares_base: bool


class TeacherSettings(NamedTuple):
    """Distillation. `weight` is that of the teacher's term in the loss."""

    path: str
    temperature: float
    weight: float


class Compute(NamedTuple):
    """The device on which a rank computes, and the precision.

    device: "cpu" or "cuda"; "auto" only while a plan is made.
    quantize: the rounding of quantization-aware training, if any.
    uses_bf16: whether parameters or messages are bf16.
    cpu_only_options: the options that rule out a GPU, as on a command line; may be empty.
    """

    device: str
    dtype: str
    tf32: bool
    quantize: str | None
    uses_bf16: bool
    cpu_only_options: str

    @property
    def is_half(self) -> bool:
        """Whether parameters are stored in 16 bits."""
        return self.dtype in rounding.STORAGE

    @property
    def storage_dtype(self) -> np.dtype:
        """The type in which parameters are stored and sent."""
        return np.dtype(DTYPES[self.dtype])

    @property
    def compute_dtype(self) -> np.dtype:
        """The type of sums and of the optimizer's state."""
        return np.dtype(np.float32) if self.is_half else self.storage_dtype


class OptimizerSettings(NamedTuple):
    """The optimizer, without its learning rate.

    values: the keywords of its row in OPTIMIZERS; empty for a user's own optimizer.
    clip_norm: 0 for no clipping.
    tracks_movement: whether it also keeps the scores of movement pruning.
    """

    name: str
    own: str | None
    values: Mapping[str, Any]
    clip_norm: float
    tracks_movement: bool

    @property
    def is_own(self) -> bool:
        """Whether the user supplies the optimizer."""
        return self.own is not None


class LearningRate(NamedTuple):
    """The schedule of the learning rate."""

    peak: float
    schedule: str
    warmup_steps: int
    decay_steps: int


class Parallelism(NamedTuple):
    """How ranks divide the model, its state and a batch.

    chunks: the pipeline stages on each rank.
    balances: whether shares of a batch follow the ranks' speeds.
    """

    axes: Sizes
    micro_batches: int
    pipeline_schedule: str
    chunks: int
    zero: int
    recompute: bool
    balances: bool


class ReductionSettings(NamedTuple):
    """How losses and gradients are summed over ranks.

    loss: "mean" or "sum" over a batch.
    algorithm: the all-reduce algorithm.
    overlap: "auto", "always" or "never".
    bucket_bytes: None to choose it from the layout of the ranks.
    """

    loss: str
    algorithm: str
    overlap: str
    bucket_bytes: int | None


class StrategySettings(NamedTuple):
    """How replicas agree.

    name: as for --strategy.
    values: the options of its row in STRATEGIES.
    """

    name: str
    values: Mapping[str, Any]

    @property
    def is_sync(self) -> bool:
        """Whether all ranks sum their gradients in each step."""
        return self.name == "sync"

    @property
    def has_servers(self) -> bool:
        """Whether gradients go to parameter servers."""
        return strategies.has_servers(self.name)


class CompressionSettings(NamedTuple):
    """How gradients are compressed.

    codec: as for --compress; "auto" only while a plan is made.
    exceptions: (pattern, codec) pairs for arrays whose names match the pattern.
    smallest: arrays with fewer elements than this are sent uncompressed.
    fixed_micro_batch: the samples that "reproducible" computes together; 0 for other codecs.
    """

    codec: str
    exceptions: tuple[tuple[str, str], ...]
    warmup_steps: int
    smallest: int
    error_feedback: bool
    seed: int
    fixed_micro_batch: int

    @property
    def all_codecs(self) -> tuple[str, ...]:
        """The codec, and those of the exceptions."""
        return (self.codec, *(codec for _, codec in self.exceptions))

    def with_codec(self, codec: str) -> CompressionSettings:
        """Return the settings with this codec, which must not be "reproducible".

        Without compression there are no exceptions.
        """
        return self._replace(
            codec=codec, exceptions=() if codec == "none" else self.exceptions, fixed_micro_batch=0
        )


class RobustSettings(NamedTuple):
    """The rule that combines the ranks' gradients in place of their mean."""

    rule: str
    momentum: float


class GuardSettings(NamedTuple):
    """The detection of silent data corruption.

    every: the steps between checked steps.
    action: "stop" or "drop".
    own_model, own_optimizer: whether they are the user's, and so may be random.
    seed: seeds the global generators while a user's model computes.
    """

    every: int
    action: str
    own_model: bool
    own_optimizer: bool
    seed: int


class Failures(NamedTuple):
    """What a run does when ranks fail or stall.

    elastic: "never", "shrink" or "grow".
    mirrors_shards: whether another rank has a copy of each shard of the optimizer's state.
    stall_timeout_s: None to keep the communicator's timeout.
    """

    elastic: str
    spare_ranks: int
    mirrors_shards: bool
    stall_timeout_s: float | None

    @property
    def is_elastic(self) -> bool:
        """Whether the run continues after ranks fail."""
        return self.elastic != "never"


class Checkpointing(NamedTuple):
    """When a run writes checkpoints.

    every_steps: the interval; 0 to write only at the end.
    keep: how many of the newest checkpoints are kept.
    signals: the signals on which the run writes a checkpoint and exits.
    """

    every_steps: int
    keep: int
    signals: tuple[str, ...]


class EarlyStopping(NamedTuple):
    """Which epoch's checkpoint is kept, and when a run stops early.

    keep_best: the metric whose best epoch keeps its checkpoint.
    patience: the epochs without improvement after which the run stops.
    """

    keep_best: str | None = None
    patience: int | None = None


class Outputs(NamedTuple):
    """The files of a run, except for checkpoints.

    is_range_test: whether it is a run of --find-lr.
    """

    folder: Path
    monitoring: Monitoring
    plot: bool
    trace_file: Path | None
    is_range_test: bool


class ReportSettings(NamedTuple):
    """What progress lines and the summary say about a run.

    prints_each_epoch: False for a small table, which trains for hundreds of epochs.
    carbon_intensity: in grams of CO2 per kWh.
    """

    seed: int
    lr: float
    is_guarded: bool
    prints_each_epoch: bool
    carbon_intensity: float | None


class TextSample(NamedTuple):
    """The text that a language model generates after training. `data` names the tokenizer."""

    tokens: int
    seed: int
    data: DataSettings
