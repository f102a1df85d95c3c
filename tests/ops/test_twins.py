"""Each loop that has a twin in C++ gives the twin's bits, so results do not depend on whether the
kernels are built.
"""

import numpy as np
import pytest

from hpcai.ops import fused, gated, jit, native, sequence

pytest.importorskip("numba", exc_type=ImportError)
pytestmark = pytest.mark.skipif(not native.is_native(), reason="the kernels are not built")

F = np.float32
U = np.uint64
RNG = np.random.default_rng(0)


def f(*shape, scale=3.0):
    return RNG.normal(0, scale, shape).astype(F)


def extreme():
    """Return 1,003 values, which fill no integer of vectors, with those at which an exponential is
    cut off.
    """
    return np.concatenate(
        [f(993), np.array([0, -0.0, 13.3, -13.3, 90, -90, 1e-40, np.inf, -np.inf, np.nan], F)]
    )


def integers(*values):
    return np.array(values, np.int64)


def scalars(*values):
    return tuple(map(F, values))


N = 1003
TOKENS = integers(2, 6, 1, 7, 2, 4, 3)  # 1 and 7 are not in a table of 5 rows that begins at 2
ADAM = scalars(0.9, 0.999, 0.1, 0.001, 1e-8, 0.19, 0.002, 0.7, 0.01)
CASES = {
    fused._gather: [
        (
            f(3, 37),
            RNG.uniform(0, 255, (5, 37)).astype(dtype),
            integers(4, 0, 4),
            F(2 / 255),
            F(-0.9),
        )
        for dtype in (np.uint8, F, np.float64)
    ],
    fused._im2col: [
        (f(2 * 5 * 4, 27), f(2, 5, 4, 3), 3, 1, 1),
        (f(2 * 4 * 4, 12), f(2, 5, 4, 3), 2, 4, 3),  # some fields are only padding
        (f(4, 25), f(1, 2, 2, 1), 5, 2, 1),  # a field is wider than the image
    ],
    fused._relu_backward: [(f(N), f(N), extreme())],
    fused._softmax_cross_entropy: [
        (f(7, 11), f(7, 11, scale=30), TOKENS, 0.3),
        (f(0, 3), f(0, 3), integers(), 1.0),
    ],
    fused._weighted_softmax_cross_entropy: [(f(7, 8), f(7, 8), TOKENS, RNG.uniform(size=8), 0.3)],
    fused._sgd: [(f(N), extreme(), *scalars(0.1, 0.7, 0.01))],
    fused._momentum: [(f(N), extreme(), f(N), *scalars(0.1, 0.9, 0.7, 0.01))],
    fused._nesterov: [(f(N), extreme(), f(N), *scalars(0.1, 0.9, 0.7, 0.01))],
    fused._adam: [(f(N), extreme(), f(N), abs(f(N)), F(0.1), *ADAM, F(0.02))],
    fused._lamb_direction: [(f(N), f(N), extreme(), f(N), abs(f(N)), *ADAM)],
    fused._lamb_step: [(f(N), extreme(), F(0.3))],
    sequence.gelu_f32: [(f(N), extreme())],
    sequence.gelu_backward_f32: [(f(N), f(N), extreme())],
    sequence._embed: [
        (f(7, 19), TOKENS, f(5, 19), 2, positions, 1) for positions in (f(3, 19), f(1, 0))
    ],
    sequence._embed_backward: [
        (f(5, 19), positions, f(7, 19), TOKENS, 2) for positions in (f(3, 19), f(1, 0))
    ],
    sequence._dropout: [(f(N), extreme(), U(2**64 - 5), U(2**64 - 500), U(2**30), F(4 / 3))],
    sequence._cross_entropy_backward: [(f(7, 5), RNG.uniform(1, 9, 7), TOKENS, 2, F(0.3))],
    gated._gate: [(f(17, 59), np.hstack([extreme().reshape(17, 59), f(17, 59)]), F(1.6), F(0.07))],
    gated._gate_backward: [
        (f(17, 118), f(17, 59), np.hstack([extreme().reshape(17, 59), f(17, 59)]), F(1.6), F(0.07))
    ],
    gated._rotary: [(f(5, 3 * 2 * 3 * 41), f(5, 2, 5, 41), f(3, 19), f(3, 19), F(0.3))],
    gated._rotary_backward: [(f(5, 2, 5, 41), f(5, 3 * 2 * 3 * 41), f(3, 19), f(3, 19), F(0.3))],
}


def outcome(function, arguments):
    """Return the function's result, and the bits of its arrays afterwards. All NaNs count as one."""
    copies = [x.copy() if isinstance(x, np.ndarray) else x for x in arguments]
    result = function(*copies)
    return result, [
        np.where(x != x, np.nan, x).tobytes() for x in copies if isinstance(x, np.ndarray)
    ]


def test_every_twin_has_a_case():
    loops = {
        x
        for module in (fused, gated, sequence)
        for x in vars(module).values()
        if isinstance(x, jit.NativeLoop)
    }
    assert loops == set(CASES)
    assert {loop._native_name for loop in loops} | {"squared_errors"} == {
        name for name in dir(native.kernels().fused) if not name.startswith("_")
    }


@pytest.mark.slow
@pytest.mark.parametrize("loop", CASES, ids=lambda loop: loop._native_name)
def test_a_twin_has_the_bits_of_numba(loop):
    for arguments in CASES[loop]:
        assert outcome(getattr(native.kernels().fused, loop._native_name), arguments) == outcome(
            loop.dispatcher(), arguments
        )


def test_a_twin_leaves_other_arrays_untouched():
    read_only = f(4)
    read_only.flags.writeable = False
    for p in (np.ones(4), f(8)[::2], f(4).astype(">f4"), read_only, [1.0] * 4):
        before = np.array(p)
        assert native.kernels().fused.lamb_step(p, f(4), 1.0) is NotImplemented
        np.testing.assert_array_equal(p, before)


def test_an_output_may_be_the_input():
    x = extreme()
    expected = fused.gelu_into(np.empty_like(x), x)
    np.testing.assert_array_equal(fused.gelu_into(x, x), expected)
