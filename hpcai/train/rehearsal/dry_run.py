"""Rehearsals of a run: --dry-run prints what would be trained, and --find-lr searches for a learning rate.

A rehearsal does not write, lock or change any part of a run.
"""

from __future__ import annotations

import contextlib
import dataclasses
import statistics
from collections.abc import Iterator
from itertools import islice
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.comm.background import Background
from hpcai.comm.communicator import Communicator
from hpcai.core import log
from hpcai.core.text import counted, duration
from hpcai.core.xp import Array, namespace
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.errors import NonFiniteError, UsageError
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.nn.shapes import forward_with_zeros
from hpcai.ops.gpu import device
from hpcai.parallel.mesh import sizes
from hpcai.strategies import named as strategies
from hpcai.strategies.sharded import memory_bytes
from hpcai.train.builders import class_weights, parts
from hpcai.train.builders import device as placement
from hpcai.train.checkpoints import initial_weights, places, resume
from hpcai.train.options import remarks
from hpcai.train.options.options import Options
from hpcai.train.rehearsal import lr_finder
from hpcai.train.replica import Replica, new_replica
from hpcai.train.reporting import outputs
from hpcai.train.setup import auto_compress, data, kept_zeros, memory_check
from hpcai.train.step import train_step
from hpcai.train.training import batch_of, sample_buffer

TIMED_STEPS = 6
"""The number of steps that --dry-run times. The first step does not count, since it loads the kernels."""

MAX_LISTED_LAYERS = 60
"""The largest number of layers that are listed."""


def run(options: Options, comm: Communicator) -> None:
    """Carry out --dry-run or --find-lr, on all ranks. Collective. Raises: UsageError, DataError, CheckpointError."""
    try:
        _rehearse(options, comm)
    except MemoryError as error:
        raise memory_check.out_of_memory(options, 0, error) from None


def _rehearse(options: Options, comm: Communicator) -> None:
    options = placement.resolve(options, comm)
    options, dataset = data.load_checked(options, comm, comm.size)
    dataset = class_weights.resolve(options, dataset, comm)
    comm.on_root(lambda: places.require_checkpoint(options))
    if options.find_lr:
        comm.on_root(lambda: outputs.require_writable(options))
    options = kept_zeros.resolve(options, comm)
    layers, activation_bytes = list[LayerSummary](), 0
    if options.find_lr:
        memory_check.require(options, dataset, comm)
    else:
        layers, activation_bytes = _layers_if_memory_suffices(options, dataset, comm)
    options = auto_compress.resolve(options, dataset, comm)
    # Ranks that do not wait for each other have no common step time, so a rehearsal makes synchronous steps.
    options = dataclasses.replace(options, strategy=strategies.synchronous_equivalent(options), pulls="exact")
    replica = new_replica(options, dataset, comm, resume.cut(options, comm), bucket_bytes=resume.bucket_bytes(options, comm))
    if options.find_lr:
        if options.weights:
            initial_weights.initialize(options, replica, comm)
        lr_finder.report(options, _range_test(options, dataset, replica), comm)
    else:
        _describe(options, dataset, replica, comm, layers, activation_bytes)


def _layers_if_memory_suffices(options: Options, dataset: Dataset, comm: Communicator) -> tuple[list[LayerSummary], int]:
    """Return the model's layers and the estimated bytes of a rank's activations. Allocates no replica. Collective.

    Raises: UsageError, on all ranks, if the predicted memory exceeds the free memory. Rank 0 prints the prediction first.
    """
    need = memory_check.predict(options, dataset, comm)
    problem = memory_check.shortage(options, need, comm)
    if not problem:  # listing the layers allocates one layer's parameters, so it waits until they are known to fit
        layers = comm.on_root(lambda: layer_summaries(parts.build_model(options, dataset), dataset))
        activation_bytes = estimate_activation_bytes(options, dataset, layers, comm.size)
        need = need._replace(by_use=need.by_use | {memory_check.ACTIVATIONS: activation_bytes})
        problem = memory_check.shortage(options, need, comm)
        if not problem:
            return layers, activation_bytes
    comm.on_root(lambda: _print_prediction(options, need))
    raise UsageError(problem)


