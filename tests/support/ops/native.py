"""What ops/test_native.py shares with other tests."""

import numpy as np

from hpcai.common.xp import DTYPES


def hard(name, n, seed, offset=0):
    """n values, among them zeros of both signs, subnormals, the extremes, infinities and NaN; not
    aligned with offset > 0.
    """
    rng = np.random.default_rng([seed, n])
    dtype = DTYPES[name]
    out = np.empty(n + offset, dtype)[offset:]
    if dtype.kind == "i":
        info = np.iinfo(dtype)
        out[:] = rng.integers(info.min, info.max, n, dtype, endpoint=True)
        return out
    bits = rng.integers(0, 1 << (8 * dtype.itemsize - 1), n, np.uint64) | (
        rng.integers(0, 2, n, np.uint64) << np.uint64(8 * dtype.itemsize - 1)
    )
    out.view(f"u{dtype.itemsize}")[:] = bits
    special = np.array([0.0, -0.0, np.inf, -np.inf, np.nan, 1.0, -1.0, 65504, 1e-8], np.float64)
    with np.errstate(all="ignore"):
        out[::3] = special[rng.integers(0, len(special), len(out[::3]))].astype(dtype)
    return out


def assert_same(a, b):
    """Equal bits, except that any NaN is as good as any other."""
    if a.dtype.kind == "i":
        np.testing.assert_array_equal(a, b)
        return
    wide_a = a.astype(np.float64)
    wide_b = b.astype(np.float64)
    np.testing.assert_array_equal(wide_a, wide_b)
    same_sign = np.signbit(wide_a) == np.signbit(wide_b)
    assert (same_sign | np.isnan(wide_a) | (wide_a == 0)).all()
