"""Runs of thread ranks, and the law that every kind of state keeps."""

import collections
import dataclasses

import numpy as np

import hpcai
from hpcai.errors import HpcaiError
from hpcai.run.tracked import kinds
from hpcai.run.tracked.state import TrackedState
from tests.support.run.ranks import on_ranks


def opened(folder, comm, **settings):
    return hpcai.Run(folder, comm, quiet=True, signals=(), **settings)


def train(folder, ranks, make, step, total, **settings):
    """Return each rank's state after `total` steps.

    make(comm): the state by name; step(state, number, comm): new values.
    """

    def program(comm):
        state = make(comm)
        with opened(folder, comm, **settings) as run:
            for name, value in state.items():
                state[name] = run.track(**{name: value})
            for number in run.steps(total):
                if replaced := step(state, number, comm):
                    run.track(**replaced)
                    state |= replaced
        return state

    return on_ranks(ranks, program)


def no_step(state, number, comm):
    return state


def refusal(ranks, program):
    """Return the one line with which all ranks fail."""

    def failing(comm):
        try:
            program(comm)
        except HpcaiError as error:
            return str(error)
        return None

    (line,) = set(on_ranks(ranks, failing))
    assert line is not None
    assert "\n" not in line
    return line


def tracking(folder, make, total=1):
    """Return a program that tracks make(comm) and makes empty steps."""

    def program(comm):
        with opened(folder, comm) as run:
            run.track(**make(comm))
            for _ in run.steps(total):
                pass

    return program


def after_failure(ranks, lost, make, attempt, then):
    """Return then(values, comm) of the survivors, which return to the state that they had before
    attempt(values, comm).
    """

    def program(comm):
        state = TrackedState(comm, lambda read: None)
        state.add(make(comm))
        state.seal()
        state.remember()
        state.remember()
        for name, value in (attempt(state.values, comm) or {}).items():
            state.replace(name, value)
        left = comm.split(None if comm.rank in lost else 0)
        if left is None:
            return None
        survivors = [rank for rank in range(ranks) if rank not in lost]
        for _ in range(2):  # as after a second failure during the recovery
            state.recover(left, survivors)
        return then(state.values, left)

    return [result for rank, result in enumerate(on_ranks(ranks, program)) if rank not in lost]


def restored(current, saved):
    return kinds.restore(kinds.describe(current, "x"), kinds.describe(saved, "x"))


def assert_same(got, expected):
    """Assert equal types, orders and bits."""
    assert type(got) is type(expected)
    if isinstance(expected, (np.ndarray, np.generic)):
        assert (got.dtype, got.shape, got.tobytes()) == (
            expected.dtype,
            expected.shape,
            expected.tobytes(),
        )
    elif isinstance(expected, dict):
        assert_same(list(got.items()), list(expected.items()))
    elif isinstance(expected, (list, tuple, collections.deque)):
        for pair in zip(got, expected, strict=True):
            assert_same(*pair)
    elif dataclasses.is_dataclass(expected):
        assert_same(vars(got), vars(expected))
    elif isinstance(expected, set):
        assert got == expected
    else:
        assert repr(got) == repr(expected)
