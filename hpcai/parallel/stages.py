"""Cuts a model into pipeline stages, between groups of layers, and assigns them to ranks."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Sequence
from math import prod
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.text import counted
from hpcai.common.xp import Array, namespace
from hpcai.errors import UsageError
from hpcai.nn import models
from hpcai.nn.layers import Layer
from hpcai.nn.models import Model
from hpcai.nn.transformer import Transformer
from hpcai.ops.gpu import device
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Stages

REPEATS = 3


class LayerGroup(NamedTuple):
    """Layers that stay in one stage.

    Attributes:
        seconds: the measured time of forward and backward.
        entering, leaving: the shapes of one sample's input and output.
    """

    span: slice
    seconds: float
    entering: tuple[int, ...]
    leaving: tuple[int, ...]


def groups(model: Model) -> list[slice]:
    """Return the spans of layers that no stage divides.

    A span keeps together:
    - a residual branch and its sum;
    - layers whose names are equal up to the first "/";
    - a layer without parameters and the layer before it (at the start, the layer after it).
    """
    starts: list[int] = []
    i = 0
    layers = model.layers
    while i < len(layers):
        end = _residual_end(layers, i)
        if end is not None:
            starts.append(i)
            i = end + 1
            continue
        joins_previous = i > 0 and (
            _prefix(layers[i]) == _prefix(layers[i - 1]) or not layers[i].parameters
        )
        if not joins_previous:
            starts.append(i)
        i += 1
    if len(starts) > 1 and not any(layer.parameters for layer in layers[: starts[1]]):
        end = _residual_end(layers, starts[1])
        if len(starts) == 2 and end and layers[end + 1 :]:
            starts.append(end + 1)  # else an fcn's checkpoint could not go on in a pipeline
        else:
            del starts[1]  # a first group without parameters joins the second
    return [slice(a, b) for a, b in itertools.pairwise([*starts, len(layers)])]


def _residual_end(layers: Sequence[Layer], i: int) -> int | None:
    """Return the index of the last layer that shares layer i's cache, if there is one."""
    for j in reversed(range(i, len(layers))):
        if layers[j].shares_cache_with == layers[i].name:
            return j
    return None


def _prefix(layer: Layer) -> str:
    return layer.name.partition("/")[0]


def measure(model: Model, x: Array, dtype: np.dtype) -> list[LayerGroup]:
    """Time each group of layers on a micro-batch x, without optimizer and loss.

    Equal groups are timed only once. If ranks split layers, these ranks must call together.
    """
    samples = len(x)
    timings = {}
    layer_groups = []
    for span in groups(model):
        layers = model.layers[span]
        names = " ".join(re.sub(r"\d+", "", layer.name) for layer in layers)
        shapes = [(p.shape, p.full_shape) for layer in layers for p in layer.parameters.values()]
        settings = [(layer.kind, layer.settings) for layer in layers]
        key = (names, str(shapes), str(settings), x.shape)
        if key not in timings:
            part = models.parts(model, [span])
            timings[key] = _time(part, x, dtype, need_input_grad=span.start > 0)
        seconds, output_shape = timings[key]
        entering = _sample_shape(x.shape, samples)
        leaving = _sample_shape(output_shape, samples)
        layer_groups.append(LayerGroup(span, seconds, entering, leaving))
        x = namespace(x).zeros(output_shape, dtype)
    return layer_groups