def estimate_activation_bytes(options: Options, dataset: Dataset, layers: list[LayerSummary], ranks: int) -> int:
    """Return an estimate of the activations that a rank holds at once. It errs on the low side, since it can refuse a run."""
    axes = sizes(options.mesh, ranks)
    samples = -(-min(options.batch, dataset.train_samples) // (axes.dp * options.micro_batches))
    if options.compress == "reproducible":
        samples = min(samples, options.fixed_micro_batch)
    outputs = [layer.elements for layer in layers]
    elements = max(outputs) if options.recompute else sum(outputs) // axes.pp
    return samples * elements * (8 if options.dtype == "f64" else 4) // axes.tp


def _steps(options: Options, dataset: Dataset, replica: Replica) -> Iterator[tuple[Array, Array, int, int]]:
    """Yield the inputs of each step, without end: x, target, samples of the global batch, and the step's number."""
    samples = min(options.batch, dataset.train_samples)
    dataset = placement.to_device(dataset, namespace(replica.params))
    rows, step = sample_buffer(dataset, samples, replica), 0
    while True:
        yield *batch_of(dataset, options, replica, step, rows), step
        step += 1


def _range_test(options: Options, dataset: Dataset, replica: Replica) -> list[lr_finder.RateTrial]:
    """Train fresh parameters while the learning rate grows; return the loss at each rate. Collective."""
    finder = lr_finder.RangeTest()
    for x, target, count, step in _steps(options, dataset, replica):
        with contextlib.suppress(NonFiniteError):
            report = train_step(replica, x, target, count, step, finder.lr)
            if finder.record(report.loss_sum / report.targets):
                continue
        return finder.tried
    raise AssertionError("steps have no end")


def _describe(
    options: Options, dataset: Dataset, replica: Replica, comm: Communicator, layers: list[LayerSummary], activation_bytes: int
) -> None:
    """Print what would be trained, then time some steps. Collective. Raises: the errors of a run before its first step."""
    progress = resume.restored(options, replica)
    if progress is None:
        comm.on_root(places.folder_of(options).require_free)
        replica.strategy.restored(replica.state)
    done, total = 0 if progress is None else progress.step, parts.total_steps(options, dataset)
    by_use = comm.allreduce_object(persistent_bytes(replica), _larger_by_use)
    by_use[memory_check.ACTIVATIONS] = activation_bytes
    comm.on_root(lambda: _print_plan(options, dataset, replica, layers, by_use, done, total))
    times = [_step_seconds(replica, *inputs) for inputs in islice(_steps(options, dataset, replica), TIMED_STEPS)]
    with replica.agreed():  # waits for exchanges that are still under way
        step_s = float(comm.allreduce(np.array([statistics.median(times[1:])]), "max")[0])
        comm.on_root(lambda: _print_time(step_s, max(0, total - done)))


def _larger_by_use(a: dict[str, int], b: dict[str, int]) -> dict[str, int]:
    return {use: max(a[use], b[use]) for use in a}


def persistent_bytes(replica: Replica) -> dict[str, int]:
    """Return the bytes that this rank keeps from step to step, by their use."""
    arrays = [(entry, entry.array.nbytes) for entry in replica.persistent() if entry.array is not None]
    frozen = {device.address(x): x.nbytes for layer in (replica.base.params if replica.base else ()) for x in layer.values()}
    return memory_bytes(replica.buffers) | {
        "frozen parameters": sum(frozen.values()),
        "compression": sum(size for entry, size in arrays if entry.name.startswith(("memory", "residual", "owed", "reducer."))),
        "strategy": sum(size for entry, size in arrays if entry.name.startswith("outer.") or entry.name == "replica.public"),
        "copies of shards": sum(size for entry, size in arrays if entry.placement == "mirror"),
    }


def _print_plan(
    options: Options,
    dataset: Dataset,
    replica: Replica,
    layers: list[LayerSummary],
    by_use: dict[str, int],
    done: int,
    total: int,
) -> None:
    """Print the remarks on options, the layers, the memory and other facts, and the number of steps. On rank 0."""
    per_epoch = sharding.steps_per_epoch(dataset.train_samples, options.batch)
    arrays = [slot.name for slot in replica.whole.layout.slots]
    for remark in remarks.at_start(
        options, replica.mesh.sizes, dataset.train_samples, per_epoch, total, dataset.validates, arrays
    ):
        log.notice(remark)
    print("\n".join(_table(layers)))
    for name, text in _facts(options, dataset, replica, by_use):
        _print_fact(name, text)
    resumed = f", {done:,} of them done, by {options.resume if options.resume != 'auto' else options.run_dir}" if done else ""
    _print_fact("steps", f"{total:,} ({per_epoch:,} an epoch{resumed})")


def _print_prediction(options: Options, need: memory_check.MemoryNeed) -> None:
    _print_fact("model", f"{options.model}, {need.elements:,} parameters, {options.dtype}")
    _print_fact("memory of a rank", _memory_text(need.by_use))
    print("no step was made: this is more than the free memory", flush=True)


def _print_time(step_s: float, steps_left: int) -> None:
    remaining = f"{duration(steps_left * step_s)} for {counted(steps_left, 'step')}, without evaluation and checkpoints"
    _print_fact("time", f"{1e3 * step_s:.2f} ms a step, measured over {TIMED_STEPS - 1}; {remaining}")
    print("nothing was written: leave --dry-run out to train", flush=True)


def _print_fact(name: str, text: str) -> None:
    print(f"  {name:<16}  {text}", flush=True)


def _memory_text(by_use: dict[str, int]) -> str:
    uses = ", ".join(f"{use} {nbytes / 2**20:,.1f}" for use, nbytes in by_use.items() if nbytes)
    return f"{sum(by_use.values()) / 2**20:,.1f} MiB: {uses}"


def _step_seconds(replica: Replica, x: Array, target: Array, count: int, step: int) -> float:
    begin = perf_counter()
    train_step(replica, x, target, count, step, 1e-9)
    return perf_counter() - begin


class LayerSummary(NamedTuple):
    """A layer: its name, the shape and number of elements of its output for one sample, and its number of parameters."""

    name: str
    shape: tuple[int, ...]
    elements: int
    parameters: int


def layer_summaries(model: Model, dataset: Dataset) -> list[LayerSummary]:
    """Return the model's layers, from a forward pass on one sample of zeros. Only one layer's parameters are in memory at a time,
    since the whole model may not fit into a rank's memory.
    """
    shapes: list[tuple[int, ...]] = []
    x = np.zeros((1, *dataset.shape), np.int64 if dataset.context else np.float32)
    for layer, cache in zip(model.layers, models.caches(model), strict=True):
        cache["moment"] = None
        x = forward_with_zeros(layer, cache, x)
        shapes.append(x.shape)

    counts = [
        sum(int(np.prod(parameter.shape)) for parameter in layer.parameters.values()) * (not layer.shares_parameters_with)
        for layer in model.layers
    ]
    return [
        LayerSummary(layer.name, shape[1:], int(np.prod(shape)), count)
        for layer, shape, count in zip(model.layers, shapes, counts, strict=True)
    ]


def _table(layers: list[LayerSummary]) -> list[str]:
    """Return a table with a row for each layer; of many layers, the first ones."""
    rows = [("layer", "output", "parameters")]
    rows += [
        (layer.name, " x ".join(map(str, layer.shape)) or "1", f"{layer.parameters:,}") for layer in layers[:MAX_LISTED_LAYERS]
    ]
    if len(layers) > MAX_LISTED_LAYERS:
        more = layers[MAX_LISTED_LAYERS:]
        rows.append((f"and {len(more)} more", "", f"{sum(layer.parameters for layer in more):,}"))
    widths = [max(len(row[i]) for row in rows) for i in range(3)]
    return [f"  {a:<{widths[0]}}  {b:<{widths[1]}}  {c:>{widths[2]}}" for a, b, c in rows]


def _facts(options: Options, dataset: Dataset, replica: Replica, by_use: dict[str, int]) -> Iterator[tuple[str, str]]:
    """Yield the names and texts of the facts about model, data and ranks."""
    whole = sum(int(np.prod(p.whole or p.shape)) for p in models.parameters(replica.whole).values())
    frozen = "" if replica.base is None else f" in adapters and {replica.base.elements:,} frozen ones"
    yield "model", f"{replica.whole.name}, {whole:,} parameters{frozen}, {options.dtype}"
    yield "memory of a rank", _memory_text(by_use)
    classes = f", {counted(dataset.classes, 'class', 'classes')}" if dataset.classes else ""
    held = f", {dataset.validating.test_samples:,} for validation" if dataset.validates else ""
    shape = " x ".join(map(str, dataset.shape))
    parts = f"{counted(dataset.train_samples, 'training sample')} of {shape}{classes}, {dataset.test_samples:,} for testing{held}"
    yield "data", f"{dataset.name}: {parts}"
    axes = ", ".join(f"{name}={count}" for name, count in replica.mesh.sizes._asdict().items())
    yield "ranks", f"{replica.mesh.world.size} ({axes}; {replica.mesh.world.transport.describe()})"
    if device_words := device.describe(namespace(replica.params)):
        yield "device", device_words
    yield "gradients", _gradient_exchange(options, replica)


def _gradient_exchange(options: Options, replica: Replica) -> str:
    """Describe how the gradients of data-parallel ranks are combined."""
    dp = replica.mesh.dp
    if dp.size == 1:
        return "not sent: there is one data-parallel rank"
    if not replica.role.lockstep:
        size = f"{replica.params.nbytes / 2**20:,.1f} MiB"
        return f"not sent: with --strategy {options.strategy} replicas exchange {size} of parameters"
    shards = f", --zero {options.zero}" if options.zero else ""
    if options.zero > 1:
        return f"reduce-scatter while backward computes them{shards}"
    if replica.role.servers:
        coded = f", --compress {options.compress}" if options.compress != "none" else ""
        return f"pushed to {counted(replica.role.servers, 'server')}, {replica.buffers.grads.nbytes / 2**20:,.1f} MiB{coded}"
    how = f"--compress {options.compress}" if options.compress != "none" else "reduce-scatter" if options.zero else "all-reduce"
    where = "through shared memory" if dp.shares_memory and options.allreduce_algorithm in ("auto", "node") else "by messages"
    overlapped = ", during backward" if isinstance(replica.carrier, Background) and replica.mesh.only_dp else ""
    size = f"{replica.buffers.grads.nbytes / 2**20:,.1f} MiB"
    return f"{how} {where}, {size} in {counted(len(replica.buckets), 'bucket')}{overlapped}{shards}"
