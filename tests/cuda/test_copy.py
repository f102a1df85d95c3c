"""One kernel copies many arrays as numpy's assignments do, one after the other."""

from __future__ import annotations

import itertools
import math

import numpy as np
import pytest

from hpcai.ops.gpu.copy_launches import TYPES, copy_arrays
from tests.support import device

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")
CONVERSIONS = list(itertools.product(TYPES, repeat=2))


def assert_as_numpy(xp, targets, sources):
    """The arguments are numpy arrays or views; all the memory beneath them is compared."""
    buffers = {}

    def mirrored(x):
        base = x if x.base is None else x.base
        if id(base) not in buffers:
            with device.guarded(alignment=x.itemsize):
                buffers[id(base)] = base, xp.asarray(base)
        offset = x.ctypes.data - base.ctypes.data if x.size else 0
        return xp.ndarray(x.shape, x.dtype, buffers[id(base)][1].data + offset, x.strides)

    copy_arrays([*map(mirrored, targets)], [*map(mirrored, sources)])
    for target, source in zip(targets, sources, strict=True):
        target[...] = source.astype(target.dtype)
    for expected, on_gpu in buffers.values():
        actual = on_gpu.get()
        bits = f"u{actual.itemsize}"
        both_nan = np.isnan(actual) & np.isnan(expected)
        np.testing.assert_array_equal(actual.view(bits)[~both_nan], expected.view(bits)[~both_nan])


def random_view(rng, shape, dtype):
    order = rng.permutation(len(shape))
    steps = rng.choice([1, 1, 1, -1, 2, -2], len(shape))
    padded = [shape[axis] * abs(step) for axis, step in zip(order, steps, strict=True)]
    size = math.prod(padded)
    x = rng.normal(size=size + rng.integers(8)).astype(dtype)[:size].reshape(padded)
    return x[(*(slice(None, None, step) for step in steps), ...)].transpose(np.argsort(order))


def hard_values(dtype):
    """All 16-bit floats; for wider types also the ties between them, and the ties' neighbors."""
    patterns = np.arange(1 << 16, dtype=np.uint16)
    if dtype.itemsize == 2:
        return patterns.view(dtype).copy()
    x = np.concatenate([patterns.view(half).astype("f8") for half in TYPES if half.itemsize == 2])
    ties = np.append((x[1:] + x[:-1]) / 2, [65520, 1e300, -1e300, 2.0**-150, 0]).astype(dtype)
    neighbors = [np.nextafter(ties, dtype.type(side)) for side in (-np.inf, np.inf)]
    return np.concatenate([x.astype(dtype), ties, *neighbors])


@pytest.mark.parametrize(("to", "of"), CONVERSIONS, ids=str)
def test_conversions_have_numpys_bits(to, of):
    source = hard_values(of)
    assert_as_numpy(device.library("cupy"), [np.ones(source.size, to)], [source])


def test_any_strides(xp):
    rng = np.random.default_rng(0)
    shapes = (), (3, 0), (1, 1), (8193,), (33, 70), (3, 1500), (2, 9, 3, 3), (9, 2, 1, 35, 8)
    cases = list(itertools.product(shapes, CONVERSIONS))
    targets = [random_view(rng, shape, to) for shape, (to, _) in cases]
    sources = [random_view(rng, shape, of) for shape, (_, of) in cases]
    channels_last = rng.normal(size=(3, 3, 3, 40)).transpose(0, 3, 1, 2)
    targets += np.zeros(channels_last.shape), np.zeros((9, 40))
    sources += channels_last, np.broadcast_to(rng.normal(size=40), (9, 40))
    assert_as_numpy(xp, targets, sources)


def test_any_alignment_at_the_edges_of_tiles(xp):
    rng = np.random.default_rng(0)
    cases = list(itertools.product((8191, 8192, 8193), (0, 3), CONVERSIONS))
    targets = [np.zeros(n + 3, to)[:n] for n, _, (to, _) in cases]
    sources = [rng.normal(size=n + more).astype(of)[:n] for n, more, (_, of) in cases]
    assert_as_numpy(xp, targets, sources)


def test_the_later_of_overlapping_targets_wins(xp):
    rng = np.random.default_rng(0)
    for _ in range(20):
        x = np.zeros((12, 12))
        broadcast = np.ndarray((3, 12), x.dtype, x, strides=(0, 8))
        views = x, x.T, x[::-1], x[2:5], x[4:9], x[10], x[:, ::11], x[::11], x[:, 3], broadcast
        targets = [views[i] for i in rng.integers(len(views), size=5)]
        assert_as_numpy(xp, targets, [rng.normal(size=target.shape) for target in targets])


def test_5000_arrays_and_tied_ones_take_one_upload_and_one_kernel():
    xp = device.library("cupy")
    flat = xp.empty((5000, 2, 2), "f4")
    values = np.arange(20_008.0).reshape(-1, 2, 2)
    sources = list(xp.asarray(values))
    with device.calls() as calls:
        copy_arrays([], [])
        copy_arrays([*flat, flat[0], flat[1].T], sources)
    kinds = [call.kind for call in calls if call.kind not in ("allocation", "poll")]
    assert kinds == ["to device", "kernel"]
    np.testing.assert_array_equal(flat.get(), [values[-2], values[-1].T, *values[2:-2]])


def test_tables_outlive_the_kernels_queued_on_several_streams():
    xp = device.library("cupy")
    sources = xp.asarray(np.arange(400.0).reshape(100, 4))
    targets = xp.zeros_like(sources)
    streams = [xp.cuda.Stream(non_blocking=True) for _ in range(3)]
    xp.cuda.Device().synchronize()
    for target, source, stream in zip(targets, sources, itertools.cycle(streams)):
        with stream:
            copy_arrays([target], [source])
        xp.zeros(12)  # would overwrite a table that was freed too early
    xp.cuda.Device().synchronize()
    np.testing.assert_array_equal(targets.get(), sources.get())


def test_arrays_that_do_not_match_are_refused():
    x = device.library("cupy").empty(4)
    with pytest.raises(ValueError, match="as many sources"):
        copy_arrays([x], [])
    with pytest.raises(ValueError, match="shape"):
        copy_arrays([x], [x[:3]])
    with pytest.raises(TypeError, match="got int64"):
        copy_arrays([x], [x.view("i8")])
