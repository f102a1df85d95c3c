"""Push-sum: the weighted sum of replicas is conserved, each part of a batch counts once, and a slow
rank computes fewer parts.
"""

import threading
import time
from collections import Counter

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.errors import NonFiniteError, UsageError
from hpcai.optim.optimizers import Optimizer
from hpcai.strategies import sync_points
from hpcai.strategies.decentralized import push_sum
from hpcai.strategies.decentralized.messages import GossipChannel
from hpcai.train import training
from hpcai.train.builders import parts as build
from hpcai.train.loop import fit
from hpcai.train.options import parser
from hpcai.train.planning import checks
from hpcai.train.settings import TrainingSettings
from tests.support.strategies.replicas import assert_refused, own
from tests.support.train.loop import after_gradients, final, options, train
from tests.support.train.planned import load, new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2, 3, 4, 7])
def test_the_weighted_sum_is_conserved_however_often_each_rank_sends(ranks):
    def program(comm):
        drawn = np.random.default_rng(comm.rank)
        params = drawn.normal(size=50)
        before = params.copy()
        passing = GossipChannel(comm, params)
        least = 1.0
        for _ in range(2):  # a second meeting finds nothing left of the first
            passing.begin()
            for _ in range(drawn.integers(60)):
                passing.paused.set()
                passing.progress()
                passing.absorb()
                passing.send_half()
                least = min(least, passing.weight)
                time.sleep(drawn.uniform(0, 0.002))
            passing.end()
        return before, passing.weight, params, least

    before, weights, after, least = zip(*threads.run(ranks, program), strict=True)
    assert sum(weights) == pytest.approx(ranks, abs=1e-12)
    assert min(least) >= 0.5
    np.testing.assert_allclose(np.dot(weights, after), np.sum(before, axis=0), atol=1e-12)
    if ranks > 2:
        assert np.std(after, axis=0).max() < np.std(before, axis=0).max()


def slow_rank_0(monkeypatch, factor, parts):
    """Give each rank a made-up clock, on which a part takes 1 s, and on rank 0 `factor` s.

    parts: gets (rank, step, part) of each.
    """
    inner = training.load_batch
    clocks = Counter()

    def load_batch(dataset, replica, at, rows):
        rank = replica.mesh.world.rank
        parts.append((rank, at, replica.role.portion[0]))
        clocks[threading.get_ident()] += factor if rank == 0 else 1
        return inner(dataset, replica, at, rows)

    monkeypatch.setattr(training, "load_batch", load_batch)
    for module in (push_sum, sync_points):
        monkeypatch.setattr(module, "perf_counter", lambda: float(clocks[threading.get_ident()]))


@pytest.mark.slow
def test_each_part_is_made_once_and_counts_alike_and_a_slow_rank_makes_fewer(tmp_path, monkeypatch):
    """The optimizer adds the learning rate, so that parameters say how much all parts have changed
    them.
    """

    def count(params, grads, state, step, lr, scale):
        params += lr

    monkeypatch.setattr(
        build, "build_optimizer", lambda *arguments: Optimizer("sgd", lambda params: {}, count)
    )
    computed = []
    steps = 50
    ranks = 4
    slow_rank_0(monkeypatch, 4, computed)
    flags = f"--model softmax --dtype f64 --steps {steps} --lr 0.5 --strategy gossip:async".split()
    initial = threads.run(
        1,
        lambda comm: (
            new_replica(options(tmp_path, *flags), load(options(tmp_path), comm), comm).params
        ),
    )[0]
    train(ranks, options(tmp_path, *flags))
    np.testing.assert_allclose(final(tmp_path)["params"] - initial, 0.5 * steps)
    assert sorted(entry[1:] for entry in computed) == [
        (step, part) for step in range(steps) for part in range(ranks)
    ]
    parts = Counter(rank for rank, *_ in computed)
    assert 2 * parts[0] < min(parts[rank] for rank in range(1, ranks))


def test_parts_are_assigned_so_that_replicas_finish_together():
    for part_s in ([1.0], [1.0, 1.0], [0.3, 1.0, 0.5], [4.0, 1.0, 1.0, 1.0], [1e-3, 5.0]):
        assigned = push_sum.assign_parts(7, 40, part_s)
        assert sorted(task for parts in assigned for task in parts) == [
            (7 + i, part) for i in range(40) for part in range(len(part_s))
        ]
        assert all(parts == sorted(parts) and parts for parts in assigned)
        ends = [len(parts) * seconds for parts, seconds in zip(assigned, part_s, strict=True)]
        assert max(ends) - min(ends) <= max(part_s)


