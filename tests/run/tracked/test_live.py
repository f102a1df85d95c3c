"""Reducers, schedulers and sparse gradients resume although the program does not track them."""

import contextlib
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.errors import Preempted
from hpcai.run.queue import signals
from tests.support import command
from tests.support.run.helpers import opened
from tests.support.run.ranks import on_ranks

SIZE = 200


def new_reducer(comm, compress="topk:0.1"):
    return hpcai.GradientReducer(comm, compress, min_elements=0)


def start(folder, program, ranks=2, leave_at=None):
    """Return rank 0's result of program(open_run, comm), or None if it is preempted."""

    def on_rank(comm):
        @contextlib.contextmanager
        def open_run(name="run"):
            with opened(folder / name, comm, resume="auto") as run:

                def end_step():
                    run._job.votes[signals.LEAVE] = name == "run" and run.step == leave_at

                yield run, end_step

        with contextlib.suppress(Preempted):
            return program(open_run, comm)
        signals._unanswered.clear()
        return None

    return on_ranks(ranks, on_rank)[0]


def descend(w, reducer, seed=0):
    target = np.random.default_rng([seed, reducer.comm.rank]).normal(size=SIZE)
    w -= 0.1 * reducer.mean((w - target).astype(np.float32))


def before_and_inside(open_run, comm):
    first = new_reducer(comm)
    with open_run() as (run, end_step):
        w = run.track(w=np.zeros(SIZE))
        others = [new_reducer(comm), new_reducer(comm), new_reducer(comm, "int8sr")]
        run.track(tracked=others[0])
        for step in run.steps(6):
            descend(w, [first, *others][step % 4], step % 4)
            descend(w, others[1], 9)
            end_step()
    return w


def at_the_first_step(open_run, comm):
    outer = new_reducer(comm)
    late = {}
    with open_run() as (run, end_step):
        w = run.track(w=np.zeros(SIZE))
        for epoch in range(2):
            for step in run.steps(3 * epoch + 3):
                descend(w, outer, 5)
                for seed in range(2) if step % 2 == 0 else ():
                    late[seed] = late.get(seed) or new_reducer(comm)
                    descend(w, late[seed], seed)
                end_step()
    return w


def one_for_each_fold(open_run, comm):
    outer = new_reducer(comm)
    kept = []
    with open_run() as (run, end_step):
        w = run.track(w=np.zeros(SIZE))
        for fold in run.epochs(3):
            kept.append(new_reducer(comm))
            for _ in run.batches([1, 2], data="own"):
                descend(w, kept[-1], fold)
                descend(w, outer, 5)
                end_step()
    return w


def after_an_ended_run(open_run, comm):
    kept = []
    for name in ("earlier", "run"):
        kept.append(new_reducer(comm))
        descend(np.zeros(SIZE), kept[-1])  # a warm-up
        with open_run(name) as (run, end_step):
            w = run.track(w=np.zeros(SIZE))
            for _ in run.steps(6):
                descend(w, kept[-1], len(kept))
                end_step()
    return w


def of_some_ranks(open_run, comm):
    reducer = new_reducer(comm.split(comm.rank // 2))
    with open_run() as (run, end_step):
        w = run.track(w=hpcai.per_rank(np.zeros(SIZE)))
        for _ in run.steps(6):
            descend(w, reducer)
            end_step()
    return w


def with_a_scheduler(open_run, comm):
    torch = pytest.importorskip("torch")
    w = torch.zeros(1, requires_grad=True)
    optimizer = torch.optim.SGD([w], 0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=2, growth_interval=2)
    with open_run() as (run, end_step):
        run.track(w=w, optimizer=optimizer)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step)
        for _ in run.steps(6):
            optimizer.zero_grad()
            scaler.scale(w.sum()).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            end_step()
    return np.array([w.item(), scaler.get_scale()])


def with_sparse_gradients(open_run, comm):
    torch = pytest.importorskip("torch")
    table = torch.nn.Embedding.from_pretrained(torch.ones(4, 2), freeze=False, sparse=True)
    optimizer = torch.optim.SparseAdam(list(table.parameters()))
    with open_run() as (run, end_step):
        run.track(table=table, optimizer=optimizer)
        for step in run.steps(6):
            table(torch.tensor([step % 4])).sum().backward()
            if step % 3 == 2:
                optimizer.step()
                optimizer.zero_grad()
            end_step()
    return table.weight.detach().numpy()


@pytest.mark.parametrize(
    ("program", "ranks"),
    [
        (before_and_inside, 2),
        (at_the_first_step, 2),
        (one_for_each_fold, 2),
        (after_an_ended_run, 2),
        (of_some_ranks, 4),
        (with_a_scheduler, 1),
        (with_sparse_gradients, 1),
    ],
)
def test_a_run_that_is_preempted_twice_ends_as_an_undisturbed_one(tmp_path, program, ranks):
    expected = start(tmp_path / "whole", program, ranks)
    for step in (1, 2):
        assert start(tmp_path, program, ranks, leave_at=step) is None
    np.testing.assert_array_equal(start(tmp_path, program, ranks), expected)


@pytest.mark.parametrize("is_late", [False, True])
def test_the_total_of_the_residuals_stays_on_other_ranks(tmp_path, is_late):
    def program(open_run, comm):
        reducer = None if is_late else new_reducer(comm)
        with open_run() as (run, end_step):
            lag = run.track(lag=np.zeros(SIZE))
            for step in run.steps(3):
                reducer = reducer or new_reducer(comm)
                gradient = np.random.default_rng([step, comm.rank]).random(SIZE, np.float32)
                lag += comm.allreduce(gradient, "mean", out="new") - reducer.mean(gradient)
                end_step()
        return lag, reducer.owed()

    start(tmp_path, program, ranks=3, leave_at=0)
    start(tmp_path, program, ranks=4, leave_at=1)
    lag, residuals = start(tmp_path, program, ranks=2)
    assert np.abs(lag).max() > 1
    np.testing.assert_allclose(residuals, lag, atol=1e-5)


@pytest.mark.slow
@command.needs_mpirun
def test_the_residuals_of_hooks_and_of_horovod_resume(tmp_path):
    pytest.importorskip("torch")
    program = [str(Path(__file__).with_name("hooks_program.py"))]
    code, _, err = command.run(2, tmp_path, program=program)
    assert code == 0, err
