"""Asynchronous parameter servers: every part of a batch counts once, and parameters lack no more
than the bound allows.

Servers log their actions during training, and `checked` verifies the log afterwards, without the
servers' code.
"""

import time
from collections import Counter, defaultdict

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.errors import NonFiniteError
from hpcai.optim.optimizers import Optimizer
from hpcai.strategies.parameter_server.server import Server
from hpcai.train import training
from hpcai.train.builders import parts as build
from hpcai.train.loop import fit
from tests.support.command import wait_for
from tests.support.strategies.local_sgd import EXACT, assert_alike
from tests.support.strategies.synchronous import way
from tests.support.train.loop import after_gradients, final, options, train
from tests.support.train.planned import load, new_replica

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]
__all__ = ["way"]  # a fixture


@pytest.mark.parametrize(
    "ranks, servers, mode", [(2, 1, "async"), (3, 2, "ssp:1 --overlap always")]
)
@pytest.mark.parametrize(
    "more", ["--optimizer sgd --clip-norm 0.5", "--optimizer adamw --class-weights balanced"]
)
def test_a_single_worker_is_training_on_one_rank(tmp_path, way, ranks, servers, mode, more):
    flags = [*EXACT, *more.split()]
    train(1, options(tmp_path, *flags, run="one"))
    train(
        ranks,
        options(
            tmp_path,
            *flags,
            "--servers",
            str(servers),
            "--strategy",
            *f"ps:{mode}".split(),
            run="ps",
        ),
    )
    assert_alike(tmp_path, "ps", "one")


@pytest.fixture
def logs(monkeypatch):
    """For each server, its actions in order: (action, worker, step or rate)."""
    events = defaultdict(list)
    take = Server.take
    answer = Server.answer
    update = Server._update

    def taking(server, worker, request):
        events[server.cluster.comm.rank].append(("took", worker, request.step))
        take(server, worker, request)

    def answering(server, worker, task):
        events[server.cluster.comm.rank].append(("answered", worker, task.step))
        answer(server, worker, task)

    def updating(server, request):
        events[server.cluster.comm.rank].append(("rate", None, request.rate))
        update(server, request)

    monkeypatch.setattr(Server, "take", taking)
    monkeypatch.setattr(Server, "answer", answering)
    monkeypatch.setattr(Server, "_update", updating)
    return events


def checked(log, workers, steps, lr):
    """Assert that one server took each part once, and at the right rate.

    Return for how many steps it was ahead at most: the parameters that it gave for a step t lacked
    gradients of step t - that number.
    """
    taken = Counter()
    since = {}
    ahead = 0
    expected_rate = None
    for action, worker, value in log:
        if action == "answered" and value >= 0:
            since[worker] = 0
            ahead = max(
                ahead, value - next(step for step in range(steps + 1) if taken[step] < workers)
            )
        elif action == "took":
            taken[value] += 1
            expected_rate = lr / max(workers, 1 + since.pop(worker))
            since = {other: count + 1 for other, count in since.items()}
        elif action == "rate":
            assert value == pytest.approx(expected_rate)
    assert taken == dict.fromkeys(range(steps), workers)
    return ahead


def slowed(monkeypatch, seconds, seen=None, until=None):
    """Rank 0 takes so much longer for each part.

    seen: gets (step, parameters) of each part as it begins.
    until: for rank 0's step, the step that another rank must begin meanwhile.
    """
    inner = training.load_batch

    def load_batch(dataset, replica, at, rows):
        if seen is not None:
            seen.append((at, replica.params.copy()))
        if replica.mesh.world.rank == 0:
            if until:
                wait_for(lambda: max(step for step, _ in seen) >= until(at))
            time.sleep(seconds)
        return inner(dataset, replica, at, rows)

    monkeypatch.setattr(training, "load_batch", load_batch)


@pytest.mark.parametrize("mode, bound", [("ssp:2", 2), ("async", None)])
def test_each_part_counts_once_and_the_bound_is_reached_but_never_exceeded(
    tmp_path, way, monkeypatch, logs, mode, bound
):
    """The optimizer counts, so that parameters say themselves how many gradients they have."""

    def count(params, grads, state, step, lr, scale):
        params += 1

    monkeypatch.setattr(
        build, "build_optimizer", lambda *arguments: Optimizer("sgd", lambda params: {}, count)
    )
    seen = []
    steps = 30
    workers = 3
    monkeypatch.setattr(training.RunTrainer, "next_steps", lambda trainer: range(steps))
    slowed(monkeypatch, 0.03, seen, until=lambda step: min(steps - 1, step + (bound or 6)))
    flags = f"--model softmax --dtype f64 --steps {steps} --lr 0.5 --strategy ps:{mode} --servers 2".split()
    chosen = options(tmp_path, *flags)
    initial = threads.run(
        1,
        lambda comm: new_replica(
            options(tmp_path, *flags[:4]), load(chosen, comm), comm
        ).params.copy(),
    )[0]
    train(workers + 2, chosen)
    np.testing.assert_allclose(final(tmp_path)["params"] - initial, workers * steps)
    ahead = [checked(log, workers, steps, 0.5) for log in logs.values()]
    assert len(ahead) == 2
    if bound is None:
        assert max(ahead) > 2
    else:
        assert max(ahead) == bound
        assert all(
            (params - initial).round().min() >= workers * (step - bound) for step, params in seen
        )
    parts = Counter(worker for action, worker, _ in logs[workers] if action == "took")
    assert parts[0] < min(parts[1], parts[2])