def by_weights(model: Model, context: int, tp: int) -> list[LayerGroup]:
    """Return the groups of a language model without running it.

    A group's `seconds` is not a time here, but the elements of its matrices, which decide the cost
    of generation. `context` is the tokens of a sample, and `tp` the tensor-parallel ranks.
    """
    vocabulary_size, width = model.layers[0].parameters["token"].shape
    spans = groups(model)
    result = []
    for i, span in enumerate(spans):
        cost = sum(
            prod(layer.parameters[layer.matrix].shape)
            for layer in model.layers[span]
            if layer.matrix
        )
        hidden_shape = (context // tp, width)
        entering = (context,) if i == 0 else hidden_shape
        leaving = (context, vocabulary_size) if i == len(spans) - 1 else hidden_shape
        result.append(LayerGroup(span, cost, entering, leaving))
    return result


def cut_by_flops(
    model: Model, shape: Transformer, count: int, is_trained: Callable[[Layer], bool] = bool
) -> list[list[int]]:
    """Return the cut of an unsplit language model into `count` stages, for training.

    Nothing is run, so the stages' memory is known beforehand. Timing would also take the memory of
    the head and all its logits on every rank.

    Raises: UsageError if the model has too few groups of layers.
    """
    costs = []
    trains = []
    for group in by_weights(model, shape.context, tp=1):
        layers = model.layers[group.span]
        attentions = sum(layer.kind.endswith("attention") for layer in layers)
        # A token meets each weight once, and on average half of all keys and values.
        costs.append(group.seconds + attentions * shape.context * shape.heads * shape.head_width)
        trains.append(any(map(is_trained, layers)))
    return [[span.start, span.stop] for span in balanced_cut(costs, count, trains)]


def _sample_shape(shape: tuple[int, ...], samples: int) -> tuple[int, ...]:
    return (shape[0] // samples, *shape[1:])


def _time(
    part: Model, x: Array, dtype: np.dtype, need_input_grad: bool
) -> tuple[float, tuple[int, ...]]:
    """Return the seconds of the fastest of REPEATS passes, and the shape of the output."""
    flat = namespace(x).full(part.layout.size, 0.01, dtype)
    caches = models.caches(part)
    params = models.per_layer(part, flat)
    grads = models.per_layer(part, np.zeros_like(flat))
    times = []
    for _ in range(1 + REPEATS):
        begin = perf_counter()
        y = models.forward(part, params, caches, x)
        models.backward(
            part, params, grads, caches, np.zeros_like(y), need_input_grad=need_input_grad
        )
        device.synchronize(x)
        times.append(perf_counter() - begin)
    # The first pass is a warm-up.
    return min(times[1:]), y.shape


def balanced_cut(costs: Sequence[float], count: int, trains: Sequence[bool] = ()) -> list[slice]:
    """Return `count` non-empty slices of the groups that minimize the largest cost of a slice.

    trains: which groups are trained. Each slice gets one, if there are enough.

    Raises: UsageError if there are fewer than `count` groups.

    >>> balanced_cut([1, 1, 1, 3], 2)
    [slice(0, 3, None), slice(3, 4, None)]
    >>> balanced_cut([1, 1, 1, 3], 2, trains=[False, True, True, False])
    [slice(0, 2, None), slice(2, 4, None)]
    """
    n = len(costs)
    if n < count:
        raise UsageError(
            f"the model has {counted(n, 'group')} of layers, too few for {count} pipeline stages; "
            f"choose pp * --pipeline-chunks <= {n}"
        )
    # Dynamic programming: after k rounds, best[end] is the least possible largest cost of k slices
    # that cover the first `end` groups, and cuts[k - 1][end] is where the last of them begins.
    cumulative = np.cumsum([0.0, *costs])
    trained = np.cumsum([0, *(trains if sum(trains) >= count else [True] * n)])
    # The cost of each slice, as [begin, end]; infinite if it is empty or has nothing to train.
    slice_costs = np.where(trained[:, None] < trained, cumulative - cumulative[:, None], np.inf)
    best = np.array([0.0] + [np.inf] * n)
    cuts = []
    for _ in range(count):
        worst = np.maximum(best[:, None], slice_costs)
        best = worst.min(0)
        cuts.append(worst.argmin(0).tolist())
    spans = []
    end = n
    for begins in reversed(cuts):
        spans.append(slice(begins[end], end))
        end = begins[end]
    return spans[::-1]


class TiedParameter(NamedTuple):
    """A slice of the parameters that two pipeline stages share, and the two ranks' communicator."""

    comm: Communicator
    where: slice


def tied_parameter(model: Model, full_model: Model, mesh: Mesh) -> TiedParameter | None:
    """Return the parameter that the first and the last stage share; None on other ranks.

    Collective.
    """
    owners = (layer.shares_parameters_with for layer in full_model.layers)
    owner = next(filter(None, owners), None)
    if owner is None or mesh.pp.size == 1:
        return None
    is_first_or_last = mesh.pp.rank in (0, mesh.pp.size - 1)
    comm = mesh.pp.split(0 if is_first_or_last else None)
    if comm is None:
        return None
    name = models.tied_copy_name(model, full_model)
    if name is None:
        name = next(name for name in models.parameters(model) if name.startswith(f"{owner}."))
    slot = next(slot for slot in model.layout.slots if slot.name == name)
    return TiedParameter(comm, slice(slot.start, slot.stop))


Cut = list[list[int]] | None
"""The range [start, stop) of layer groups of each pipeline stage; None for a single stage."""


def divide(
    full_model: Model,
    mesh: Mesh,
    x: Array,
    dtype: np.dtype,
    chunks: int = 1,
    cut: Cut = None,
    timed: bool = True,
    is_trained: Callable[[Layer], bool] = bool,
) -> tuple[Stages, Cut]:
    """Return this rank's stages of a model, `chunks` of them, and the cut between all stages.

    Collective.

    Args:
        x: zeros in the shape of a micro-batch.
        cut: the stages to use. By default they balance the times that rank 0 measures.
        timed: False balances a language model `by_weights` instead.
        is_trained: tells the layers of which each stage should get one; by default all.
    Raises: UsageError if the model has too few groups of layers.
    """
    ranks = mesh.pp.size
    if ranks == 1:
        all_layers = slice(0, len(full_model.layers))
        return Stages(full_model, spans=(all_layers,), entering=((),), leaving=((),)), None
    groups = (
        measure(full_model, x, dtype) if timed else by_weights(full_model, x.shape[1], mesh.tp.size)
    )
    costs = mesh.world.broadcast_object([group.seconds for group in groups])
    spans = [slice(*span) for span in cut or ()]
    if not spans or spans[-1].stop != len(groups):  # no cut, or one for other groups
        trains = [any(map(is_trained, full_model.layers[group.span])) for group in groups]
        spans = balanced_cut(costs, ranks * chunks, trains)
    local_stages = [groups[span] for span in spans[mesh.pp.rank :: ranks]]
    layers = [slice(stage[0].span.start, stage[-1].span.stop) for stage in local_stages]
    ends = [0, *itertools.accumulate(span.stop - span.start for span in layers)]
    stages = Stages(
        model=models.parts(full_model, layers),
        spans=tuple(slice(a, b) for a, b in itertools.pairwise(ends)),
        entering=tuple(stage[0].entering for stage in local_stages),
        leaving=tuple(stage[-1].leaving for stage in local_stages),
    )
    return stages, [[span.start, span.stop] for span in spans]
