"""The loss and the votes between nodes: summed exactly, and with the last bucket where that is
possible.
"""

import math

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.data import sources
from hpcai.errors import NonFiniteError
from hpcai.run.queue import signals
from hpcai.train import step_sums
from hpcai.train.step import train_step
from tests.support.train.loop import final, options, train
from tests.support.train.planned import new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")

NO_VOTES = [0.0] * signals.COUNT


def packed(loss, weights=(), votes=NO_VOTES, dtype=np.float32):
    prefix = np.zeros(step_sums.PREFIX_SIZE, dtype)
    step_sums.pack(prefix, loss, votes, list(weights))
    return prefix


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("ranks", [1, 2, 300])
def test_sums_are_the_exact_ones_rounded_once(dtype, ranks):
    rng = np.random.default_rng(ranks)
    for _ in range(5):
        losses, weights = rng.choice([-1, 1], (2, ranks)) * 2.0 ** rng.uniform(-28, 46, (2, ranks))
        votes = rng.integers(0, 2, (ranks, signals.COUNT)).astype(float)
        total = sum(
            packed(losses[rank], [weights[rank]], votes[rank].tolist(), dtype)
            for rank in range(ranks)
        )
        assert step_sums.unpack(total, weighted=True) == [
            math.fsum(losses),
            *votes.sum(0),
            math.fsum(weights),
        ]


@pytest.mark.parametrize(
    "loss",
    [0.0, 2.0**-80, -(2.0**-73), math.nextafter(2.0**46, 0), -math.nextafter(2.0**46, 0), 0.1],
)
def test_the_digits_of_the_most_ranks_stay_exact_in_f32(loss):
    prefix = packed(loss)
    assert np.abs(prefix).max() * step_sums.MAX_RANKS <= 2**24
    assert step_sums.unpack(prefix * np.float32(step_sums.MAX_RANKS), weighted=False) == [
        loss * step_sums.MAX_RANKS,
        *NO_VOTES,
    ]


@pytest.mark.parametrize(
    "number", [math.nan, math.inf, -math.inf, 2.0**46, -1e300, 2.0**-81, 1e-20, 5e-324]
)
def test_a_number_that_digits_cannot_hold_marks_the_sum(number):
    assert step_sums.unpack(packed(1.0) + packed(number), weighted=False) is None
    assert step_sums.unpack(packed(1.0, [1.0]) + packed(1.0, [number]), weighted=True) is None


@pytest.fixture
def nodes(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")


def one_step(chosen, monkeypatch, step=0, losses=None):
    """Return for each of 3 ranks the step's report, its own loss and its count of all-reduces.

    losses: replace the ranks' own.
    """
    dataset = sources.load("digits")
    callers = []
    allreduce = Communicator.allreduce
    monkeypatch.setattr(
        Communicator,
        "allreduce",
        lambda comm, *more, **named: callers.append(comm) or allreduce(comm, *more, **named),
    )

    def program(comm):
        replica = new_replica(chosen, dataset, comm)
        replica.votes[signals.LEAVE] = comm.rank == 1
        replica.votes[signals.WRITTEN] = 1
        if losses is not None:
            run = replica.pipeline.run
            replica.pipeline.run = lambda *given, **named: (losses[comm.rank], run(*given)[1])
        share = slice(5 * comm.rank, 5 * comm.rank + 5)
        before = callers.count(comm)
        report = train_step(
            replica,
            dataset.x_train[share].astype(replica.params.dtype),
            dataset.y_train[share],
            15,
            step,
            0.1,
        )
        return report, replica.local_loss, callers.count(comm) - before

    return threads.run(3, program)


@pytest.mark.parametrize(
    "flags, step, calls",
    [
        ("", 0, 1),
        ("--dtype f64", 0, 1),
        ("--bucket-bytes 300", 0, 2),
        ("--bucket-bytes 300 --overlap always", 0, 2),
        ("--optimizer muon", 0, 1),
        ("--balance auto", 0, 1),
        ("--balance auto", 9, 2),
        ("--elastic shrink", 0, 2),
        ("--guard", 0, 2),
        ("--dtype bf16", 0, 2),
        ("--zero 1", 0, 2),
    ],
)
def test_the_loss_and_the_votes_need_no_call_of_their_own(
    tmp_path, nodes, monkeypatch, flags, step, calls
):
    outcomes = one_step(options(tmp_path, "--hidden", "16", *flags.split()), monkeypatch, step)
    for report, _, counted in outcomes:
        assert counted == calls
        assert report.loss_sum == pytest.approx(
            math.fsum(loss for _, loss, _ in outcomes), rel=1e-15
        )
        assert report.votes[: signals.COUNT].tolist() == [1, 0, 3, 0, 0, 0, 0, 0]


def test_one_node_has_no_prefix(tmp_path, monkeypatch):
    assert [
        calls for *_, calls in one_step(options(tmp_path, "--model", "softmax"), monkeypatch)
    ] == [2] * 3


def test_a_loss_without_digits_on_one_rank_takes_a_second_call_on_all(tmp_path, nodes, monkeypatch):
    for report, _, calls in one_step(
        options(tmp_path, "--model", "softmax"), monkeypatch, losses=[0.0, 1e-40, 0.0]
    ):
        assert (report.loss_sum, calls) == (1e-40, 2)
        assert report.votes.tolist() == [1, 0, 3, 0, 0, 0, 0, 0]


def test_a_nan_on_one_rank_is_an_error(tmp_path, nodes, monkeypatch):
    with pytest.raises(NonFiniteError, match="the loss became nan in step 1"):
        one_step(options(tmp_path, "--model", "softmax"), monkeypatch, losses=[1.0, 2.0, math.nan])


def test_elastic_changes_no_bit(tmp_path, nodes, monkeypatch):
    plain, elastic = (
        one_step(options(tmp_path, "--hidden", "16", *flags), monkeypatch)[0][0]
        for flags in ([], ["--elastic", "shrink"])
    )
    assert (plain.loss_sum, plain.grad_norm) == (elastic.loss_sum, elastic.grad_norm)


def test_flat_buffers_between_nodes_begin_at_a_cache_line(tmp_path, nodes):
    chosen = options(tmp_path, "--hidden", "16")
    dataset = sources.load("digits")
    for replica in threads.run(3, lambda comm: new_replica(chosen, dataset, comm)):
        assert replica.params.ctypes.data % 64 == replica.buffers.grads.ctypes.data % 64 == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "",
        "--class-weights balanced",
        "--bucket-bytes 300 --overlap always",
        "--guard --guard-every 3",
        "--prune 0.5",
    ],
)
@pytest.mark.parametrize("per_node", ["1", "2"])
def test_training_between_nodes_agrees_with_one_node(tmp_path, monkeypatch, flags, per_node):
    flags = ["--hidden", "16", "--dtype", "f64", "--steps", "25", *flags.split()]
    on_one = train(3, options(tmp_path, *flags, run="one"))
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    across = train(3, options(tmp_path, *flags))
    np.testing.assert_allclose(across["epoch_losses"], on_one["epoch_losses"], rtol=1e-12)
    np.testing.assert_allclose(
        final(tmp_path)["params"], final(tmp_path, "one")["params"], rtol=1e-10, atol=1e-12
    )
