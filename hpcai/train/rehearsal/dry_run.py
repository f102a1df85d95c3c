"""Trial runs: --dry-run prints what would be trained, and --find-lr searches for a learning rate.

A trial run does not write, lock or change any part of a real run.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterator
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.comm import Background, Communicator
from hpcai.core import log
from hpcai.core.integers import ceil_div
from hpcai.core.text import counted, duration
from hpcai.core.xp import Array, namespace
from hpcai.data.dataset import Dataset
from hpcai.errors import NonFiniteError, UsageError
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.nn.shapes import forward_with_zeros
from hpcai.nn.table import LANGUAGE
from hpcai.ops.gpu import device
from hpcai.strategies.named import synchronous_equivalent
from hpcai.strategies.sharded import memory_bytes
from hpcai.train.builders import device as placement
from hpcai.train.builders import parts
from hpcai.train.checkpoints import initial_weights, resume
from hpcai.train.options.options import Options
from hpcai.train.planning import files, resolve
from hpcai.train.rehearsal import lr_finder
from hpcai.train.replica import Replica
from hpcai.train.reporting import outputs
from hpcai.train.reporting.reporter import remarks_on
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import memory_check
from hpcai.train.step import train_step
from hpcai.train.training import load_batch, sample_buffer

TIMED_STEPS = 6
"""The number of steps that --dry-run times.

The first step does not count, since it loads the kernels.
"""

MAX_LISTED_LAYERS = 60
"""The maximum number of layers that are listed."""

TIMING_LR = 1e-9
"""The learning rate of the timed steps: so small that they cannot diverge."""

COMPRESSION_STATE = ("memory", "residual", "owed", "reducer.")
"""How the names of compression's persistent arrays begin (see strategies/wrappers/compressed.py).

The first three are the error-feedback residuals of a rank, of a node, and of a chunk's owner. The
last is a reducer's own state.
"""

OUTER_STATE = "outer."
"""How the names of the persistent arrays of local SGD's outer step and of --robust begin."""

GOSSIP_STATE = "replica.public"
"""The name of the persistent array with the public copy of the parameters in compressed gossip."""


def run(options: Options, comm: Communicator) -> None:
    """Run --dry-run or --find-lr, on all ranks. Collective.

    Raises: UsageError, DataError, CheckpointError.
    """
    settings = TrainingSettings.of(files.complete_on_root(options, comm), comm.size)
    try:
        _rehearse(settings, comm)
    except MemoryError as error:
        raise memory_check.out_of_memory(settings, 0, error) from None


def _rehearse(settings: TrainingSettings, comm: Communicator) -> None:
    """Plan the run and build its replica; then search for a learning rate, or describe the run.

    Collective.
    """
    settings, dataset = resolve.draft(settings, comm)
    finds_lr = settings.find_lr
    comm.on_root(settings.origins.folder.require_checkpoint)
    if finds_lr:
        comm.on_root(lambda: outputs.require_writable(settings))
    settings = resolve.with_kept_zeros(settings, comm)
    layers = list[LayerSummary]()
    activation_bytes = 0
    if finds_lr:
        memory_check.require(settings, dataset, comm)
    else:
        layers, activation_bytes = _layers_if_memory_suffices(settings, dataset, comm)
    settings = resolve.with_codec(settings, dataset, comm)
    # Ranks must be synchronous to have one step time.
    settings = settings.replace(strategy=synchronous_equivalent(settings.strategy), pulls="exact")
    replica = resume.replica_for(settings, dataset, comm)
    if finds_lr:
        if settings.weights:
            initial_weights.initialize(settings.weights, replica, comm)
        tried = _range_test(replica)
        comm.on_root(lambda: lr_finder.report(tried, settings))
    else:
        _describe(replica, layers, activation_bytes)


