"""An estimate of the activations that a rank holds at once, in training and in evaluation."""

from __future__ import annotations

from math import prod
from typing import NamedTuple

import numpy as np

from hpcai.core.integers import ceil_div
from hpcai.core.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.nn import chunked, models
from hpcai.nn.models import Model
from hpcai.nn.shapes import forward_with_zeros
from hpcai.nn.transformer import Transformer
from hpcai.parallel import stages
from hpcai.parallel.predictor import BATCH_SIZE, MAX_ELEMENTS
from hpcai.train.settings import TrainingSettings


class LayerSummary(NamedTuple):
    """A layer: its output for one sample, its parameters, and the elements that it caches."""

    name: str
    shape: tuple[int, ...]
    elements: int
    parameters: int
    cached: int


class SampleActivations(NamedTuple):
    """The elements for one sample, on one tensor-parallel rank.

    kept: from forward to backward, in all layers.
    recomputed: the same with --recompute.
    working: while a few layers compute.
    logits: of one row, if the head runs in chunks.
    """

    kept: int = 0
    recomputed: int = 0
    working: int = 0
    logits: int = 0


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


def of_layers(model: Model, dataset: Dataset) -> SampleActivations:
    """Return the activations of any model, from what its layers cache."""
    layers = layer_summaries(model, dataset)
    groups = [layers[span] for span in stages.groups(model)]
    group_outputs = sum(group[-1].elements for group in groups)
    largest_group = max(sum(layer.cached for layer in group) for group in groups)
    kept = sum(layer.cached for layer in layers)
    working = 3 * max(layer.elements for layer in layers)
    return SampleActivations(kept, min(kept, group_outputs + largest_group), working)


def of_transformer(shape: Transformer, tp: int) -> SampleActivations:
    """Return the activations of a gpt or a llama, for which a forward pass could take hours."""
    heads = shape.heads * shape.head_width
    # Queries, keys, values and their output; the MLP's activation, and what its gradient needs.
    split = 4 * heads + (2 if shape.family == "gpt" else 3) * shape.hidden_width
    if shape.architecture.head_norm:
        split += heads + shape.kv_heads * shape.head_width
    norm_inputs = (4 if shape.architecture.post_norms else 2) * shape.width
    gathered = 2 * shape.width
    block = shape.context * ((split + norm_inputs) // tp + gathered)
    branch_inputs = shape.context * 2 * shape.layers * shape.width // tp
    return SampleActivations(
        kept=shape.layers * block,
        recomputed=branch_inputs + block,
        working=2 * block // 3,
        logits=ceil_div(shape.tokens, tp),
    )


def evaluation_batch(dataset: Dataset) -> int:
    """Return the samples of a batch in evaluation."""
    elements = max(prod(dataset.shape), dataset.outputs * dataset.targets_a_sample)
    return max(1, min(BATCH_SIZE // dataset.targets_a_sample, MAX_ELEMENTS // elements))


def rank_bytes(settings: TrainingSettings, dataset: Dataset, sample: SampleActivations) -> int:
    """Return the bytes on the rank that has most: the first of a pipeline."""
    axes = settings.axes
    samples = ceil_div(settings.full_batch, axes.dp * settings.micro_batches)
    if settings.exact_micro_batch:
        samples = min(samples, settings.exact_micro_batch)
    in_flight = min(axes.pp, settings.micro_batches)
    if settings.private or (axes.pp > 1 and settings.pipeline_schedule == "gpipe"):
        in_flight = settings.micro_batches
    kept = sample.recomputed if settings.recompute else sample.kept
    elements = samples * in_flight * kept // axes.pp

    # Longer batches of an evaluation do not fit into the memory that the steps have freed.
    evaluated = min(evaluation_batch(dataset), ceil_div(dataset.test_samples, axes.dp))
    for count in {samples, max(samples, evaluated)}:
        rows = count * dataset.targets_a_sample
        if settings.teacher or settings.private:  # all logits, and their gradient
            rows *= 2
        elif sample.logits:
            rows = chunked.rows_of_chunk(rows, sample.logits, on_gpu=settings.device != "cpu")
        elements += count * sample.working + rows * sample.logits
    dtype = settings.compute_dtype if settings.device == "cpu" else settings.storage_dtype
    return elements * dtype.itemsize
