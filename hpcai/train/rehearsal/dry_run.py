"""Trial runs: --dry-run prints what would be trained, and --find-lr searches for a learning rate.

A trial run does not write, lock or change any part of a real run.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterator
from time import perf_counter

from hpcai.comm import Background, Communicator
from hpcai.common import log, memory
from hpcai.common.text import counted, duration
from hpcai.common.xp import Array, namespace
from hpcai.data.dataset import Dataset
from hpcai.errors import NonFiniteError, UsageError
from hpcai.nn.gpt_model import gpt
from hpcai.nn.llama_model import llama
from hpcai.nn.table import LANGUAGE, ModelSpec
from hpcai.ops.gpu import device
from hpcai.strategies.named import synchronous_equivalent
from hpcai.train.builders import device as placement
from hpcai.train.builders import parts
from hpcai.train.checkpoints import initial_weights, resume
from hpcai.train.options.options import Options
from hpcai.train.planning import files, resolve
from hpcai.train.rehearsal import lr_finder, sizing
from hpcai.train.replica import Replica
from hpcai.train.reporting import outputs
from hpcai.train.reporting.reporter import remarks_on
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import memory_account, memory_check
from hpcai.train.setup.activations import LayerSummary, layer_summaries
from hpcai.train.setup.memory_account import CHECKPOINT, PROCESS, Account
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


def run(options: Options, comm: Communicator) -> None:
    """Run --dry-run or --find-lr, on all ranks. Collective.

    Raises: UsageError, DataError, CheckpointError.
    """
    options = files.complete_on_root(options, comm)
    other_ranks = sizing.ranks_of(options, comm.size)
    settings = TrainingSettings.of(options, other_ranks or comm.size)
    try:
        if other_ranks:
            _size_other_job(settings, comm)
        else:
            _rehearse(settings, comm)
    except MemoryError as error:
        raise memory_check.out_of_memory(settings, 0, error) from None


def _size_other_job(settings: TrainingSettings, comm: Communicator) -> None:
    """Print the memory of a job on other ranks than the launched ones. Collective.

    Raises: UsageError, on all ranks, if it does not fit.
    """
    facts, problem = sizing.size(settings, comm)
    if comm.rank == 0:
        for name, text in facts.items():
            _print_fact(name, text)
        print("no step was made: the job was only sized", flush=True)
    if problem:
        raise UsageError(problem)


def _rehearse(settings: TrainingSettings, comm: Communicator) -> None:
    """Plan the run and build its replica; then search for a learning rate, or describe the run.

    Collective.
    """
    settings, dataset = resolve.draft(settings, comm)
    finds_lr = settings.find_lr
    comm.on_root(settings.origins.folder.require_checkpoint)
    if finds_lr:
        comm.on_root(lambda: outputs.require_writable(settings, dataset))
    settings = resolve.with_kept_zeros(settings, comm)
    account = {}
    if finds_lr:
        memory_check.require(settings, dataset, comm)
    else:
        account = _account_if_memory_suffices(settings, dataset, comm)
    settings = resolve.with_codec(settings, dataset, comm)
    # Ranks must be synchronous to have one step time.
    settings = settings.replace(strategy=synchronous_equivalent(settings.strategy), pulls="exact")
    replica = resume.replica_for(settings, dataset, comm)
    if finds_lr:
        initial_weights.initialize(settings.weights, replica, comm)
        tried = _range_test(replica)
        comm.on_root(lambda: lr_finder.report(tried, settings))
    else:
        _describe(replica, account)


def _account_if_memory_suffices(
    settings: TrainingSettings, dataset: Dataset, comm: Communicator
) -> Account:
    """Return a rank's predicted memory. Allocates no replica. Collective.

    Raises: UsageError, on all ranks, if it exceeds the free memory. Rank 0 prints it first.
    """
    need = memory_check.predict(settings, dataset, comm)
    account = need.by_use
    if settings.device == "cpu":
        node = comm.split_by_node().allgather_object(account)
        image_bytes = memory_account.checkpoint_bytes(settings, node, memory.available())
        process_bytes = memory.resident() + memory_account.KERNEL_BYTES
        account = account | {CHECKPOINT: image_bytes, PROCESS: process_bytes}
    if need.problem:
        elements = need.sizes.trained + need.sizes.frozen
        largest = comm.allreduce_object(account, memory_account.larger)
        comm.on_root(lambda: _print_prediction(settings, elements, largest))
        raise UsageError(need.problem)
    return account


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


def _describe(replica: Replica, predicted: Account) -> None:
    """Print what would be trained, then time some steps. Collective.

    Raises: the errors of a run before its first step.
    """
    settings = replica.settings
    comm = replica.mesh.world
    layers = comm.on_root(lambda: _layers(settings, replica.dataset), slow=True)
    progress = resume.restored(replica)
    if progress is None:
        comm.on_root(settings.origins.folder.require_free)
        initial_weights.initialize(None, replica, comm)
    steps_done = 0 if progress is None else progress.step
    account = comm.allreduce_object(
        predicted | memory_account.counted(replica), memory_account.larger
    )
    comm.on_root(lambda: _print_plan(replica, layers, account, steps_done))
    step_times_s = []
    for inputs in itertools.islice(_steps(replica), TIMED_STEPS):
        started = perf_counter()
        train_step(replica, *inputs, TIMING_LR)
        step_times_s.append(perf_counter() - started)
    with replica.agreed():  # waits for exchanges that are still under way
        step_s = comm.allreduce(float(statistics.median(step_times_s[1:])), "max")
        comm.on_root(lambda: _print_time(step_s, max(0, settings.total_steps - steps_done)))


def _print_plan(
    replica: Replica, layers: list[LayerSummary], account: Account, steps_done: int
) -> None:
    """Print the remarks on options, the layers, the memory and the steps. Call it on rank 0."""
    settings = replica.settings
    for remark in remarks_on(replica):
        log.notice(remark)
    print("\n".join(_table(layers)))
    for name, text in _facts(replica, account):
        _print_fact(name, text)
    folder = settings.origins.folder
    resumed = ""
    if steps_done:
        source = folder.run_dir if folder.resume == "auto" else folder.resume
        resumed = f", {steps_done:,} of them done, by {source}"
    _print_fact("steps", f"{settings.total_steps:,} ({settings.per_epoch:,} an epoch{resumed})")


def _print_prediction(settings: TrainingSettings, elements: int, account: Account) -> None:
    _print_fact("model", f"{settings.model}, {elements:,} parameters, {settings.dtype}")
    _print_fact("memory of a rank", memory_account.describe(account))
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


def _layers(settings: TrainingSettings, dataset: Dataset) -> list[LayerSummary]:
    """Return the full model's layers. A language model computes a single token for that."""
    if settings.model not in LANGUAGE:
        return layer_summaries(parts.build_model(settings, dataset), dataset)
    shape = ModelSpec.from_options(settings).transformer(dataset.classes).with_context(1)
    model = gpt(shape) if shape.family == "gpt" else llama(shape)
    return layer_summaries(model, dataset._replace(shape=(1,)))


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


def _facts(replica: Replica, account: Account) -> Iterator[tuple[str, str]]:
    """Yield the names and texts of the facts about model, data and ranks."""
    settings = replica.settings
    dataset = replica.dataset
    model = f"{replica.full_model.name}, {parts.count_parameters(replica.full_model):,} parameters"
    if replica.base is not None:
        model += f" in adapters and {replica.base.elements:,} frozen ones"
    yield "model", f"{model}, {settings.dtype}"
    yield "memory of a rank", memory_account.describe(account)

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
