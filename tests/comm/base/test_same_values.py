"""`comm.require_same`, and slow work on rank 0."""

import threading
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.errors import UsageError


class Pair(NamedTuple):
    a: int
    b: str


def with_one_changed(n):
    x = np.zeros(n)
    x[n // 2] = 1e-300
    return x


EQUAL = [
    (3, np.int64(3)),
    (float("nan"), float("nan")),
    ("a/b", Path("a/b")),
    ({"a": 1, "b": [2]}, {"b": (2,), "a": 1}),
    ({"x", "y", 8, 0}, {0, 8, "y", "x"}),
    (np.arange(6).reshape(2, 3), np.asfortranarray(np.arange(6).reshape(2, 3))),
    (np.array(["a", None]), np.array(["a", None])),
    (Pair(1, "b"), Pair(1, "b")),
    (np.mean, np.mean),
]
DIFFERENT = [
    (1, 1.0),
    (1, True),
    (1, "1"),
    (None, "None"),
    (["a", "b"], ["a', 'b"]),
    ([[1], [2]], [[1, 2]]),
    ("x" * 1000 + "a", "x" * 1000 + "b"),
    (np.zeros(10_000), with_one_changed(10_000)),
    (np.zeros((2, 3)), np.zeros((3, 2))),
    (np.zeros(2, np.float32), np.zeros(2, np.int32)),
    ({"w": np.zeros(10_000)}, {"w": with_one_changed(10_000)}),
    (np.mean, np.sum),
]


def problems(first, last):
    """Return each of 3 ranks' message, if the last has other values."""

    def program(comm):
        try:
            comm.require_same("my advice", **(last if comm.rank == 2 else first))
        except UsageError as error:
            return str(error)
        return ""

    return threads.run(3, program)


@pytest.mark.parametrize("first, last", EQUAL)
def test_equal_values_pass(first, last):
    assert problems({"x": first, "y": 0}, {"y": 0, "x": last}) == [""] * 3


@pytest.mark.parametrize("first, last", DIFFERENT)
def test_a_difference_is_named_on_all_ranks(first, last):
    (message,) = set(problems({"x": 0, "value": first}, {"x": 0, "value": last}))
    assert message.startswith("value: expected the same on all ranks, got ")
    assert "rank 2" in message
    assert message.endswith("; my advice")
    assert len(message) < 300


def test_a_name_that_some_ranks_lack_differs():
    assert "got 1 on rank 0 and nothing on rank 2" in problems({"x": 1}, {})[0]
    assert "got nothing on rank 0 and 1 on rank 2" in problems({}, {"x": 1})[0]


def test_what_cannot_be_compared_is_refused_on_all_ranks():
    (message,) = set(problems({"x": 1}, {"x": threading.Lock()}))
    assert message.startswith("x: expected a value that ranks can compare, got lock")


@pytest.mark.parametrize("library", ["torch", "jax.numpy"])
@pytest.mark.slow
def test_arrays_of_other_libraries_are_compared_by_their_bits(library):
    xp = pytest.importorskip(library)
    assert problems({"x": xp.ones(3)}, {"x": xp.ones(3)}) == [""] * 3
    assert all(problems({"x": xp.ones(3)}, {"x": xp.zeros(3)}))
    assert all(
        problems({"x": xp.ones(3, dtype=xp.bfloat16)}, {"x": xp.zeros(3, dtype=xp.bfloat16)})
    )
    assert (
        problems({"x": xp.ones(3, dtype=xp.bfloat16)}, {"x": xp.ones(3, dtype=xp.bfloat16)})
        == [""] * 3
    )
    if library == "torch":
        assert problems({"x": xp.nn.Parameter(xp.ones(3))}, {"x": xp.ones(3)}) == [""] * 3


def test_slow_work_runs_while_the_ranks_keep_calling(monkeypatch):
    monkeypatch.setattr("hpcai.comm.watchdog.heartbeat.HEARTBEAT_S", 0.001)

    def program(comm):
        def work():
            calls = comm.calls
            while comm.calls < calls + 3:
                threading.Event().wait(0.001)
            return comm.rank

        return comm.on_root(work, slow=True), comm.on_all(work, slow=True)

    assert threads.run(2, program) == [(0, 0), (0, 1)]
