"""An evaluation and predictions hold the scores of one batch at a time, whatever the number of rows
and classes.
"""

import gc
import tracemalloc
from unittest import mock

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.nn import memory
from hpcai.parallel import predictor
from hpcai.tools.predict import work
from hpcai.train import held_out
from tests.support.train import planned
from tests.support.train.loop import options
from tests.support.train.planned import new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")

CLASSES = 500
BATCH = 50


def peak(call):
    """Return the most bytes that arrays take within a call, without the help of the collector of
    cycles.
    """
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        with mock.patch.object(memory, "SMALL", 1 << 62):  # tracemalloc does not see slabs
            call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
        gc.enable()


@pytest.mark.slow
def test_scores_are_held_for_one_batch(tmp_path, monkeypatch):
    monkeypatch.setattr("hpcai.train.setup.activations.MAX_ELEMENTS", CLASSES * BATCH)
    monkeypatch.setattr(work, "MAX_ELEMENTS", CLASSES * BATCH)
    monkeypatch.setattr(predictor, "BATCH_SIZE", BATCH)
    x = np.arange(12 * CLASSES, dtype=np.float32).reshape(-1, 1)
    np.savez(tmp_path / "many.npz", x=x, y=np.arange(len(x)) % CLASSES)
    chosen = options(
        tmp_path,
        "--data",
        f"npz:{tmp_path / 'many.npz'}",
        "--model",
        "softmax",
        "--task",
        "classification",
    )
    dataset = planned.load_local(chosen)
    comm = threads.alone()
    replica = new_replica(chosen, dataset, comm)
    held_out.evaluate(replica, dataset)
    assert dataset.test_samples == 24 * BATCH
    assert peak(lambda: held_out.evaluate(replica, dataset)) < 6 * 4 * CLASSES * BATCH

    run = hpcai.fit(
        "softmax",
        f"npz:{tmp_path / 'many.npz'}",
        task="classification",
        steps=1,
        run_dir=str(tmp_path / "run"),
    )
    predicted = hpcai.predictions(str(tmp_path / "run"), x, top=2)
    assert (predicted.columns["prediction"] == run.predict(x)).all()
    assert peak(lambda: run.predict(x)) < 4 * CLASSES * len(x) / 2
    scores = run.scores(x)
    order = np.argsort(-scores, axis=1, kind="stable")
    assert (predicted.columns["class_2"] == order[:, 1]).all()
    p = np.random.default_rng(0).integers(0, 9, (50, 100)) / 9  # many are equal
    for most in 1, 3, 99, 200:
        assert (work.top_classes(p, most) == np.argsort(-p, axis=1, kind="stable")[:, :most]).all()
    assert (
        peak(lambda: hpcai.predictions(str(tmp_path / "run"), x, top=2)) < 4 * CLASSES * len(x) / 2
    )


@pytest.mark.parametrize("mesh", ["dp=2", "pp=2"])
def test_figures_of_several_batches_are_those_of_one(tmp_path, monkeypatch, mesh):
    summaries = []
    for batch in 1 << 20, 70:
        monkeypatch.setattr("hpcai.train.setup.activations.BATCH_SIZE", batch)
        chosen = {
            "mesh": mesh,
            "hidden": (16,),
            "steps": 20,
            "lr": 0.01,
            "dtype": "f64",
            "run_dir": str(tmp_path / f"{batch}"),
        }
        summaries.append(
            threads.run(2, lambda comm, chosen=chosen: hpcai.fit("mlp", "digits", comm, **chosen))[
                0
            ].summary
        )
    assert summaries[0]["test_accuracy"] == summaries[1]["test_accuracy"] > 0.3
    assert summaries[0]["test_loss"] == pytest.approx(summaries[1]["test_loss"], rel=1e-12)
