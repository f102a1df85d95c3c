"""The division of a model among the ranks of a pipeline."""

from __future__ import annotations

import itertools

import numpy as np

from hpcai.core.xp import Array
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.parallel import stages as cuts
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Stages

Cut = list[list[int]] | None
"""The range [start, stop) of layer groups of each pipeline stage; None for a single stage."""


def divide(whole: Model, mesh: Mesh, x: Array, dtype: np.dtype, chunks: int = 1, cut: Cut = None) -> tuple[Stages, Cut]:
    """Return this rank's stages of a model, `chunks` of them, and the cut between all stages. Collective.

    x: zeros of the shape of a micro-batch. Stages follow `cut`, else the seconds that each group of layers takes on rank 0.
    Raises: UsageError if the model has too few groups of layers.
    """
    ranks = mesh.pp.size
    if ranks == 1:
        return Stages(whole, (slice(0, len(whole.layers)),), ((),), ((),)), None
    groups = cuts.measure(whole, x, dtype)
    seconds = mesh.world.allgather_object([group.seconds for group in groups])[0]
    spans = [slice(*span) for span in cut] if cut and cut[-1][1] == len(groups) else cuts.cut(seconds, ranks * chunks)
    mine = [groups[span] for span in spans[mesh.pp.rank :: ranks]]
    layers = [slice(some[0].span.start, some[-1].span.stop) for some in mine]
    ends = [0, *itertools.accumulate(span.stop - span.start for span in layers)]
    stages = Stages(
        models.parts(whole, layers),
        tuple(slice(a, b) for a, b in itertools.pairwise(ends)),
        tuple(some[0].entering for some in mine),
        tuple(some[-1].leaving for some in mine),
    )
    return stages, [[span.start, span.stop] for span in spans]