def _layers_if_memory_suffices(
    settings: TrainingSettings, dataset: Dataset, comm: Communicator
) -> tuple[list[LayerSummary], int]:
    """Return the model's layers and the estimated bytes of a rank's activations.

    Allocates no replica. Collective.

    Raises: UsageError, on all ranks, if the predicted memory exceeds the free memory. Rank 0 prints
        the prediction first.
    """
    need = memory_check.predict_with_samples(settings, dataset, comm)
    problem = memory_check.shortage(settings, need, comm)
    if not problem:
        # Listing the layers allocates one layer's parameters, so check first that they fit.
        layers = comm.on_root(
            lambda: layer_summaries(parts.build_model(settings, dataset), dataset)
        )
        activation_bytes = estimate_activation_bytes(settings, dataset, layers)
        need = need._replace(by_use=need.by_use | {memory_check.ACTIVATIONS: activation_bytes})
        problem = memory_check.shortage(settings, need, comm)
        if not problem:
            return layers, activation_bytes
    comm.on_root(lambda: _print_prediction(settings.model, settings.dtype, need))
    raise UsageError(problem)


def estimate_activation_bytes(
    settings: TrainingSettings, dataset: Dataset, layers: list[LayerSummary]
) -> int:
    """Return an estimate of the activations that a rank holds at once.

    It errs on the low side, since it can refuse a run.
    """
    axes = settings.axes
    batch = settings.full_batch
    samples = ceil_div(batch, axes.dp * settings.micro_batches)
    if settings.exact_micro_batch:
        samples = min(samples, settings.exact_micro_batch)
    layer_elements = [layer.elements for layer in layers]
    elements = max(layer_elements) if settings.recompute else sum(layer_elements) // axes.pp
    splits_rows = settings.model in LANGUAGE
    nbytes = samples * elements * settings.compute_dtype.itemsize
    return nbytes // axes.tp if splits_rows else nbytes


def _steps(replica: Replica) -> Iterator[tuple[Array, Array, int, int]]:
    """Yield (x, target, global batch size, step) for each step, without end."""
    max_samples = replica.settings.full_batch
    dataset = placement.to_device(replica.dataset, namespace(replica.params))
    buffer = sample_buffer(dataset, max_samples, replica)
    for step in itertools.count():
        yield *load_batch(dataset, replica, step, buffer), step


def _range_test(replica: Replica) -> list[lr_finder.RateTrial]:
    """Train fresh parameters while the learning rate grows; return the loss at each rate.

    Collective.
    """
    finder = lr_finder.RangeTest()
    for x, target, samples, step in _steps(replica):
        try:
            report = train_step(replica, x, target, samples, step, finder.lr)
        except NonFiniteError:
            break
        if not finder.record(report.loss_sum / report.targets):
            break
    return finder.tried


def _describe(replica: Replica, layers: list[LayerSummary], activation_bytes: int) -> None:
    """Print what would be trained, then time some steps. Collective.

    Raises: the errors of a run before its first step.
    """
    settings = replica.settings
    comm = replica.mesh.world
    progress = resume.restored(replica)
    if progress is None:
        comm.on_root(settings.origins.folder.require_free)
        replica.strategy.restored(replica.state)
    steps_done = 0 if progress is None else progress.step
    bytes_by_use = comm.allreduce_object(persistent_bytes(replica), _max_by_use)
    bytes_by_use[memory_check.ACTIVATIONS] = activation_bytes
    comm.on_root(lambda: _print_plan(replica, layers, bytes_by_use, steps_done))
    step_times_s = [
        _step_seconds(replica, *inputs) for inputs in itertools.islice(_steps(replica), TIMED_STEPS)
    ]
    with replica.agreed():  # waits for exchanges that are still under way
        step_s = float(comm.allreduce(np.array([statistics.median(step_times_s[1:])]), "max")[0])
        comm.on_root(lambda: _print_time(step_s, max(0, settings.total_steps - steps_done)))


def _max_by_use(a: dict[str, int], b: dict[str, int]) -> dict[str, int]:
    return {use: max(a[use], b[use]) for use in a}


