"""The cut of a model into pipeline stages, between groups of layers, and its division among the
ranks of a pipeline.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from math import prod
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core.text import counted
from hpcai.core.xp import Array, namespace
from hpcai.errors import UsageError
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.ops.gpu import device
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Stages

REPEATS = 3


class LayerGroup(NamedTuple):
    """Layers that stay together, their measured seconds of forward and backward, and the shapes of
    a sample that enters and leaves.
    """

    span: slice
    seconds: float
    entering: tuple[int, ...]
    leaving: tuple[int, ...]


def groups(model: Model) -> list[slice]:
    """Return the spans of layers that no stage divides.

    A span keeps together: a residual branch and its sum; layers whose names begin alike, up to "/";
    a layer without parameters and the layer before (at the start, the layer after).
    """
    starts: list[int] = []
    i = 0
    layers = model.layers
    while i < len(layers):
        end = next(
            (
                j
                for j in reversed(range(i, len(layers)))
                if layers[j].shares_cache_with == layers[i].name
            ),
            None,
        )
        begins = layers[i].name.split("/")[0]
        joins = bool(starts) and (
            begins == layers[i - 1].name.split("/")[0] or not layers[i].parameters
        )
        if end is not None or not joins:
            starts.append(i)
        i = i + 1 if end is None else end + 1
    if len(starts) > 1 and not any(layer.parameters for layer in layers[: starts[1]]):
        del starts[1]
    return [slice(a, b) for a, b in zip(starts, [*starts[1:], len(layers)], strict=True)]


def measure(model: Model, x: Array, dtype: np.dtype) -> list[LayerGroup]:
    """Time each group of layers on a micro-batch x of samples, without optimizer and loss; equal
    groups only once.

    If ranks split layers, these ranks must call together.
    """
    samples = len(x)
    timings = {}
    measured = []
    for span in groups(model):
        names = " ".join(re.sub(r"\d+", "", layer.name) for layer in model.layers[span])
        shapes = [p.shape for layer in model.layers[span] for p in layer.parameters.values()]
        key = (names, str(shapes), str([layer.settings for layer in model.layers[span]]), x.shape)
        if key not in timings:
            timings[key] = _time(
                models.parts(model, [span]), x, dtype, need_input_grad=span.start > 0
            )
        seconds, shape = timings[key]
        measured.append(
            LayerGroup(
                span, seconds, _sample_shape(x.shape, samples), _sample_shape(shape, samples)
            )
        )
        x = namespace(x).zeros(shape, dtype)
    return measured


def by_weights(model: Model, context: int, tp: int) -> list[LayerGroup]:
    """Return the groups of a language model without running it.

    Their cost is the size of their matrices, as in generation.
    """
    tokens, width = model.layers[0].parameters["token"].shape
    spans = groups(model)
    shapes = [(context,), *[(context // tp, width)] * (len(spans) - 1), (context, tokens)]
    costs = [
        sum(
            prod(layer.parameters[layer.matrix].shape)
            for layer in model.layers[span]
            if layer.matrix
        )
        for span in spans
    ]
    return [
        LayerGroup(*fields) for fields in zip(spans, costs, shapes[:-1], shapes[1:], strict=True)
    ]


def _sample_shape(shape: tuple[int, ...], samples: int) -> tuple[int, ...]:
    return (shape[0] // samples, *shape[1:])


def _time(
    part: Model, x: Array, dtype: np.dtype, need_input_grad: bool
) -> tuple[float, tuple[int, ...]]:
    """Return the seconds of the fastest of some passes, and the shape of the output."""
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
    return min(times[1:]), y.shape


def balanced_cut(costs: Sequence[float], count: int) -> list[slice]:
    """Return `count` non-empty slices of the groups, such that the most expensive slice is as cheap
    as possible.

    Raises: UsageError if there are fewer than `count` groups.

    >>> balanced_cut([1, 1, 1, 3], 2)
    [slice(0, 3, None), slice(3, 4, None)]
    """
    n = len(costs)
    if n < count:
        raise UsageError(
            f"the model has {counted(n, 'group')} of layers, too few for {count} pipeline stages; "
            f"choose pp * --pipeline-chunks <= {n}"
        )
    upto = [0.0, *itertools.accumulate(costs)]
    best = [[0.0] + [float("inf")] * n]
    cuts: list[list[int]] = []
    for _ in range(count):
        row = [float("inf")] * (n + 1)
        at = [0] * (n + 1)
        for end in range(1, n + 1):
            for begin in range(end):
                worst = max(best[-1][begin], upto[end] - upto[begin])
                if worst < row[end]:
                    row[end], at[end] = worst, begin
        best.append(row)
        cuts.append(at)
    spans = []
    end = n
    for at in reversed(cuts):
        spans.append(slice(at[end], end))
        end = at[end]
    return spans[::-1]


class TiedParameter(NamedTuple):
    """A slice of the parameters that another pipeline stage has too, and a communicator of the two
    ranks.
    """

    comm: Communicator
    where: slice


def tied_parameter(model: Model, whole: Model, mesh: Mesh) -> TiedParameter | None:
    """Return the tied parameter on the first and the last stage if both hold the embedding;
    otherwise None.

    Collective.
    """
    owner = next(
        (layer.shares_parameters_with for layer in whole.layers if layer.shares_parameters_with),
        None,
    )
    if owner is None or mesh.pp.size == 1:
        return None
    comm = mesh.pp.split(0 if mesh.pp.rank in (0, mesh.pp.size - 1) else None)
    if comm is None:
        return None
    name = models.borrowed(model, whole) or next(
        name for name in models.parameters(model) if name.startswith(f"{owner}.")
    )
    slot = next(slot for slot in model.layout.slots if slot.name == name)
    return TiedParameter(comm, slice(slot.start, slot.stop))


Cut = list[list[int]] | None
"""The range [start, stop) of layer groups of each pipeline stage; None for a single stage."""


def divide(
    whole: Model,
    mesh: Mesh,
    x: Array,
    dtype: np.dtype,
    chunks: int = 1,
    cut: Cut = None,
    timed: bool = True,
) -> tuple[Stages, Cut]:
    """Return this rank's stages of a model, `chunks` of them, and the cut between all stages.

    Collective.

    x: zeros of the shape of a micro-batch. Stages follow `cut`, else the seconds that each group of
    layers takes on rank 0.
    timed: False cuts a language model `by_weights`.
    Raises: UsageError if the model has too few groups of layers.
    """
    ranks = mesh.pp.size
    if ranks == 1:
        return Stages(whole, (slice(0, len(whole.layers)),), ((),), ((),)), None
    groups = measure(whole, x, dtype) if timed else by_weights(whole, x.shape[1], mesh.tp.size)
    seconds = mesh.world.broadcast_object([group.seconds for group in groups])
    spans = (
        [slice(*span) for span in cut]
        if cut and cut[-1][1] == len(groups)
        else balanced_cut(seconds, ranks * chunks)
    )
    own = [groups[span] for span in spans[mesh.pp.rank :: ranks]]
    layers = [slice(stage[0].span.start, stage[-1].span.stop) for stage in own]
    ends = [0, *itertools.accumulate(span.stop - span.start for span in layers)]
    stages = Stages(
        models.parts(whole, layers),
        tuple(slice(a, b) for a, b in itertools.pairwise(ends)),
        tuple(stage[0].entering for stage in own),
        tuple(stage[-1].leaving for stage in own),
    )
    return stages, [[span.start, span.stop] for span in spans]
