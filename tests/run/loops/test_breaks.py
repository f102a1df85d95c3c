"""A loop that all ranks leave is saved, and stays ended. Half a step is never saved."""

import contextlib
import itertools
import signal
import sys

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import RankMismatch, UsageError
from tests.support.run.loops import start
from tests.support.run.run import saved


class ProgressBar:
    """Holds its iterable, and iterates in a generator, as tqdm does."""

    def __init__(self, items):
        self.items = items

    def __iter__(self):
        for item in self.items:  # noqa: UP028 `yield from` would close the items
            yield item


LOOPS = {
    "steps": lambda run: run.steps(9),
    "batches": lambda run: run.batches([0, 1], 5),
    "epochs": lambda run: run.epochs(9),
}


def breaks(items, step):
    for _ in items():
        if step():
            break


def returns(items, step):
    for number, _ in enumerate(items()):
        if step():
            return number
    return None


def breaks_from_a_bar(items, step):
    bar = ProgressBar(items())
    for _ in bar:
        if step():
            break


def slices(items, step):
    for _ in itertools.islice(items(), 3):
        step()


def zips(items, step):
    for _ in zip(range(3), items(), strict=False):
        step()


def slices_a_generator(items, step):
    for _ in itertools.islice((item for item in items()), 3):
        step()


def steps_in_a_generator(items, step):
    for _ in (step() for _ in items()):
        pass


def stored(folder):
    with hpcai.Run(None, threads.alone(), resume=folder) as run:
        return run.track(weights=np.zeros(1)).item(), run.step


@pytest.mark.parametrize(
    "loop, leave",
    [
        *itertools.product(LOOPS, [breaks, returns, breaks_from_a_bar]),
        *itertools.product(["steps", "batches"], [slices, zips, slices_a_generator]),
    ],
)
def test_a_loop_that_is_left_is_saved_and_stays_ended(tmp_path, loop, leave):
    def body(run, make):
        weights = run.track(weights=np.zeros(1))
        leave(lambda: LOOPS[loop](run), lambda: np.add(weights, 1, out=weights) == 3)
        weights *= 10
        make([weights.item(), run.step])

    for ranks in (2, 1, 1):
        assert start(tmp_path, body, ranks, resume="auto") == [[30, 3]]
    assert stored(tmp_path) == (3, 3)


def test_loops_follow_those_that_were_left(tmp_path):
    def body(run, make):
        for epoch in run.epochs(3):
            for batch in run.batches([1, 2, 3]):
                make([epoch, batch])
                if batch == 2:
                    break
            if epoch == 1:
                break
        held = enumerate(run.batches([4, 5, 6]))
        for number, batch in held:
            make(batch)
            if batch == 5 or number > 5:
                break
        run.track(later=[])
        for step in run.steps(8):
            make(step)

    for step in range(9):
        made = start(tmp_path, body, 1 + step % 2, step, resume="auto")
    assert made == [[0, 1], [0, 2], [1, 1], [1, 2], 4, 5, 6, 7]


def test_a_preemption_within_a_generator_does_not_end_its_epochs(tmp_path):
    def batches(run):
        for _ in run.epochs(2):
            yield from run.batches([1], data="own")
            yield from run.batches([2, 3], data="own")

    def body(run, make):
        for batch in batches(run):
            make(batch)

    for step in range(7):
        made = start(tmp_path, body, leave_at=step, resume="auto")
    assert made == [1, 2, 3] * 2


def test_a_loop_may_be_taken_in_parts_but_not_after_a_break():
    def body(run, make):
        steps = run.steps(9)
        for _ in range(2):
            for step in itertools.islice(steps, 2):
                make(step)
        for step in steps:
            assert step == 4
            break
        list(steps)

    with pytest.raises(UsageError, match="`break` has ended"):
        start(None, body)


@pytest.mark.parametrize("loop", [*LOOPS, "repeat"])
def test_a_clean_exit_saves(tmp_path, loop):
    def body(run, make):
        weights = run.track(weights=np.zeros(1))

        def step(*_):
            if np.add(weights, 1, out=weights) == 3:
                sys.exit(0)

        run.repeat(step, 9) if loop == "repeat" else breaks(lambda: LOOPS[loop](run), step)

    with pytest.raises(SystemExit):
        start(tmp_path, body)
    start(tmp_path, body, resume="auto")
    assert stored(tmp_path) == (3, 3)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(
    "leave", [breaks, returns, breaks_from_a_bar, slices, steps_in_a_generator]
)
@pytest.mark.parametrize("is_caught_within", [False, True])
def test_an_exception_saves_no_half_step(tmp_path, loop, leave, is_caught_within):
    def body(run, make):
        weights = run.track(weights=np.zeros(1))

        def step():
            if np.add(weights, 1, out=weights) == 3:
                raise KeyError

        with contextlib.suppress(*[KeyError] * is_caught_within):
            leave(lambda: LOOPS[loop](run), step)

    with contextlib.suppress(KeyError):
        start(tmp_path, body, checkpoint_steps=1)
    assert 3 not in saved(tmp_path)


def test_an_error_of_a_zipped_loader_does_not_end_the_loop(tmp_path):
    def body(run, make):
        with contextlib.suppress(ZeroDivisionError):
            for _ in zip(run.steps(9), map((1).__floordiv__, [1, 0]), strict=False):
                make(0)

    start(tmp_path, body)
    assert saved(tmp_path) == []


def test_the_exit_of_a_signal_handler_saves_no_half_step(tmp_path):
    former = signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
    try:
        with pytest.raises(SystemExit), hpcai.Run(tmp_path, threads.alone(), quiet=True) as run:
            for _ in run.steps(9):
                signal.raise_signal(signal.SIGALRM)
    finally:
        signal.signal(signal.SIGALRM, former)
    assert saved(tmp_path) == []


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("is_before_the_sum", [False, True])
def test_a_break_on_some_ranks_is_an_error(tmp_path, loop, is_before_the_sum):
    def body(run, make):
        for _ in LOOPS[loop](run):
            if run.comm.rank == 1 and is_before_the_sum:
                break
            run.comm.allreduce(np.zeros(3, np.float32))
            if run.comm.rank == 1:
                break

    with pytest.raises(RankMismatch):
        start(tmp_path, body, 3)
    assert saved(tmp_path) == []
