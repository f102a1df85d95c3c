"""Hogwild!: alone a rank makes plain steps, together all change the same parameters, and they still
learn.
"""

import time
import tracemalloc

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.transport.shared_memory.node import Node
from hpcai.data import sharding
from hpcai.errors import NonFiniteError, UsageError
from hpcai.ops.reference import sparse
from hpcai.strategies import hogwild
from hpcai.train.state import arrays
from tests.support.strategies.hogwild import clicks as clicks
from tests.support.strategies.replicas import assert_refused
from tests.support.train.loop import final, options, train
from tests.support.train.planned import load, new_replica

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


def test_one_rank_makes_a_plain_step_for_each_sample(tmp_path, clicks, monkeypatch):
    flags = [*clicks, "--dtype", "f64", "--steps", "30", "--lr", "0.2", "--strategy", "hogwild"]
    train(1, options(tmp_path, *flags, run="fast"))
    monkeypatch.setattr("hpcai.ops.sparse_steps_into", sparse.sparse_steps_into, raising=False)
    train(1, options(tmp_path, *flags, run="plain"))
    np.testing.assert_allclose(
        final(tmp_path, "fast")["params"],
        final(tmp_path, "plain")["params"],
        rtol=1e-10,
        atol=1e-12,
    )


@pytest.mark.parametrize("model", ["logistic", "fm --factors 4"])
def test_ranks_that_change_the_same_parameters_learn_and_resume(tmp_path, clicks, model):
    flags = [
        *clicks,
        "--strategy",
        "hogwild",
        "--lr",
        "0.05",
        "--model",
        *model.split(),
        "--resume",
        "auto",
    ]
    for epochs in (3, 6):
        summary = train(3, options(tmp_path, *flags, "--epochs", str(epochs)))
    assert summary["test_accuracy"] > 0.9
    assert summary["epoch_losses"][-1] < 0.6 * summary["epoch_losses"][0]


@pytest.mark.parametrize("ranks", [1, 3])
def test_all_ranks_take_their_samples_from_the_global_batches(tmp_path, clicks, monkeypatch, ranks):
    """Also if an epoch ends within a batch, every step is a sync point, and a run resumes within an
    epoch.
    """
    learn = hogwild.learn
    order = sharding.order
    batches = {}
    drawn = []

    def seen(state, samples, rows, ends, *more):
        rank = state.inner.setup.mesh.dp.rank
        at = len(batches.setdefault(rank, []))
        expected = [sharding.global_batch(len(samples), 500, 0, at + i) for i in range(len(ends))]
        batches[rank] += [
            np.array_equal(batch, samples.index[other])
            for batch, other in zip(np.split(rows, ends[:-1]), expected, strict=True)
        ]
        return learn(state, samples, rows, ends, *more)

    monkeypatch.setattr("hpcai.train.training.SYNC_INTERVAL_S", 0.0)
    monkeypatch.setattr(hogwild, "learn", seen)
    monkeypatch.setattr(
        sharding, "order", lambda *arguments: drawn.append(arguments[2]) or order(*arguments)
    )
    for steps in ("7", "15"):  # 2,400 samples are 5 steps an epoch
        train(
            ranks,
            options(
                tmp_path,
                *clicks,
                "--strategy",
                "hogwild",
                "--batch",
                "500",
                "--steps",
                steps,
                "--resume",
                "auto",
            ),
        )
    assert batches == dict.fromkeys(range(ranks), [True] * 15)
    assert drawn == [0, 1, 1, 2], "an epoch's order was drawn anew although it was known"