def test_gossip_works_without_a_background_thread(tmp_path, monkeypatch):
    """As with an MPI that does not support threads; also after a warm-up, and with 16-bit
    parameters.
    """
    monkeypatch.setattr(ThreadTransport, "serves_threads", lambda transport: False)
    flags = (
        "--hidden 16 --optimizer adam --lr 0.01 --dtype bf16 --epochs 4 --strategy gossip:async "
        "--strategy-warmup-steps 10"
    )
    assert train(3, options(tmp_path, *flags.split()))["test_accuracy"] > 0.85


@pytest.mark.slow
def test_push_sum_learns_the_digits_as_well_as_sync(tmp_path):
    flags = [
        "--hidden",
        "32",
        "--optimizer",
        "momentum",
        "--lr",
        "0.1",
        "--lr-schedule",
        "cosine",
        "--epochs",
        "12",
    ]
    sync, gossip = (
        train(4, options(tmp_path, *flags, "--strategy", name, run=name))
        for name in ("sync", "gossip:async")
    )
    # which varies by 0.005 with who meets whom
    assert gossip["test_accuracy"] > sync["test_accuracy"] - 0.02


@pytest.mark.slow
def test_a_run_resumes_on_any_ranks_with_each_replicas_own_moments(tmp_path):
    flags = ["--hidden", "16", "--optimizer", "momentum", "--lr", "0.1", "--resume", "auto"]
    for i, (ranks, name) in enumerate(
        [(4, "gossip:async"), (3, "gossip:async"), (2, "sync"), (2, "gossip:async")], start=1
    ):
        chosen = options(tmp_path, *flags, "--strategy", name, "--epochs", str(3 * i))
        assert train(ranks, chosen)["test_accuracy"] > 0.85
        moments = own(tmp_path / "run", "optimizer.momentum")
        assert len(moments) == (ranks if name == "gossip:async" else 0)
        assert not moments or not np.array_equal(moments[0], moments[1])
        assert not own(tmp_path / "run", "params")  # all have the same


def test_losses_of_all_steps_are_those_of_the_global_batch(tmp_path):
    flags = [
        "--model",
        "softmax",
        "--steps",
        "30",
        "--dtype",
        "f64",
        "--optimizer",
        "sgd",
        "--lr",
        "1e-12",
    ]
    sync, gossip = (
        train(3, options(tmp_path, *flags, "--strategy", name, run=name))
        for name in ("sync", "gossip:async")
    )
    np.testing.assert_allclose(sync["epoch_losses"], gossip["epoch_losses"], rtol=1e-9)


@pytest.mark.slow
def test_all_ranks_raise_one_replicas_error_and_can_start_again(tmp_path, monkeypatch):
    """No message of the first run may be left for the second."""
    counts = Counter()

    def spoilt(name, grads):
        if name == "linear1":
            counts[id(grads)] += 1
            if counts[id(grads)] >= 9 and len(counts) == 4:
                grads["weight"][0, 0] = np.nan

    def program(comm):
        with monkeypatch.context() as faulty:
            comm.barrier()
            if comm.rank == 0:
                after_gradients(faulty, spoilt)
            comm.barrier()
            with pytest.raises(
                NonFiniteError, match="the gradient of linear1.weight became nan in step"
            ):
                fit(
                    options(
                        tmp_path, "--hidden", "16", "--steps", "60", "--strategy", "gossip:async"
                    ),
                    comm,
                )
            comm.barrier()
        comm.barrier()
        return fit(
            options(tmp_path, "--strategy", "gossip:async", "--steps", "20", run="again"), comm
        )["steps"]

    assert threads.run(4, program) == [20] * 4


def test_a_rank_that_fails_otherwise_releases_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(training, "load_batch", lambda *arguments: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        train(4, options(tmp_path, "--steps", "20", "--strategy", "gossip:async"))


REFUSED = [
    ("--compress int8", "needs --compress none, got --compress int8"),
    ("--elastic shrink", "continue with --resume auto"),
    ("--zero 1", "needs --zero 0, got --zero 1"),
    ("--find-lr", "does not work with --find-lr"),
    ("--balance auto", "--balance auto needs --strategy sync"),
]


@pytest.mark.parametrize("flags, words", REFUSED)
def test_incompatible_options_are_refused_in_one_line(flags, words):
    assert_refused(f"--strategy gossip:async {flags}", words)


def test_models_in_parts_are_refused():
    with pytest.raises(UsageError, match="needs --mesh pp=1, got --mesh pp=2"):
        checks.require_mesh(
            TrainingSettings.of(
                parser.parse(["--strategy", "gossip:async", "--mesh", "dp=2,pp=2"]), 4
            )
        )
