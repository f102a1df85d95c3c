"""Every operation gives on device arrays what it gives on numpy's, waits for nothing, and refuses
the same calls.
"""

import inspect

import numpy as np
import pytest

from hpcai.common.xp import bfloat16
from hpcai.ops import blocks, native
from hpcai.ops.gpu import device
from tests.support import device as devices
from tests.support.ops.signature import CASES, operation

pytestmark = pytest.mark.slow

LOOSE = {
    "orthonormalise",
    "col2im",
    "conv2d",
    "avg_pool",
    "gelu",
    "gate",
    "rotary_backward",
    "softmax",
    "squared",
    "sum_of",
    "norm",
    "attention",
    "gqa",
    "soft_cap",
    "exponentials",
    "column",
    "multiply",
    "embed",
    "cross",
    "matmul",
}
"""Words of operations whose sums or functions may be rounded in another way; all others have the
same bits.
"""

COPIES = {"select_above", "orthonormalize_into"}
"""An operation whose results have a length that depends on values, and one that copies the lengths
of matrices once.
"""

HOST_MODULES = {"sparse", "packed", "generation"}
HOST = {
    name for name in CASES if operation(name.split()[0]).__module__.split(".")[-1] in HOST_MODULES
}
"""Operations whose many small steps, one after the other, are no work for a GPU, and those of the
engine, which runs on CPUs.
"""


def called(name, xp):
    """The arrays after the call, and what it gave, in the host's memory; and the copies that it
    made.
    """
    arrays, scalars, _ = CASES[name]
    call = operation(name.split()[0])
    passed = devices.on(xp, {key: x.copy() for key, x in arrays.items()})
    names = [each for each in inspect.signature(call).parameters if each not in arrays]
    more = scalars if isinstance(scalars, dict) else dict(zip(names, scalars, strict=False))
    with np.errstate(all="ignore"), devices.copies() as copies_made:
        result = call(**passed, **more)
    return devices.off(passed), devices.off(result), copies_made


def assert_equal(actual, expected, exact):
    actual = np.asarray(actual)
    expected = np.asarray(expected)
    assert actual.shape == expected.shape
    if exact:
        np.testing.assert_array_equal(actual, expected)
    else:
        np.testing.assert_allclose(
            actual,
            expected,
            rtol=1e-5,
            atol=2e-6 * max(1.0, np.nanmax(np.abs(expected), initial=0)),
        )


@pytest.mark.parametrize("name", sorted(HOST))
def test_a_host_operation_refuses_device_arrays(name):
    with pytest.raises(TypeError, match="expected numpy arrays, got arrays on a device"):
        called(name, devices.library("cupy"))


@pytest.mark.parametrize("name", [name for name in CASES if name not in HOST])
def test_device_and_host_give_the_same_result(name):
    (on_gpu, result, copies_made), (on_cpu, expected, _) = (
        called(name, devices.library(each)) for each in ("cupy", "numpy")
    )
    exact = not any(word in name for word in LOOSE)
    for key in on_cpu:
        assert on_gpu[key].dtype == on_cpu[key].dtype
        assert_equal(on_gpu[key].astype(np.float64), on_cpu[key].astype(np.float64), exact)
    for a, b in zip(
        *(each if isinstance(each, tuple) else (each,) for each in (result, expected)), strict=True
    ):
        if b is not None:
            assert_equal(a, b, exact)
    assert copies_made == [] or name in COPIES


def test_invalid_arguments_are_refused_on_a_device_too():
    xp = devices.library("cupy")
    host = np.ones((3, 4), np.float32)
    x = xp.asarray(host)
    relu = operation("relu_into")
    for out, words in (
        (host.copy(), "expected all arrays on one device, got out in the host's memory"),
        (xp.asarray(host.astype(np.float64)), "expected x of float64, got float32"),
        (xp.asarray(host[:2]), r"expected x of shape \(2, 4\), got \(3, 4\)"),
        (xp.zeros((4, 3), np.float32).T, "not contiguous"),
        (xp.zeros(49, np.uint8)[1:].view(np.float32).reshape(3, 4), "not aligned"),
        ([[1.0]], "as a numpy array, got list"),
    ):
        with pytest.raises((TypeError, ValueError), match=words):
            relu(out, x)
    with pytest.raises(ValueError, match="not to overlap"):
        relu(x.reshape(-1)[:8], x.reshape(-1)[4:])
    assert relu(x, x) is x


def test_a_label_that_is_no_class_makes_the_loss_nan_without_waiting():
    xp = devices.library("cupy")
    logits = xp.ones((3, 4), np.float32)
    labels = xp.asarray(np.array([0, 4, 1]))
    loss, _ = operation("softmax_cross_entropy_into")(xp.empty_like(logits), logits, labels, 1.0)
    assert np.isnan(float(loss))


def test_top_k_without_a_threshold_is_the_sorted_choice():
    xp = devices.library("cupy")
    rng = np.random.default_rng(0)
    for x in (
        rng.normal(size=1000),
        np.round(rng.normal(size=1000)),
        np.zeros(1000),
        np.where(rng.random(1000) < 0.1, np.nan, 1),
    ):
        x = x.astype(np.float32)
        index, value = blocks.codecs.largest(xp.asarray(x), 77, None)
        magnitude = np.where(np.isnan(x), np.inf, np.abs(x))
        reference_value = np.sort(np.lexsort((np.arange(1000), -magnitude))[:77])
        np.testing.assert_array_equal(devices.to_host(index), reference_value)
        np.testing.assert_array_equal(devices.to_host(value), x[reference_value])


def test_casts_on_a_device_know_bf16():
    xp = devices.library("cupy")
    x = np.random.default_rng(0).normal(size=100).astype(np.float32)
    actual = native.cast_into(xp.empty(100, bfloat16), xp.asarray(x))
    np.testing.assert_array_equal(
        devices.to_host(actual).view(np.uint16), x.astype(bfloat16).view(np.uint16)
    )


@devices.only_standin
def test_the_device_of_a_rank_is_the_visible_ones_in_turn(monkeypatch):
    cupy = devices.library("cupy")
    monkeypatch.setattr(cupy.cuda.machine, "devices", 3)
    for rank, id in ((0, 0), (2, 2), (4, 1), (3, 0)):
        assert device.gpu(rank) is cupy
        assert cupy.zeros(1).device.id == id