def test_each_sample_is_learned_once_an_epoch(tmp_path):
    """Each has a feature of its own, which tells by its weight how often that was."""
    (tmp_path / "own.svm").write_text("".join(f"{i % 2} {i}:1\n" for i in range(20_000)))
    flags = f"--data svmlight:{tmp_path / 'own.svm'} --optimizer sgd --strategy hogwild --dtype f64 --lr 1e-9 --batch 333".split()
    train(3, options(tmp_path, *flags, "--epochs", "2", "--checkpoint-steps", "7"))
    times = np.abs(final(tmp_path)["params"])[1:20_000] * 2 / 1e-9
    distinct, counts = np.unique(times.round(3), return_counts=True)
    learned = dict(zip(distinct.tolist(), counts.tolist(), strict=True))
    assert set(learned) <= {0.0, 1.0, 2.0}
    assert learned[2.0] > 0.98 * 16_000, "far more was lost than ranks overwrite"


def test_a_value_that_is_far_too_large_spoils_only_its_own_feature(tmp_path):
    lines = [f"{i % 2} {i % 2}:1 {'3:1e30' if i == 77 else '4:1'}" for i in range(1000)]
    (tmp_path / "odd.svm").write_text("\n".join(lines))
    flags = [
        "--data",
        f"svmlight:{tmp_path / 'odd.svm'}",
        "--optimizer",
        "sgd",
        "--strategy",
        "hogwild",
        "--lr",
        "0.1",
    ]
    assert train(2, options(tmp_path, *flags, "--epochs", "3"))["test_accuracy"] == 1


def test_one_long_row_takes_little_memory(tmp_path):
    """Evaluated at once, 800 samples as long as this one would take more than 2 GB, as would a
    buffer for a batch of them.
    """
    lines = [f"{i % 2} {i % 2}:1" for i in range(4000)]
    lines[0] = "0 " + " ".join(f"{feature}:1" for feature in range(200_000))
    (tmp_path / "long.svm").write_text("\n".join(lines))
    flags = [
        "--data",
        f"svmlight:{tmp_path / 'long.svm'}",
        "--optimizer",
        "sgd",
        "--strategy",
        "hogwild",
        "--lr",
        "0.1",
    ]
    tracemalloc.start()
    try:
        summary = train(1, options(tmp_path, *flags, "--epochs", "1", "--batch", "4000"))
        most = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert summary["test_accuracy"] > 0.99
    assert most < 5e8


def test_no_rank_trains_while_another_saves(tmp_path, clicks, monkeypatch):
    unchanged = []
    runs = arrays.runs

    def slowly(replica):
        if replica.mesh.dp.rank == 0:
            before = replica.params.copy()
            time.sleep(0.05)
            unchanged.append(np.array_equal(before, replica.params))
        return runs(replica)

    monkeypatch.setattr(arrays, "runs", slowly)
    train(
        2,
        options(
            tmp_path, *clicks, "--strategy", "hogwild", "--steps", "30", "--checkpoint-steps", "5"
        ),
    )
    assert unchanged == [True] * 7  # the check at the start, and six checkpoints


def test_no_rank_learns_while_another_reads_the_checkpoint(tmp_path, clicks):
    """All read it into the same parameters."""
    chosen = options(tmp_path, *clicks, "--strategy", "hogwild")

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)
        comm.barrier()
        time.sleep(0.1 * comm.rank)
        began = time.monotonic()
        replica.strategy.restored(replica.state)
        return began, time.monotonic()

    (_, first_goes_on), (last_has_read, _) = threads.run(2, program)
    assert first_goes_on >= last_has_read


def test_sparse_models_learn_by_other_strategies_too(tmp_path, clicks):
    for strategy in ("sync", "ps", "local:4"):
        flags = [
            *clicks,
            "--lr",
            "3",
            "--epochs",
            "4",
            "--validation",
            "0.1",
            "--strategy",
            strategy,
        ]
        assert train(3, options(tmp_path, *flags, run=strategy))["test_accuracy"] > 0.85


def test_a_loss_that_is_not_finite_ends_all_ranks(tmp_path, clicks):
    with pytest.raises(NonFiniteError):
        train(
            2,
            options(
                tmp_path,
                *clicks,
                "--strategy",
                "hogwild",
                "--lr",
                "1e38",
                "--model",
                "fm",
                "--epochs",
                "3",
            ),
        )


