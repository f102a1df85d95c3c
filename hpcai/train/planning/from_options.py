"""Sort resolved options into the groups of a plan. No function here does I/O or communicates."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np

from hpcai.core import choices
from hpcai.core.options import flag
from hpcai.core.text import counted
from hpcai.data import sharding, sources
from hpcai.data.dataset import Dataset
from hpcai.data.options import DataOptions
from hpcai.data.validation import Validation
from hpcai.errors import UsageError
from hpcai.nn.lora import Adapters
from hpcai.nn.pruning import fraction_and_group
from hpcai.nn.table import SPARSE, ModelSpec
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.parallel import mesh
from hpcai.run.folder import RunFolder
from hpcai.run.sinks import Monitoring
from hpcai.strategies import named as strategies
from hpcai.strategies.wrappers.pruned import PruningPlan
from hpcai.train import groups
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.options import compatibility, defaults
from hpcai.train.options.options import SMALL_TABLE, Options
from hpcai.train.options.own_name import is_own, own_object
from hpcai.train.options.record import OptionsRecord
from hpcai.train.plan import TrainingPlan

PRUNING_STEPS = 20
"""The approximate number of pruning steps if --prune-every is not given."""


def plan_of(
    options: Options, dataset: Dataset, ranks: int, opened: Origins | None = None
) -> TrainingPlan:
    """Return the plan of a run with exactly these options on this number of training ranks.

    Args:
        opened: the `origins` of these options, if they have been read already.
    Raises: UsageError.
    """
    total = total_steps(options, dataset)
    return TrainingPlan(
        origins=opened or origins(options),
        data=data(options),
        batching=batching(options),
        total_steps=total,
        model=model(options),
        lora=lora(options),
        teacher=teacher(options),
        compute=compute(options),
        optimizer=optimizer(options),
        lr=learning_rate(options),
        pruning=pruning(options, total),
        privacy=dict(options.private) if options.private else None,
        parallelism=parallelism(options, ranks),
        reduction=reduction(options),
        strategy=strategy(options),
        compression=compression(options),
        robust=robust(options),
        guard=guard(options),
        failures=failures(options),
        checkpointing=groups.Checkpointing(
            options.checkpoint_steps, options.keep_checkpoints, options.signals
        ),
        early_stopping=early_stopping(options),
        outputs=outputs(options),
        reports=reports(options),
        text_sample=text_sample(options),
        record=OptionsRecord(options),
    )


def origins(options: Options) -> Origins:
    """Return the places of the run and of the checkpoints that it reads."""
    folder = RunFolder(Path(options.run_dir or "runs"), options.checkpoint_dir, options.resume)
    return Origins(folder, options.weights, options.teacher)


def data(options: Options) -> groups.DataSettings:
    """Return which samples the run reads, and how."""
    table_flags = [flag(name) for name in sources.TABLE_OPTIONS if getattr(options, name)]
    if options.model in SPARSE:
        table_flags.append(f"--model {options.model}")
    dtype = np.float64 if options.dtype == "f64" else np.float32
    return groups.DataSettings(
        source=str(options.data),
        own=own_object(options.data),
        folder=options.data_dir,
        tokenizer=options.tokenizer,
        reading=_reading(options),
        loader=groups.LoaderSettings(dtype, options.data_memory, options.skip_broken),
        table_flags=tuple(table_flags),
        is_private=bool(options.private),
        for_own_model=is_own(options.model or ""),
    )


def _reading(options: Options) -> DataOptions:
    """Return the options for reading the data: columns, windows and the validation split."""
    validation = None
    if options.validation is not None:
        validation = Validation(options.validation, options.seed)
    validation_if_small = None
    if "validation" in (options.auto_options or ()):
        validation_if_small = Validation(SMALL_TABLE["validation"], options.seed)
    return DataOptions(
        label=options.label_column,
        ignore=options.ignore_columns,
        context=options.context,
        categorical=options.categorical_columns,
        task=options.task,
        validation=validation,
        hash_bits=options.hash_bits if options.model in SPARSE else 0,
        impute=options.impute,
        columns=options.columns,
        missing=options.missing_values,
        decimal=options.decimal,
        encoding=options.encoding,
        has_header=not options.no_header,
        group=options.group_column,
        time=options.time_column,
        weight=options.weight_column,
        validation_if_small=validation_if_small,
        sample_dim=options.sample_dim,
        lead=options.lead or 0,
        convolves=options.model == "fcn" or "model" in (options.auto_options or ()),
    )


def batching(options: Options) -> groups.Batching:
    """Return how the samples of a step are drawn."""
    return groups.Batching(
        options.batch,
        options.seed,
        options.augment,
        channels_first=options.image_channels == "first",
    )


def total_steps(options: Options, dataset: Dataset) -> int:
    """Return the number of steps of a whole run."""
    per_epoch = sharding.steps_per_epoch(dataset.train_samples, options.batch)
    max_steps = options.steps or sys.maxsize
    max_epochs = options.epochs or sys.maxsize
    return min(max_steps, max_epochs * per_epoch)


def model(options: Options) -> groups.ModelSettings:
    """Return the settings of the model."""
    assert options.model is not None
    return groups.ModelSettings(
        name=str(options.model),
        builtin=None if is_own(options.model) else ModelSpec.from_options(options),
        own=own_object(options.model),
        seed=options.seed,
        has_class_weights=options.class_weights is not None,
        is_private=bool(options.private),
    )


def lora(options: Options) -> groups.LoraSettings | None:
    """Return the settings of --lora-rank."""
    if options.lora_rank is None:
        return None
    alpha = options.lora_alpha or 2.0 * options.lora_rank
    adapters = Adapters(options.lora_rank, alpha, options.lora_targets)
    return groups.LoraSettings(adapters, options.tokenizer, shares_base=options.elastic == "never")


def teacher(options: Options) -> groups.TeacherSettings | None:
    """Return the settings of --teacher."""
    if options.teacher is None:
        return None
    return groups.TeacherSettings(options.teacher, options.temperature, options.teacher_weight)


def compute(options: Options) -> groups.Compute:
    """Return the device and the precision."""
    formats = (options.dtype, options.pulls, options.compress, options.compress_layers)
    return groups.Compute(
        device=options.device,
        dtype=options.dtype,
        tf32=options.tf32,
        quantize=options.quantize,
        uses_bf16=any("bf16" in str(value) for value in formats),
        cpu_only_options="" if options.device == "cpu" else compatibility.cpu_only_options(options),
    )


def optimizer(options: Options) -> groups.OptimizerSettings:
    """Return the settings of the optimizer."""
    values = {}
    if not is_own(options.optimizer):
        values = choices.values(OPTIMIZERS[options.optimizer], options)
    values.pop("lr", None)
    prunes = options.prune not in (None, "keep")
    return groups.OptimizerSettings(
        name=str(options.optimizer),
        own=own_object(options.optimizer),
        values=values,
        clip_norm=options.clip_norm,
        tracks_movement=prunes and options.prune_importance == "movement",
    )


def learning_rate(options: Options) -> groups.LearningRate:
    """Return the schedule of the learning rate."""
    peak = defaults.default_lr(options.optimizer) if options.lr is None else options.lr
    return groups.LearningRate(
        peak, options.lr_schedule, options.lr_warmup_steps, options.lr_decay_steps
    )


def pruning(options: Options, total: int) -> PruningPlan | None:
    """Return the pruning plan of --prune for a run of `total` steps.

    Raises: UsageError if the run is too short for the plan.
    """
    prune = options.prune
    begin = options.prune_begin
    if prune is None:
        return None
    if prune == "keep":
        return PruningPlan(0.0, arrays=options.prune_arrays, held=True)
    fraction, group = fraction_and_group(prune)
    end = begin + max(0, total - begin) // 2 if options.prune_end is None else options.prune_end
    if end >= total:
        flag_to_change = "--prune-begin" if options.prune_end is None else "--prune-end"
        raise UsageError(
            f"--prune {prune} is reached after {counted(end, 'step')}, but the run ends after "
            f"{counted(total, 'step')}; give {flag_to_change} an earlier step, or train longer"
        )
    return PruningPlan(
        fraction=fraction,
        begin=begin,
        end=end,
        every=options.prune_every or max(1, (end - begin) // PRUNING_STEPS),
        ranking=options.prune_ranking,
        arrays=options.prune_arrays,
        held=options.weights is not None,
        among=group,
    )


def parallelism(options: Options, ranks: int) -> groups.Parallelism:
    """Return how the ranks divide the work. Raises: UsageError if --mesh does not fit them."""
    return groups.Parallelism(
        axes=mesh.sizes(options.mesh, ranks),
        micro_batches=options.micro_batches,
        pipeline_schedule=options.pipeline_schedule,
        chunks=options.pipeline_chunks or 1,
        zero=options.zero,
        recompute=options.recompute,
        balances=options.balance == "auto",
    )


def reduction(options: Options) -> groups.ReductionSettings:
    """Return how losses and gradients are summed."""
    return groups.ReductionSettings(
        options.loss_reduction, options.allreduce_algorithm, options.overlap, options.bucket_bytes
    )


def strategy(options: Options) -> groups.StrategySettings:
    """Return the strategy with the values of its row."""
    return groups.StrategySettings(
        options.strategy, choices.values(strategies.row(options.strategy), options)
    )


def compression(options: Options) -> groups.CompressionSettings:
    """Return how gradients are compressed."""
    return groups.CompressionSettings(
        codec=options.compress,
        exceptions=options.compress_layers,
        warmup_steps=options.compress_warmup_steps,
        smallest=options.compress_smallest,
        error_feedback=not options.no_error_feedback,
        seed=options.seed,
        fixed_micro_batch=options.fixed_micro_batch if options.compress == "reproducible" else 0,
    )


def robust(options: Options) -> groups.RobustSettings | None:
    """Return the settings of --robust."""
    if options.robust is None:
        return None
    return groups.RobustSettings(options.robust, options.robust_momentum)


def guard(options: Options) -> groups.GuardSettings | None:
    """Return the settings of --guard."""
    if not options.guard:
        return None
    return groups.GuardSettings(
        every=options.guard_every,
        action=options.guard_action,
        own_model=is_own(options.model or ""),
        own_optimizer=is_own(options.optimizer),
        seed=options.seed,
    )


def failures(options: Options) -> groups.Failures:
    """Return what the run does when ranks fail or stall."""
    return groups.Failures(
        options.elastic, options.spare_ranks, bool(options.redundancy), options.stall_timeout
    )


def early_stopping(options: Options) -> groups.EarlyStopping:
    """Return the settings of --keep-best and --patience."""
    return groups.EarlyStopping(options.keep_best, options.patience)


def outputs(options: Options) -> groups.Outputs:
    """Return the files that the run writes."""
    return groups.Outputs(
        folder=Path(options.run_dir or "runs"),
        monitoring=Monitoring(
            options.metrics_file,
            options.metrics_textfile,
            options.metrics_port,
            options.tensorboard,
        ),
        plot=options.plot,
        trace_file=Path(options.trace_file) if options.trace_file else None,
        is_range_test=options.find_lr,
    )


def reports(options: Options) -> groups.ReportSettings:
    """Return what the reports say about the run."""
    return groups.ReportSettings(
        seed=options.seed,
        lr=learning_rate(options).peak,
        is_guarded=options.guard,
        prints_each_epoch="epochs" not in (options.auto_options or ()),
        carbon_intensity=options.carbon_intensity,
    )


def text_sample(options: Options) -> groups.TextSample | None:
    """Return the settings of --sample-bytes."""
    if not options.sample_bytes:
        return None
    return groups.TextSample(options.sample_bytes, options.seed, data(options))