def persistent_bytes(replica: Replica) -> dict[str, int]:
    """Return the bytes that this rank keeps from step to step, by their use."""
    compression_bytes = 0
    strategy_bytes = 0
    mirror_bytes = 0  # backup copies of other ranks' shards
    for entry in replica.persistent():
        if entry.array is None:  # a counter
            continue
        # An entry's name tells which part of training owns it.
        if entry.name.startswith(COMPRESSION_STATE):
            compression_bytes += entry.array.nbytes
        if entry.name.startswith(OUTER_STATE) or entry.name == GOSSIP_STATE:
            strategy_bytes += entry.array.nbytes
        if entry.placement == "mirror":
            mirror_bytes += entry.array.nbytes
    frozen_bytes = {}  # by address, so that tied parameters count once
    if replica.base:  # the frozen model of a LoRA run
        for layer in replica.base.params:
            for array in layer.values():
                frozen_bytes[device.address(array)] = array.nbytes
    return memory_bytes(replica.buffers) | {
        "frozen parameters": sum(frozen_bytes.values()),
        "compression": compression_bytes,
        "strategy": strategy_bytes,
        "copies of shards": mirror_bytes,
    }


def _print_plan(
    replica: Replica, layers: list[LayerSummary], bytes_by_use: dict[str, int], steps_done: int
) -> None:
    """Print the remarks on options, the layers, the memory and the steps. Call it on rank 0."""
    settings = replica.settings
    for remark in remarks_on(replica):
        log.notice(remark)
    print("\n".join(_table(layers)))
    for name, text in _facts(replica, bytes_by_use):
        _print_fact(name, text)
    folder = settings.origins.folder
    resumed = ""
    if steps_done:
        source = folder.run_dir if folder.resume == "auto" else folder.resume
        resumed = f", {steps_done:,} of them done, by {source}"
    _print_fact("steps", f"{settings.total_steps:,} ({settings.per_epoch:,} an epoch{resumed})")


def _print_prediction(model: str, dtype: str, need: memory_check.MemoryNeed) -> None:
    _print_fact("model", f"{model}, {need.elements:,} parameters, {dtype}")
    _print_fact("memory of a rank", _memory_text(need.by_use))
    print("no step was made: this is more than the free memory", flush=True)


def _print_time(step_s: float, steps_left: int) -> None:
    """Print the measured time of a step, and the time that the remaining steps would take."""
    remaining = (
        f"{duration(steps_left * step_s)} for {counted(steps_left, 'step')}, without evaluation "
        "and checkpoints"
    )
    _print_fact(
        "time", f"{1e3 * step_s:.2f} ms a step, measured over {TIMED_STEPS - 1}; {remaining}"
    )
    print("nothing was written: leave --dry-run out to train", flush=True)


def _print_fact(name: str, text: str) -> None:
    print(f"  {name:<16}  {text}", flush=True)


def _memory_text(by_use: dict[str, int]) -> str:
    uses = ", ".join(f"{use} {nbytes / 2**20:,.1f}" for use, nbytes in by_use.items() if nbytes)
    return f"{sum(by_use.values()) / 2**20:,.1f} MiB: {uses}"


def _step_seconds(replica: Replica, x: Array, target: Array, batch: int, step: int) -> float:
    """Make a training step, and return its seconds. Collective."""
    started = perf_counter()
    train_step(replica, x, target, batch, step, TIMING_LR)
    return perf_counter() - started


class LayerSummary(NamedTuple):
    """A row of the table of layers. `shape` and `elements` describe its output for one sample."""

    name: str
    shape: tuple[int, ...]
    elements: int
    parameters: int


def layer_summaries(model: Model, dataset: Dataset) -> list[LayerSummary]:
    """Return the model's layers, from a forward pass on one sample of zeros.

    Only one layer's parameters are in memory at a time, since the full model may not fit into a
    rank's memory.
    """
    summaries = []
    x = np.zeros((1, *dataset.shape), np.int64 if dataset.context else np.float32)
    for layer, cache in zip(model.layers, models.caches(model), strict=True):
        cache["moment"] = None  # no position in a training batch: the layer runs as in evaluation
        x = forward_with_zeros(layer, cache, x)
        count = sum(int(np.prod(parameter.shape)) for parameter in layer.parameters.values())
        if layer.shares_parameters_with:  # they are counted there
            count = 0
        summaries.append(LayerSummary(layer.name, x.shape[1:], int(np.prod(x.shape)), count))
    return summaries


