"""An estimate of the activations that a rank holds at once, in training and in evaluation."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import NamedTuple

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.nn import chunked, grouped, models
from hpcai.nn.models import Model
from hpcai.nn.shapes import forward_with_zeros
from hpcai.nn.table import ModelSpec
from hpcai.nn.transformer import Transformer
from hpcai.parallel import schedules, stages
from hpcai.parallel.predictor import BATCH_SIZE, MAX_ELEMENTS
from hpcai.parallel.schedules import InFlight
from hpcai.parallel.stages import Cut
from hpcai.train.settings import TrainingSettings

KERNEL_SCORES = 192
"""The rows of scores that a CPU's attention kernel holds, beside six arrays of one head."""

KERNEL_COPIES = 6
"""How often that scratch was measured in memory: glibc is slow to reuse aligned allocations."""

TEACHER_LOGITS = 6
"""The arrays as large as the logits that the loss holds with a teacher."""

SCORE_ARRAYS = 8
"""The arrays of scores that numpy holds in the backward of attention with a window or a cap."""


class LayerSummary(NamedTuple):
    """A layer: its output for one sample, its parameters, and the elements that it caches."""

    name: str
    shape: tuple[int, ...]
    elements: int
    parameters: int
    cached: int


class StageActivations(NamedTuple):
    """The elements of a pipeline stage or a group of layers, for one sample on one rank.

    kept: from forward to backward.
    inputs: the same with --recompute.
    deferred: the layers' gradients, if those of the weights are computed later.
    constant: those that do not grow with the samples, such as rotary tables.
    group: the most that one group keeps, which --recompute holds for a moment.
    working: the most that a layer needs besides, while it computes.
    scratch: the same, but not growing with the samples.
    """

    kept: int = 0
    inputs: int = 0
    deferred: int = 0
    constant: int = 0
    group: int = 0
    working: int = 0
    scratch: int = 0


class SampleActivations(NamedTuple):
    """The activations of a model on a mesh.

    stages: of all ranks of a pipeline, in the model's order; empty if they are unknown.
    shape: of a language model.
    """

    stages: tuple[StageActivations, ...] = ()
    shape: Transformer | None = None


