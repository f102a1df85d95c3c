"""The native check accepts exactly the calls that Python's check accepts, also after it has cached
similar calls.
"""

from __future__ import annotations

import gc
import itertools
import pickle
import weakref

import numpy as np
import pytest

from hpcai import ops
from hpcai.ops import signature
from hpcai.ops.signature import U32, U64


@pytest.fixture(params=["native", "Python"])
def takes(request, monkeypatch):
    if request.param == "native" and signature.CheckedOperation is None:
        pytest.skip("the kernels are not built")
    if request.param == "Python":
        monkeypatch.setattr(signature, "CheckedOperation", None)
    return signature.takes


def grown(takes):
    """An operation with every kind of argument: out is x, `times` over in its columns."""

    @takes(
        out="f32 n times*k",
        x="T n k",
        index="i64|u8 n <n",
        more="f32 n",
        writes="out",
        strided="x",
        where={"times > 0": "times from 1", "0 <= rate < 1": "a rate from 0 to below 1"},
    )
    def operation(
        out,
        x,
        index,
        more: np.ndarray | None,
        times: int,
        rate: float,
        name: str = "a",
        flag: bool = False,
        key: U64 = 0,
        small: U32 = 0,
    ):
        out[...] = np.tile(x[index], times)
        return out, more, times, rate, name, flag, key, small

    return operation


def arguments(**changed):
    x = np.arange(6, dtype=np.float32).reshape(3, 2)
    passed = {
        "out": np.zeros((3, 4), np.float32),
        "x": x,
        "index": np.array([2, 0, 1]),
        "more": None,
        "times": 2,
        "rate": 0.5,
    }
    return {**passed, **changed}


NO = object()
VALUES = {
    "times": [True, 2.0, np.int32(2), np.float64(2), 2**70, -2, 0, 3, None, "2", NO],
    "rate": [1, 0, True, np.float32(0.5), 1.0, float("nan"), -0.0, 5e-324, "0.5", None, 2**70],
    "name": ["b", np.str_("c"), b"d", None, 7, "b" * 50],
    "flag": [True, np.True_, 1, 0.0, None],
    "key": [2**64 - 1, 2**64, -1, np.uint64(7), 1.0, True],
    "small": [2**32 - 1, 2**32, -1, np.uint8(7)],
    "more": [np.zeros(3, np.float32), np.zeros(2, np.float32), np.zeros(3), [0, 0, 0]],
    "index": [
        np.array([0, 0, 2], np.uint8),
        np.array([0, 3, 0]),
        np.array([0, -1, 0]),
        np.array([0, 1]),
        np.array([0, 1, 2], np.int32),
    ],
    "x": [
        np.ones((2, 3), np.float32).T,
        np.ones((3, 4), np.float32)[:, ::2],
        np.ones((3, 2)),
        np.ones((3, 2), ">f4"),
        np.ones((3, 2), np.float32)[::-1],
        np.ones((3, 3), np.float32),
    ],
}


def outcome(operation, passed):
    passed = {
        name: x.copy(order="K") if isinstance(x, np.ndarray) and x.flags.c_contiguous else x
        for name, x in passed.items()
    }
    try:
        out, *rest = operation(**{name: x for name, x in passed.items() if x is not NO})
    except (TypeError, ValueError) as error:
        assert not passed["out"].any()
        return type(error), str(error)
    return out.tolist(), rest


def test_the_native_and_the_python_check_agree(monkeypatch):
    if signature.CheckedOperation is None:
        pytest.skip("the kernels are not built")
    quick = grown(signature.takes)
    monkeypatch.setattr(signature, "CheckedOperation", None)
    slow = grown(signature.takes)
    singles = [{name: value} for name, values in VALUES.items() for value in values]
    pairs = [{**a, **b} for a, b in itertools.combinations(singles, 2) if a.keys() != b.keys()]
    refused = 0
    for _ in range(2):  # the second time all that was let in has been seen
        for changed in [{}, *singles, *pairs]:
            passed = arguments(**changed)
            expected = outcome(slow, passed)
            got = outcome(quick, passed)
            assert repr(got) == repr(expected), changed
            refused += isinstance(expected[0], type)
    assert refused > 500