def _table(layers: list[LayerSummary]) -> list[str]:
    """Return a table with a row for each layer; of many layers, the first ones."""
    rows = [("layer", "output", "parameters")]
    rows += [
        (layer.name, " x ".join(map(str, layer.shape)) or "1", f"{layer.parameters:,}")
        for layer in layers[:MAX_LISTED_LAYERS]
    ]
    if len(layers) > MAX_LISTED_LAYERS:
        more = layers[MAX_LISTED_LAYERS:]
        rows.append((f"and {len(more)} more", "", f"{sum(layer.parameters for layer in more):,}"))
    name_width, shape_width, count_width = (
        max(map(len, column)) for column in zip(*rows, strict=True)
    )
    return [
        f"  {name:<{name_width}}  {shape:<{shape_width}}  {count:>{count_width}}"
        for name, shape, count in rows
    ]


def _facts(replica: Replica, by_use: dict[str, int]) -> Iterator[tuple[str, str]]:
    """Yield the names and texts of the facts about model, data and ranks."""
    settings = replica.settings
    dataset = replica.dataset
    model = f"{replica.full_model.name}, {parts.count_parameters(replica.full_model):,} parameters"
    if replica.base is not None:
        model += f" in adapters and {replica.base.elements:,} frozen ones"
    yield "model", f"{model}, {settings.dtype}"
    yield "memory of a rank", _memory_text(by_use)

    shape = " x ".join(map(str, dataset.shape))
    data = f"{dataset.name}: {counted(dataset.train_samples, 'training sample')} of {shape}"
    if dataset.classes:
        data += f", {counted(dataset.classes, 'class', 'classes')}"
    data += f", {dataset.test_samples:,} for testing"
    if dataset.validates:
        data += f", {dataset.validating.test_samples:,} for validation"
    yield "data", data

    axes = ", ".join(f"{name}={count}" for name, count in replica.mesh.sizes._asdict().items())
    yield "ranks", f"{replica.mesh.world.size} ({axes}; {replica.mesh.world.transport.describe()})"
    device_description = device.describe(namespace(replica.params))
    if device_description:
        yield "device", device_description
    yield "gradients", _gradient_exchange(settings.strategy, settings.compress, replica)


def _gradient_exchange(strategy: str, codec: str, replica: Replica) -> str:
    """Describe how the gradients of data-parallel ranks are combined."""
    dp = replica.mesh.dp
    if dp.size == 1:
        return "not sent: there is one data-parallel rank"
    if not replica.role.lockstep:
        size = f"{replica.params.nbytes / 2**20:,.1f} MiB"
        return f"not sent: with --strategy {strategy} replicas exchange {size} of parameters"
    shards = f", --zero {replica.settings.zero}" if replica.settings.zero else ""
    compression = f", --compress {codec}" if codec != "none" else ""
    if replica.settings.zero > 1:
        return f"reduce-scatter while backward computes them{shards}{compression}"
    size = f"{replica.buffers.grads.nbytes / 2**20:,.1f} MiB"
    if replica.role.servers:
        return f"pushed to {counted(replica.role.servers, 'server')}, {size}{compression}"

    if codec != "none":
        collective = f"--compress {codec}"
    elif replica.settings.zero:
        collective = "reduce-scatter"
    else:
        collective = "all-reduce"
    in_shared_memory = dp.shares_memory and replica.settings.allreduce_algorithm in ("auto", "node")
    transport = "through shared memory" if in_shared_memory else "by messages"
    text = f"{collective} {transport}, {size} in {counted(len(replica.buckets), 'bucket')}"
    if isinstance(replica.executor, Background) and replica.mesh.only_dp:
        text += ", during backward"
    return text + shards