@pytest.mark.parametrize(
    "more", ["ps:async", "ps:ssp:2 --servers 2", "ps:async --compress int8 --compress-smallest 100"]
)
def test_asynchronous_servers_learn_and_resume(tmp_path, more):
    flags = f"--hidden 16 --lr 0.01 --strategy {more} --resume auto".split()
    for steps in (40, 75):
        summary = train(4, options(tmp_path, *flags, "--steps", str(steps)))
    assert summary["test_accuracy"] > 0.85
    assert (
        train(2, options(tmp_path, *flags[:4], "--resume", "auto", "--steps", "90"))[
            "test_accuracy"
        ]
        > 0.85
    )


@pytest.mark.parametrize("more", ["--hidden 16", "--model softmax --servers 2"])
def test_workers_may_have_rounded_parameters_but_servers_keep_all_bits(tmp_path, monkeypatch, more):
    monkeypatch.setenv("HPCAI_NODE", "0")
    seen = []
    flags = ["--steps", "40", "--lr", "0.01", *more.split(), "--strategy", "ps:async"]
    slowed(monkeypatch, 0, seen)
    train(3, options(tmp_path, *flags, "--pulls", "bf16", run="rounded"))
    assert all((params.view(np.uint32) & 0xFFFF == 0).all() for _, params in seen)
    saved = final(tmp_path, "rounded")["params"]
    assert (saved.view(np.uint32) & 0xFFFF != 0).mean() > 0.5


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
    sync, served = (
        train(4, options(tmp_path, *flags, "--strategy", name, run=name))
        for name in ("sync", "ps:async")
    )
    np.testing.assert_allclose(sync["epoch_losses"], served["epoch_losses"], rtol=1e-9)


def not_finite(monkeypatch):
    counts = Counter()

    def spoilt(name, grads):
        if name == "linear1":
            counts[id(grads)] += 1
            if counts[id(grads)] >= 9 and len(counts) == 3:
                grads["weight"][0, 0] = np.nan

    after_gradients(monkeypatch, spoilt)


def unreadable(monkeypatch):
    inner = training.load_batch

    def load_batch(dataset, replica, at, rows):
        if replica.mesh.world.rank == 1 and at > 5:
            raise OSError("the disk is gone")
        return inner(dataset, replica, at, rows)

    monkeypatch.setattr(training, "load_batch", load_batch)


@pytest.mark.parametrize(
    "fault, kind, words",
    [
        (not_finite, NonFiniteError, "the gradient of linear1.weight became nan in step"),
        (unreadable, OSError, "the disk is gone"),
    ],
)
def test_all_ranks_raise_one_workers_error_and_can_start_again(
    tmp_path, way, fault, kind, words, monkeypatch
):
    """No message of the first run may be left for the second."""
    flags = ["--hidden", "16", "--strategy", "ps:ssp:1", "--servers", "2"]

    def program(comm):
        with monkeypatch.context() as faulty:
            comm.barrier()
            if comm.rank == 0:
                fault(faulty)
            comm.barrier()
            with pytest.raises(kind) as raised:
                fit(options(tmp_path, *flags, "--steps", "60"), comm)
            comm.barrier()
        comm.barrier()
        return str(raised.value), fit(
            options(tmp_path, *flags, "--steps", "20", run="again"), comm
        )["steps"]

    for message, steps in threads.run(5, program):
        assert words in message
        assert steps == 20


def test_a_rank_that_fails_otherwise_releases_the_others(tmp_path, way, monkeypatch):
    for where, name in ((training, "load_batch"), (Server, "_update")):
        with monkeypatch.context() as faulty, pytest.raises(ZeroDivisionError):
            faulty.setattr(where, name, lambda *arguments: 1 / 0)
            train(
                4,
                options(
                    tmp_path, "--hidden", "16", "--steps", "20", "--strategy", "ps:async", run=name
                ),
            )
