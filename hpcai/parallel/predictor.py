"""Forward passes and the evaluation loop, on the weights of a replica or of a checkpoint."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.xp import Array, namespace, to_host, to_library
from hpcai.nn import models
from hpcai.nn.layers import Params
from hpcai.nn.metrics import MetricAccumulator, RegressionMoments
from hpcai.nn.models import Model
from hpcai.parallel import schedules
from hpcai.parallel.pipeline import MicroBatch, Pipeline, Stages

BATCH_SIZE = 1024
"""The number of samples in a forward pass.

An evaluation of text counts targets instead, so it takes fewer samples.
"""

MAX_ELEMENTS = 1 << 22
"""The limit for the elements of an evaluation's batch, and for its scores.

Sparse samples are padded to the longest, and the scores of many classes take more memory than the
sample.
"""


class Tally(NamedTuple):
    """The sums of an evaluation on one rank.

    Only ranks of the last pipeline stage see losses and predictions.

    Attributes:
        targets: their number.
        loss: the sum of their losses.
        correct: the number of correct predictions.
        weight: of all targets; the mean loss is loss / weight.
        counts: see MetricAccumulator.
        moments: see MetricAccumulator.
    """

    targets: int = 0
    loss: float = 0.0
    correct: float = 0
    weight: float = 0.0
    counts: Array | None = None
    moments: RegressionMoments | None = None


class Predictor(NamedTuple):
    """This rank's part of a model with its weights.

    All methods are collective among the ranks of one replica.

    Attributes:
        pipeline: runs this rank's stages, on the host or a GPU.
        params: of each layer.
        tp: the tensor-parallel ranks.
    """

    pipeline: Pipeline
    params: Sequence[Params]
    tp: Communicator

    @classmethod
    def local(cls, model: Model, flat: Array) -> Predictor:
        """Return the predictor of an unsplit model with these flat parameters.

        It computes in this process, without MPI.
        """
        from hpcai.comm import threads

        comm = threads.alone()
        stages = Stages(model, (slice(0, len(model.layers)),), ((),), ((),))
        pipeline = Pipeline(stages, comm, flat.dtype, namespace(flat))
        return cls(pipeline, models.per_layer(model, flat), comm)

    @property
    def batches_at_once(self) -> int:
        """The batches that `evaluate` holds. Twice as many as stages keep a pipeline busy."""
        stages = self.pipeline.comm.size
        return 2 * stages if stages > 1 else 1

    def forward(
        self,
        batches: Sequence[tuple[Array, Array | None]],
        on_scores: Callable[[Array, Array | None], None] = lambda y, target: None,
    ) -> tuple[float, int]:
        """Run batches through the model, and return the sum of losses and the number correct.

        Both are 0 except on the last stage.

        Args:
            batches: pairs (x, target). A batch without a target adds nothing to the sums.
            on_scores: called as on_scores(y, target) on the last stage, for each batch. Each
                tensor-parallel rank has some columns of y.
        """
        plan = schedules.forwards(
            self.pipeline.comm.size, len(batches), len(self.pipeline.stages.spans)
        )
        micro_batches = [MicroBatch(x, target, 0) for x, target in batches]
        return self.pipeline.run(plan, micro_batches, self.params, None, 0.0, None, seen=on_scores)

    def scores(self, x: Array) -> Iterator[Array]:
        """Yield the last layer's output in batches, since all of it may not fit into memory.

        Only the last pipeline stage yields anything.
        """
        outputs = list[Array]()
        size = max(1, min(BATCH_SIZE, MAX_ELEMENTS // max(1, x[:1].size)))
        for begin in range(0, len(x), size):
            batch = to_library(x[begin : begin + size], self.pipeline.xp)
            self.forward([(batch, None)], lambda y, _: outputs.append(to_host(y)))
            if outputs:
                yield np.array(gather_columns(self.tp, outputs.pop()))

    def scores_at(self, window: Array, position: int, vocabulary: int) -> Array:
        """Return the logits of the token after `position`: (vocabulary,) f64, on all ranks' hosts.

        window: (1, context) tokens on the host.
        """
        pp = self.pipeline.comm
        scores = np.zeros((1, vocabulary))

        def keep(y: Array, target: Array | None) -> None:
            local_logits = np.asarray(to_host(y[position : position + 1]), np.float64)
            scores[:] = gather_columns(self.tp, local_logits, vocabulary)

        self.forward([(to_library(window, self.pipeline.xp), None)], keep)
        pp.broadcast(scores, pp.size - 1)
        return scores[0]

    def evaluate(
        self,
        batches: Iterable[tuple[Array, Array | None]],
        metrics: MetricAccumulator,
        on_scores: Callable[[Array], None] | None = None,
    ) -> Tally:
        """Evaluate the model on batches (x, target), and return this rank's sums.

        No scores are kept.

        Args:
            batches: as many on each rank of the replica. They are read one at a time; a pipeline of
                several stages reads ahead, so there they must not share a buffer.
            metrics: receives the predictions.
            on_scores: called on the last stage with all columns of each batch's scores.
        """

        def count(y: Array, target: Array | None) -> None:
            metrics.add(y, target)
            if on_scores is not None:
                on_scores(gather_columns(self.tp, y))

        remaining = iter(batches)
        target_count = 0
        loss = 0.0
        correct = 0.0
        while group := list(itertools.islice(remaining, self.batches_at_once)):
            for batch in group:
                metrics.add_inputs(*batch)
            del batch
            group_loss, group_correct = self.forward(group, count)
            loss += float(group_loss)
            correct += float(group_correct)
            size = np.size if metrics.classes else len  # a regression's loss is that of a row
            target_count += sum(size(target) for _, target in group if target is not None)
            group.clear()  # before the next group is read
        weight = float(metrics.weight[0]) if len(metrics.weight) else target_count
        return Tally(target_count, loss, correct, weight, metrics.counts, metrics.moments)


def gather_columns(tp: Communicator, y: Array, columns: int | None = None) -> Array:
    """Return all columns of the scores y, of which each tensor-parallel rank has its `Split.share`.

    Collective.

    columns: of all ranks together; None costs a further collective.
    """
    if tp.size == 1:
        return y
    columns = columns or tp.allreduce(int(y.shape[1]))
    widths = np.diff(np.arange(tp.size + 1) * columns // tp.size)
    parts = np.empty((tp.size, len(y), widths.max()), y.dtype)
    parts[tp.rank, :, : y.shape[1]] = y
    tp.allgather(parts)
    unpadded = [part[:, :width] for part, width in zip(parts, widths, strict=True)]
    return np.concatenate(unpadded, 1)
