"""The selection of top-k equals its reference, on hard values and odd lengths."""

import itertools

import numpy as np
import pytest

from hpcai.ops import blocks, native
from hpcai.ops.reference import codecs
from tests.support.ops.blocks import values

pytestmark = [
    pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
    pytest.mark.filterwarnings("ignore::RuntimeWarning"),
]


@pytest.mark.parametrize("with_memory", [False, True])
def test_a_value_equal_to_the_threshold_is_selected_at_any_index(with_memory):
    for place in range(131):
        x = np.zeros(131, np.float32)
        x[place] = -0.5
        index, value, actual = blocks.select_above(
            x, 0.5, 4, np.zeros_like(x) if with_memory else None
        )
        assert (index.tolist(), value.tolist(), actual) == ([place], [-0.5], 1)


def test_select_above():
    for n in (0, 1, 63, 64, 65, 5000, 8192):
        x = values("not finite", n)
        for threshold, room in itertools.product((0.5, 2.0, 1e9), (0, 10, n)):
            index, value, actual = blocks.select_above(x, threshold, room)
            reference_value, values_there, count = codecs.select_above(x, threshold, room, None)
            np.testing.assert_array_equal(index, reference_value)
            np.testing.assert_array_equal(value, values_there)
            assert actual == count
            memory = values("normal", n, 1)
            total = x + memory
            index, value, actual = blocks.select_above(x, threshold, room, memory)
            reference_value, values_there, count = codecs.select_above(total, threshold, room, None)
            np.testing.assert_array_equal(index, reference_value)
            np.testing.assert_array_equal(value, values_there)
            np.testing.assert_array_equal(memory, total)
            assert actual == count