def layer_summaries(model: Model, dataset: Dataset) -> list[LayerSummary]:
    """Return the model's layers, from a forward pass on one sample of zeros.

    Only one layer's parameters are in memory at a time, since the full model may not fit into a
    rank's memory.
    """
    summaries = []
    x = np.zeros((1, *dataset.shape), np.int64 if dataset.context else np.float32)
    # By address, so that an array counts once. They stay alive, so that no address is reused.
    seen: dict[int, Array] = {}
    for layer, cache in zip(model.layers, models.caches(model), strict=True):
        cache["moment"] = None  # no position in a training batch: the layer runs as in evaluation
        x = forward_with_zeros(layer, cache, x)
        count = sum(prod(parameter.shape) for parameter in layer.parameters.values())
        if layer.shares_parameters_with:  # they are counted there
            count = 0
        arrays = {one.ctypes.data: one for one in cache.values() if isinstance(one, np.ndarray)}
        cached = sum(array.nbytes // 4 for at, array in arrays.items() if at not in seen)
        seen |= arrays
        summaries.append(LayerSummary(layer.name, x.shape[1:], prod(x.shape), count, cached))
    return summaries


def of_layers(model: Model, dataset: Dataset, stage_count: int = 1) -> SampleActivations:
    """Return the activations of any model, from what its layers cache.

    Its stages will be cut by measured times, so they are taken as equal.
    """
    layers = layer_summaries(model, dataset)
    groups = [layers[span] for span in stages.groups(model)]
    stage = StageActivations(
        kept=sum(layer.cached for layer in layers) // stage_count,
        inputs=sum(group[-1].elements for group in groups) // stage_count,
        deferred=sum(layer.elements for layer in layers if layer.parameters) // stage_count,
        group=max(sum(layer.cached for layer in group) for group in groups),
        working=3 * max(layer.elements for layer in layers),
    )
    return SampleActivations((stage,) * stage_count)


def of_transformer(settings: TrainingSettings, dataset: Dataset, cut: Cut) -> SampleActivations:
    """Return the activations of a gpt or a llama, for which a forward pass could take hours."""
    shape = ModelSpec.from_options(settings).transformer(dataset.classes)
    rows = shape.context * shape.width
    own_rows = rows // settings.axes.tp
    embedding = StageActivations(deferred=rows, working=2 * rows)
    block = [_attention(settings, shape, dataset.is_packed), _mlp(settings, shape)]
    head = StageActivations(rows + own_rows, rows + own_rows, own_rows, working=3 * rows)
    groups = [embedding, *block * shape.layers, head]
    spans = cut or [[0, len(groups)]]
    return SampleActivations(tuple(_joined(groups[start:stop]) for start, stop in spans), shape)


def _attention(settings: TrainingSettings, shape: Transformer, is_packed: bool) -> StageActivations:
    """Return the activations of a block's attention branch."""
    config = shape.architecture
    on_host = settings.device != "cuda"
    kv_heads = ceil_div(shape.kv_heads, settings.axes.tp)
    heads = kv_heads * shape.group_size
    queries = heads * shape.head_width
    qkv = queries + 2 * kv_heads * shape.head_width
    rotated = 3 * queries if on_host else qkv  # on a CPU each query head has its key and value
    normed = qkv if config.head_norm else 0
    angles = shape.head_width if shape.family == "llama" else 0
    kept = rotated + queries + heads + normed
    if is_packed and on_host:  # each conversation has its own output and rotary table
        kept += queries + angles
        angles = 0
    scratch = KERNEL_COPIES * shape.context * (6 * shape.head_width + KERNEL_SCORES) * on_host
    if on_host and (config.score_cap or 0 < config.window < shape.context):
        at_once = min(grouped.QUERIES_AT_ONCE, shape.context)
        sees_all = not config.window or (config.score_cap and config.full_blocks)
        keys = shape.context if sees_all else min(shape.context, config.window + at_once)
        scratch = SCORE_ARRAYS * heads * at_once * keys
    branch = _branch(settings, shape, kept, deferred=qkv + normed, working=rotated + qkv + queries)
    return branch._replace(constant=shape.context * angles, scratch=scratch)


def _mlp(settings: TrainingSettings, shape: Transformer) -> StageActivations:
    """Return the activations of a block's MLP branch."""
    units = ceil_div(shape.hidden_width, settings.axes.tp)
    up = units if shape.family == "gpt" else 2 * units
    return _branch(settings, shape, kept=up + units, deferred=up, working=up + units)


def _branch(
    settings: TrainingSettings, shape: Transformer, kept: int, deferred: int, working: int
) -> StageActivations:
    """Return a residual branch whose inner layers have so many elements for each token."""
    rows = shape.context * shape.width
    own_rows = rows // settings.axes.tp  # outside the matmuls, tensor-parallel ranks split rows
    norms = 2 if shape.architecture.post_norms else 1
    around = rows + norms * own_rows + 2 * shape.context * (settings.lora_rank or 0)
    # Otherwise the shortcut's gradient is the same array as the last matmul's.
    shortcut = own_rows if settings.axes.tp > 1 or shape.dropout else 0
    return StageActivations(
        kept=shape.context * kept + around,
        inputs=own_rows,
        deferred=shape.context * deferred + around + shortcut,
        group=shape.context * kept + around,
        working=shape.context * working + 3 * rows,
    )


def _joined(groups: Sequence[StageActivations]) -> StageActivations:
    """Return the activations of groups that run one after another."""
    return StageActivations(
        kept=sum(one.kept for one in groups),
        inputs=sum(one.inputs for one in groups),
        deferred=sum(one.deferred for one in groups),
        constant=sum(one.constant for one in groups),
        group=max(one.group for one in groups),
        working=max(one.working for one in groups),
        scratch=max(one.scratch for one in groups),
    )


def evaluation_batch(dataset: Dataset) -> int:
    """Return the samples of a batch in evaluation."""
    elements = max(prod(dataset.shape), dataset.outputs * dataset.targets_a_sample)
    return max(1, min(BATCH_SIZE // dataset.targets_a_sample, MAX_ELEMENTS // elements))


def rank_bytes(
    settings: TrainingSettings,
    dataset: Dataset,
    sample: SampleActivations,
    pp_rank: int | None = None,
) -> int:
    """Return the peak on this rank of the pipeline; by default on the one that has most."""
    axes = settings.axes
    if not sample.stages:
        return 0
    if pp_rank is None:
        return max(rank_bytes(settings, dataset, sample, rank) for rank in range(axes.pp))
    on_host = settings.device != "cuda"
    chunks = sample.stages[pp_rank :: axes.pp]
    local = _joined(chunks)
    moments = _in_flight(settings, pp_rank)

    samples = ceil_div(settings.full_batch, axes.dp * settings.micro_batches)
    if settings.exact_micro_batch:
        samples = min(samples, settings.exact_micro_batch)
    held = max(_held(chunks, moment, settings.recompute) for moment in moments)
    training = samples * (held + local.working)
    held_out = min(dataset.test_samples, settings.eval_samples or dataset.test_samples)
    evaluated = min(evaluation_batch(dataset), ceil_div(held_out, axes.dp))
    evaluation = evaluated * local.working

    shape = sample.shape
    if shape is not None and pp_rank == axes.pp - 1:
        window = shape.context * ceil_div(shape.tokens, axes.tp)
        generated = _head_elements(settings, shape, window) if settings.sample_bytes else 0
        evaluation += max(_chunk_of_logits(settings, shape, evaluated), generated)
        if settings.teacher or settings.private:  # no chunks, and the gradients stay until backward
            gradients = max(moment.by_chunk[-1] for moment in moments)
            training += (gradients + (TEACHER_LOGITS if settings.teacher else 1)) * samples * window
        else:
            training += _chunk_of_logits(settings, shape, samples)

    # cupy's pool does not join the blocks of a step for the longer batches of an evaluation.
    is_reused = on_host or evaluated <= samples
    elements = max(training, evaluation) if is_reused else training + evaluation
    elements += elements // 16  # the padding and the holes of the pool
    itemsize = (settings.compute_dtype if on_host else settings.storage_dtype).itemsize
    fixed = local.constant + local.scratch
    if shape is not None and pp_rank == 0 and not on_host and not settings.lora_rank:
        # A GPU adds to the embedding's gradient through a copy.
        is_added = settings.zero < 2 and (settings.micro_batches > 1 or shape.tied)
        fixed += is_added * ceil_div(shape.tokens, axes.tp) * shape.width
    return elements * itemsize + fixed * settings.compute_dtype.itemsize


def _in_flight(settings: TrainingSettings, pp_rank: int) -> set[InFlight]:
    """Return the moments of a step at which a rank's memory may peak."""
    pp = settings.axes.pp
    micros = settings.micro_batches
    if settings.private:
        return {InFlight((micros,), deferred=micros)}
    if pp == 1:
        return {InFlight((1,))}
    schedule = settings.pipeline_schedule
    return schedules.in_flight(schedule, pp, micros, settings.pipeline_chunks)[pp_rank]


def _held(chunks: Sequence[StageActivations], moment: InFlight, recomputes: bool) -> int:
    """Return the elements that wait for backward, for each sample of a micro-batch."""
    counts = list(zip(moment.by_chunk, chunks, strict=True))
    kept = sum(count * chunk.kept for count, chunk in counts)
    if not recomputes:
        return kept + moment.deferred * chunks[0].deferred
    inputs = sum(count * chunk.inputs for count, chunk in counts)
    return min(kept, inputs + max(chunk.group for chunk in chunks))


def _chunk_of_logits(settings: TrainingSettings, shape: Transformer, samples: int) -> int:
    """Return the elements that the head needs for a chunk of these samples' rows."""
    on_gpu = settings.device == "cuda"
    columns = ceil_div(shape.tokens, settings.axes.tp)
    rows = chunked.rows_of_chunk(samples * shape.context, columns, on_gpu)
    return _head_elements(settings, shape, rows * columns)


def _head_elements(settings: TrainingSettings, shape: Transformer, logits: int) -> int:
    """Return the elements that the head needs for so many logits."""
    elements = 3 * logits if shape.architecture.logit_cap else logits
    if settings.is_half:  # a GPU evaluates a copy in f32, and a CPU rounds through one in 16 bits
        elements += 2 * logits if settings.device == "cuda" else logits // 2
    return elements