def test_one_number_of_three_types_is_three_kinds_of_call(takes):
    operation = grown(takes)
    assert operation(**arguments())[2] == 2
    for other in (True, 2.0, "2"):
        with pytest.raises((TypeError, ValueError), match="times"):
            operation(**arguments(times=other))
    assert operation(**arguments(rate=0))[3] == 0
    with pytest.raises(ValueError, match="rate"):
        operation(**arguments(rate=1))


def test_overlapping_arrays_are_refused_after_a_cached_call(takes):
    operation = grown(takes)
    raw = np.zeros(64, np.float32)
    out = raw[:12].reshape(3, 4)
    operation(**arguments(out=out, x=raw[12:18].reshape(3, 2)))
    for x in (
        raw[11:17].reshape(3, 2),
        raw[4:10].reshape(3, 2),
        raw[23:5:-3].reshape(3, 2),
        raw[8:20].reshape(3, 4)[:, ::2],
    ):
        with pytest.raises(ValueError, match="overlap"):
            operation(**arguments(out=out, x=x))
    operation(**arguments(out=out, x=raw[29:11:-3].reshape(3, 2)))


def test_values_of_arrays_with_gaps_are_looked_at_too(takes):
    @takes(index="i64 n <n", strided="index")
    def operation(index):
        return index.tolist()

    whole = np.array([1, 9, 0, 9])
    assert operation(whole[::2]) == [1, 0]
    for bad in (whole, np.array([0, 7, 2, 7])[::2]):
        with pytest.raises(ValueError, match="every index from 0 to below"):
            operation(bad)
    assert operation(np.array([1, 0])) == [1, 0]


def test_an_array_may_be_another_where_declared(takes):
    @takes(out="f32 *", x="f32 *", writes="out", same="out x")
    def operation(out, x):
        return out

    x = np.zeros(9, np.float32)
    for _ in range(2):
        assert operation(x, x) is x
        assert operation(x[:4], x[4:8]) is not None
        with pytest.raises(ValueError, match="overlap"):
            operation(x[:5], x[4:])


def test_many_kinds_of_call_are_neither_kept_for_ever_nor_mixed_up(takes):
    @takes(x="f32 n", y="f32 n", writes="x")
    def operation(x, y):
        return len(x)

    for n in [*range(1, 3 * signature.MAX_CACHED_SHAPES), 5]:
        assert operation(np.zeros(n, np.float32), np.zeros(n, np.float32)) == n
    with pytest.raises(ValueError, match="y of shape"):
        operation(np.zeros(5, np.float32), np.zeros(6, np.float32))


def test_the_check_is_reentrant(takes):
    @takes(x="f32 n", writes="x")
    def operation(x, deep: int):
        return operation(x[1:].copy(), deep - 1) + 1 if deep else 0

    assert operation(np.zeros(9, np.float32), 5) == 5
    assert operation(np.zeros(9, np.float32), deep=3) == 3


def test_a_checked_operation_has_the_attributes_of_its_function(takes):
    operation = grown(takes)
    assert (operation.__name__, operation.__wrapped__, operation.__module__) == (
        "operation",
        operation.unchecked,
        __name__,
    )
    for wrong in (
        lambda: operation(),
        lambda: operation(*range(11)),
        lambda: operation(**arguments(), nothing=1),
    ):
        with pytest.raises(TypeError, match="argument"):
            wrong()
    assert pickle.loads(pickle.dumps(ops.fold_into)) is ops.fold_into

    class Owner:
        @takes(x="f32 n")
        def size(self, x):
            return self, x.size

    owner = Owner()
    assert owner.size(np.zeros(3, np.float32)) == (owner, 3)


def test_a_checked_operation_is_freed_with_its_cache(takes):
    class Mark:
        pass

    operation = grown(takes)
    mark = Mark()
    operation.itself, operation.mark, gone = operation, mark, weakref.ref(mark)
    operation(**arguments(), name="".join(["a", "name"]))
    del operation, mark
    gc.collect()
    assert gone() is None