def test_ranks_without_common_memory_are_refused(tmp_path, clicks, monkeypatch):
    monkeypatch.setenv("HPCAI_NODE", "0")
    with pytest.raises(UsageError, match="start them on one node"):
        train(2, options(tmp_path, *clicks, "--strategy", "hogwild"))


@pytest.mark.parametrize("left", range(4))
def test_ranks_whose_common_memory_has_run_out_are_refused(tmp_path, clicks, monkeypatch, left):
    """Else each would have a counter of samples, or an order, of its own."""
    empty = Node.empty
    allocations = {}

    def limited(node, shape, dtype):
        allocations[node.transport.rank] = allocations.get(node.transport.rank, 0) + 1
        return empty(node, shape, dtype) if allocations[node.transport.rank] <= left else None

    monkeypatch.setattr(Node, "empty", limited)
    with pytest.raises(
        UsageError, match="shared memory for each rank, which has run out: start fewer ranks"
    ):
        train(2, options(tmp_path, *clicks, "--strategy", "hogwild"))


REFUSED = [
    (
        "--strategy hogwild",
        "needs --model logistic or fm, got --model mlp; ranks overwrite each other's updates",
    ),
    ("--strategy hogwild --data svmlight:a", "needs --optimizer sgd, got --optimizer adam"),
    (
        "--strategy hogwild --data svmlight:a --optimizer sgd --momentum 0.9",
        "does not work with --momentum 0.9",
    ),
    (
        "--strategy hogwild --data svmlight:a --optimizer sgd --clip-norm 1",
        "does not work with --clip-norm 1",
    ),
    (
        "--strategy hogwild --data svmlight:a --optimizer sgd --trace-file a.json",
        "does not work with --trace-file a.json",
    ),
    (
        "--strategy hogwild --data svmlight:a --optimizer sgd --zero 1",
        "--strategy hogwild needs --zero 0, got --zero 1",
    ),
    (
        "--strategy hogwild --data svmlight:a --optimizer sgd --dtype bf16",
        "needs --dtype f32 or f64",
    ),
    ("--model fm", "needs --data svmlight:PATH or csv:PATH, got --data digits"),
    ("--data svmlight:a --model cnn", "needs --model logistic or fm, got --model cnn"),
]


@pytest.mark.parametrize("flags, words", REFUSED)
def test_incompatible_options_are_refused_in_one_line(flags, words):
    assert_refused(flags, words)


@pytest.mark.parametrize(
    "flags",
    [
        "--compress int8",
        "--compress int8 --compress-layers w=none",
        "--mesh tp=2",
        "--mesh pp=2",
        "--optimizer lamb",
        "--redundancy 1",
        "--elastic shrink",
        "--find-lr",
        "--dtype f16",
    ],
)
def test_the_options_of_other_strategies_are_refused(tmp_path, clicks, flags):
    with pytest.raises(UsageError, match="--strategy hogwild"):
        train(2, options(tmp_path, *clicks, "--strategy", "hogwild", *flags.split()))


def test_overlap_changes_nothing(tmp_path, clicks):
    for overlap in ("always", "never"):
        flags = ["--strategy", "hogwild", "--overlap", overlap]
        train(1, options(tmp_path / overlap, *clicks, *flags))
    np.testing.assert_equal(final(tmp_path / "always"), final(tmp_path / "never"))


def test_more_than_two_classes_are_refused(tmp_path):
    (tmp_path / "a.svm").write_text("".join(f"{i % 3} {i}:1\n" for i in range(60)))
    with pytest.raises(UsageError, match="tells two classes apart, but the data have 3 classes"):
        train(1, options(tmp_path, "--data", f"svmlight:{tmp_path / 'a.svm'}"))
