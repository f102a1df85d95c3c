import numpy as np
import pytest

from hpcai.comm.transport.mpi import reductions


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("op", ["max", "min"])
def test_the_order_of_floats_is_kept_and_a_NaN_wins(dtype, op):
    tiny = np.finfo(dtype).smallest_subnormal
    huge = np.finfo(dtype).max
    x = np.array([-np.inf, -huge, -1, -tiny, -0.0, 0.0, tiny, 1, huge, np.inf], dtype)
    order = reductions.of_floats(x, op)
    assert (np.diff(order) > 0).all()
    assert reductions.floats_into(np.empty_like(x), order).tobytes() == x.tobytes()
    for sign in (np.nan, -np.nan):
        mixed = np.append(x, dtype(sign))
        order = reductions.of_floats(mixed, op)
        assert (order.argmax() if op == "max" else order.argmin()) == len(x)
        back = reductions.floats_into(np.empty_like(mixed), order)
        assert np.isnan(back[-1])
        assert not np.isnan(back[:-1]).any()


@pytest.mark.parametrize(
    "dtype, sent_dtype", [("u1", "i4"), ("u2", "i4"), ("u4", "i4"), ("u8", "i8")]
)
@pytest.mark.parametrize("op", ["max", "min"])
def test_unsigned_integers_go_as_signed_ones_of_the_same_order(dtype, sent_dtype, op):
    largest = np.iinfo(dtype).max
    values = [largest, 0, largest // 2 + 1, largest // 2, 1]
    x = np.array(values, dtype)

    def sort(sent):
        assert sent.dtype == sent_dtype
        sent.sort()

    reductions.reduce_by(sort, x, op, 2)
    assert x.tolist() == sorted(values)


@pytest.mark.parametrize("dtype", ["u1", "u4", "i2", "c8"])
@pytest.mark.parametrize("op, expected", [("sum", 12), ("mean", 6)])
def test_the_library_sums_and_a_mean_is_divided_once(dtype, op, expected):
    x = np.array([6], dtype)
    reductions.reduce_by(lambda sent: np.add(sent, sent, out=sent), x, op, 2)
    assert x[0] == expected
