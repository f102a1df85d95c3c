"""The settings of a run: its checked options, and what follows from them."""

from __future__ import annotations

import dataclasses
import sys
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from hpcai.common import choices
from hpcai.common.integers import ceil_div
from hpcai.common.xp import DTYPES
from hpcai.data import sharding
from hpcai.data.options import DataOptions
from hpcai.data.validation import Validation
from hpcai.nn.table import MODELS, SPARSE
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.parallel import mesh
from hpcai.run.folder import RunFolder
from hpcai.run.queue.continuation import IN_REQUEUE
from hpcai.run.queue.folder_start import FolderStart
from hpcai.run.sinks import Monitoring
from hpcai.strategies import named as strategies
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.options import compatibility, defaults
from hpcai.train.options.defaults import suits_fcn
from hpcai.train.options.options import SMALL_TABLE, Options

if TYPE_CHECKING:
    from hpcai.nn.lora import Adapters


@dataclasses.dataclass(frozen=True, kw_only=True)
class TrainingSettings(Options):
    """The options with their defaults. planning/resolve.py fits them to device and data.

    Attributes:
        origins: the run's folder, and the checkpoints that it reads.
        ranks: how many ranks train.
        train_samples: 0 until the data are read.
        max_micro_batch: the most samples of a micro-batch, if that decides `micro_batches`; else 0.
        start: what a real start does with the folder.
    """

    model: str
    lr: float
    run_dir: str
    pipeline_chunks: int

    origins: Origins
    ranks: int
    train_samples: int
    max_micro_batch: int = 0
    start: FolderStart | None = None

    @classmethod
    def of(cls, options: Options, ranks: int = 1, train_samples: int = 0) -> Self:
        """Return the settings of exactly these options. Reads no file."""
        values: dict[str, Any] = options.by_name() | {
            "lr": defaults.default_lr(options.optimizer) if options.lr is None else options.lr,
            "run_dir": options.run_dir or "runs",
            "pipeline_chunks": options.pipeline_chunks or 1,
            # A real start has decided by now. A dry run or a check is no requeue.
            "resume": "never" if options.resume == IN_REQUEUE else options.resume,
        }
        folder = RunFolder(Path(values["run_dir"]), options.checkpoint_dir, values["resume"])
        origins = Origins(folder, options.weights, options.teacher)
        return cls(**values, origins=origins, ranks=ranks, train_samples=train_samples)

    def for_ranks(self, ranks: int) -> Self:
        """Return the settings for this number of data-parallel ranks.

        With parameter servers at least one rank stays a worker, and a single rank needs no server.
        """
        settings = self.replace(ranks=ranks, mesh="")
        if self.max_micro_batch:
            settings = settings.replace(**settings.micro_batches_of(self.max_micro_batch))
        if not strategies.has_servers(self.strategy):
            return settings
        if ranks == 1:
            return settings.replace(strategy="sync", redundancy=0)
        return settings.replace(servers=min(self.servers, ranks - 1))

    def micro_batches_of(self, max_size: int) -> dict[str, int]:
        """Return by name the settings for micro-batches of up to so many samples.

        If the ranks divide the batch, all micro-batches are equally large.
        """
        dp, _, pp = self.axes
        samples = ceil_div(self.batch, dp)
        size = min(max_size, samples)
        while self.batch % dp == 0 and samples % size:
            size -= 1
        count = compatibility.micro_batch_count(self, samples, size, pp)
        return {"micro_batches": count, "max_micro_batch": max_size}

    def with_codec(self, codec: str) -> Self:
        """Return the settings with this codec. Without compression no layer has another."""
        exceptions = () if codec == "none" else self.compress_layers
        return self.replace(compress=codec, compress_layers=exceptions)

    @cached_property
    def axes(self) -> mesh.Sizes:
        """The mesh. Raises: UsageError if --mesh does not fit the ranks."""
        return mesh.sizes(self.mesh, self.ranks)

    @cached_property
    def per_epoch(self) -> int:
        """The steps of an epoch."""
        return sharding.steps_per_epoch(self.train_samples, self.batch)

    @property
    def total_steps(self) -> int:
        """The steps of the whole run."""
        return min(self.steps or sys.maxsize, (self.epochs or sys.maxsize) * self.per_epoch)

    @property
    def full_batch(self) -> int:
        """The samples of a global batch, unless it ends an epoch."""
        return min(self.batch, self.train_samples)

    @cached_property
    def exact_micro_batch(self) -> int:
        """The samples that --compress reproducible computes together; 0 for other codecs."""
        return self.fixed_micro_batch if self.compress == "reproducible" else 0

    @property
    def folder(self) -> Path:
        """The folder that the run writes into."""
        return Path(self.run_dir)

    @property
    def own_model(self) -> bool:
        """Whether the user supplies the model."""
        return self.model not in MODELS

    @property
    def own_optimizer(self) -> bool:
        """Whether the user supplies the optimizer."""
        return self.optimizer not in OPTIMIZERS

    @property
    def is_sync(self) -> bool:
        """Whether all ranks sum their gradients in each step."""
        return self.strategy == "sync"

    @property
    def is_elastic(self) -> bool:
        """Whether the run continues after ranks fail."""
        return self.elastic != "never"

    @property
    def is_half(self) -> bool:
        """Whether parameters are stored in 16 bits."""
        return self.dtype in ("bf16", "f16")

    @property
    def storage_dtype(self) -> np.dtype:
        """The type in which parameters are stored and sent."""
        return np.dtype(DTYPES[self.dtype])

    @property
    def compute_dtype(self) -> np.dtype:
        """The type of sums and of the optimizer's state."""
        return np.dtype(np.float32) if self.is_half else self.storage_dtype

    @property
    def strategy_values(self) -> dict[str, Any]:
        """The options of the strategy's row in STRATEGIES."""
        return choices.values(strategies.row(self.strategy), self)

    @property
    def adapters(self) -> Adapters:
        """Those of --lora-rank, which must be given."""
        from hpcai.nn.lora import Adapters

        assert self.lora_rank is not None
        alpha = self.lora_alpha or 2.0 * self.lora_rank
        return Adapters(self.lora_rank, alpha, self.lora_targets, convolutions=self.model == "fcn")

    @property
    def monitoring(self) -> Monitoring:
        """Where metrics go."""
        return Monitoring(
            self.metrics_file, self.metrics_textfile, self.metrics_port, self.tensorboard
        )

    @property
    def reading(self) -> DataOptions:
        """How the data are read: columns, windows and the validation split."""
        validation = None
        if self.validation is not None:
            validation = Validation(self.validation, self.seed)
        validation_if_small = None
        if "validation" in (self.auto_options or ()):
            validation_if_small = Validation(SMALL_TABLE["validation"], self.seed)
        return DataOptions(
            label=self.label_column,
            ignore=self.ignore_columns,
            context=self.context,
            categorical=self.categorical_columns,
            task=self.task,
            validation=validation,
            hash_bits=self.hash_bits if self.model in SPARSE else 0,
            impute=self.impute,
            columns=self.columns,
            missing=self.missing_values,
            decimal=self.decimal,
            encoding=self.encoding,
            has_header=not self.no_header,
            group=self.group_column,
            time=self.time_column,
            weight=self.weight_column,
            validation_if_small=validation_if_small,
            sample_dim=self.sample_dim,
            lead=self.lead or 0,
            convolves=self.model == "fcn"
            or ("model" in (self.auto_options or ()) and suits_fcn(self)),
            inputs=self.input_columns,
            target_scale=self.target_scale,
            test_fraction=self.test_fraction,
        )
