"""The predictor gives the same scores and sums for a model in this process and for a checkpoint on
any mesh.
"""

import numpy as np
import pytest

from hpcai.nn.metrics import MetricAccumulator
from hpcai.parallel import predictor
from hpcai.tools.inference.model import restore
from tests.support.serve import trained

X = np.random.default_rng(0).integers(0, 17, (50, 8, 8))
LABELS = np.arange(50) % 10


@pytest.mark.parametrize("mesh", ["dp=1", "pp=2"])
def test_an_evaluation_reads_few_batches_ahead_and_has_the_scores_of_the_run(
    tmp_path, monkeypatch, mesh
):
    monkeypatch.setattr(predictor, "BATCH_SIZE", 5)
    path, run = trained.trained(tmp_path, "mlp", "digits", hidden=(8, 8))

    def program(mesh):
        restored = restore(path, mesh)
        read = []
        scores = []
        ahead = []
        x = (X * restored.encoding["scale"] + restored.encoding["shift"]).astype(np.float32)

        def batches():
            for begin in range(0, len(x), 5):
                read.append(begin)
                yield x[begin : begin + 5], LABELS[begin : begin + 5]

        def keep(y):
            ahead.append(len(read) - len(scores))
            scores.append(y.copy())

        return (
            restored.predictor.evaluate(batches(), MetricAccumulator(restored.model, 10), keep),
            scores,
            ahead,
        )

    tally, scores, ahead = trained.on_mesh(mesh, program)[-1]
    np.testing.assert_array_equal(np.concatenate(scores), run.scores(X))
    assert max(ahead) == (4 if mesh == "pp=2" else 1)
    assert (tally.targets, tally.weight, tally.counts.sum()) == (50, 50, 50)
    assert tally.correct == tally.counts.trace() == (run.predict(X) == LABELS).sum()
