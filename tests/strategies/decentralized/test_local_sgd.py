"""Local SGD and DiLoCo against their laws: what equals synchronous training does so, and streaming
is ten lines of numpy.
"""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.common.arena import layout
from hpcai.strategies.decentralized.local_sgd import fragment_layout
from hpcai.strategies.decentralized.replicas import DivergedReplicas
from hpcai.strategies.strategy import get_state
from hpcai.train.step import train_step
from hpcai.train.training import load_batch
from tests.support.strategies.local_sgd import EXACT, assert_alike, of_softmax
from tests.support.train.loop import final, options, train
from tests.support.train.planned import load, new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.mark.slow
@pytest.mark.parametrize(
    "ranks, strategy, more",
    [
        (2, "local:1", ""),
        (3, "local:1", "--loss-reduction sum --lr 0.001"),
        (3, "diloco:1 --outer-lr 1 --outer-momentum 0", ""),
        (3, "gossip:complete", ""),
        (2, "gossip:exp", ""),
        (3, "local:8 --strategy-warmup-steps 50", "--class-weights balanced"),
    ],
)
def test_agreeing_after_each_step_equals_synchronous_training(tmp_path, ranks, strategy, more):
    flags = [*EXACT, "--optimizer", "sgd", *more.split()]
    train(ranks, options(tmp_path, *flags, run="sync"))
    train(ranks, options(tmp_path, *flags, "--strategy", *strategy.split(), run="other"))
    assert_alike(tmp_path, "other", "sync")


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [
        "local:8",
        "diloco:7 --outer-lr 1 --outer-momentum 0 --fragments 3",
        "gossip:ring",
        "gossip:async",
    ],
)
@pytest.mark.parametrize("optimizer", ["adamw", "momentum"])
def test_a_single_replica_is_its_inner_optimizer(tmp_path, strategy, optimizer):
    flags = [*EXACT, "--optimizer", optimizer]
    train(1, options(tmp_path, *flags, run="sync"))
    train(1, options(tmp_path, *flags, "--strategy", *strategy.split(), run="other"))
    assert_alike(tmp_path, "other", "sync")


@pytest.mark.slow
def test_replicas_split_by_tensor_and_pipeline_agree_too(tmp_path):
    text = tmp_path / "text.txt"
    text.write_bytes(b"abcd efgh\n" * 300)
    tiny = (
        "--layers 1 --width 16 --heads 2 --context 8 --batch 12 --steps 6 --dtype f64 --optimizer "
        "sgd --lr 0.1 --tied"
    )
    flags = ["--data", f"text:{text}", *tiny.split()]
    train(1, options(tmp_path, *flags, run="sync"))
    for mesh in ("dp=2,tp=2", "dp=2,pp=2"):
        train(4, options(tmp_path, *flags, "--strategy", "local:1", "--mesh", mesh, run=mesh))
        np.testing.assert_allclose(
            final(tmp_path, mesh)["params"],
            final(tmp_path, "sync")["params"],
            rtol=1e-9,
            atol=1e-11,
        )


def reference(start, gradient, ranks, steps, lr, every, cuts, delay, alpha, outer_lr, mu):
    """Streaming DiLoCo with inner SGD in one process. gradient(rank, params, step)."""
    own = [start.copy() for _ in range(ranks)]
    anchor = start.copy()
    momentum = np.zeros_like(start)
    sent = {}
    for step in range(steps):
        own = [p - lr * gradient(rank, p, step) for rank, p in enumerate(own)]
        for i, cut in enumerate(cuts):
            if (step + 1) % every == (i + 1) * every // len(cuts) % every:
                sent[i] = step + delay, anchor[cut] - np.mean([p[cut] for p in own], axis=0)
            if i in sent and sent[i][0] == step:
                change = sent.pop(i)[1]
                momentum[cut] = mu * momentum[cut] + change
                anchor[cut] -= outer_lr * (change + mu * momentum[cut])
                for p in own:
                    p[cut] = alpha * p[cut] + (1 - alpha) * anchor[cut]
    return own


@pytest.mark.slow
@pytest.mark.parametrize(
    "every, count, delay, alpha",
    [(5, 1, 0, 0.0), (6, 3, 0, 0.0), (8, 2, 3, 0.5), (7, 3, 6, 0.25), (4, 4, 1, 0.0)],
)
def test_streaming_matches_a_single_process_reference(tmp_path, every, count, delay, alpha):
    flags = ["--model", "softmax", "--dtype", "f64", "--optimizer", "sgd", "--batch", "30"]
    flags += [
        "--strategy",
        f"diloco:{every}",
        "--fragments",
        str(count),
        "--delay",
        str(delay),
        "--alpha",
        str(alpha),
    ]
    chosen = options(tmp_path, *flags)
    steps = 40
    lr = 0.3
    ranks = 3

    def program(comm):
        dataset = load(chosen, comm)
        replica = new_replica(chosen, dataset, comm)
        replica.strategy.restored(replica.state)
        start = replica.params.copy()
        for step in range(steps):
            x, target, batch = load_batch(
                dataset,
                replica,
                step,
                np.empty((30, dataset.x_train.shape[-1])),
            )
            train_step(replica, x, target, batch, step, lr)
        get_state(replica.state, DivergedReplicas).executor.wait()
        return dataset, replica.model.layout, start, replica.params.copy()

    dataset, where, start, _ = (results := threads.run(ranks, program))[0]

    def gradient(rank, params, step):
        return of_softmax(dataset, where, params, step, rank, ranks)

    cuts = fragment_layout(where, count)[1]
    expected = reference(start, gradient, ranks, steps, lr, every, cuts, delay, alpha, 0.7, 0.9)
    for (*_, params), own in zip(results, expected, strict=True):
        np.testing.assert_allclose(params, own, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("count", [1, 2, 3, 5, 16])
def test_fragments_cover_the_arrays_once_and_are_nearly_equal(count):
    where = layout({"weight": (784, 64), "bias": (64,), "scores": (64, 10), "last": (10,)})
    cut, fragments = fragment_layout(where, count)
    assert [0, *(fragment.stop for fragment in fragments)] == [
        *(fragment.start for fragment in fragments),
        where.size,
    ]
    assert max(fragment.stop - fragment.start for fragment in fragments) <= 1.1 * where.size / count
    assert sum(slot.stop - slot.start for slot in cut.slots) == sum(
        slot.stop - slot.start for slot in where.slots
    )
    assert all(
        any(fragment.start <= slot.start and slot.stop <= fragment.stop for fragment in fragments)
        for slot in cut.slots
    )


def test_fragments_are_whole_rows_so_that_there_are_no_more_than_rows():
    where = layout({"weight": (3, 64), "scalar": ()})
    assert fragment_layout(where, 900)[1] == [
        slice(0, 64),
        slice(64, 128),
        slice(128, 192),
        slice(192, where.size),
    ]
