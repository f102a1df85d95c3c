"""Sharded buckets, in which a few arrays without a codec do not prevent a reduce-scatter."""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.common import arena
from hpcai.reduce.buckets.compression import BucketCompression, bucket_reducers


def new_reducer(codecs, sizes, **settings):
    layout = arena.layout({"earlier": (16,)} | {index: (n,) for index, n in enumerate(sizes)})
    compression = BucketCompression(codecs.split().__getitem__, 0, error_feedback=False, **settings)
    return bucket_reducers(compression, layout, [slice(16, layout.size)], 2)[0]


@pytest.mark.parametrize(
    "codecs, sizes, scatters",
    [
        ("bf16", [16], True),
        ("none bf16", [15, 16], True),
        ("none bf16", [16, 16], False),
        ("none bf16 fp8", [1, 16, 16], False),
        ("none topk:0.5", [1, 16], False),
    ],
)
def test_one_wire_format_must_have_most_elements(codecs, sizes, scatters):
    reducer = new_reducer(codecs, sizes, is_sharded=True)
    assert reducer.scatters == scatters
    assert len(reducer.parts) == (1 if scatters else len(sizes))
    assert not new_reducer(codecs, sizes).scatters


def test_exempt_arrays_are_exact_and_the_others_rounded():
    def program(comm):
        reducer = new_reducer("none bf16 none", [16, 64, 16], is_sharded=True)
        for is_finite in (False, True):
            x = np.float32([1001, 1025, 1003]).repeat([16, 64, 16]) * (2 * comm.rank)
            reducer.reduce_and_record(x, comm, "auto", is_finite)
            expected = [1001] * 16 + [1024] * 64 + [1003] * 16
            assert x[comm.chunk(96)].tolist() == expected[comm.chunk(96)]
            assert reducer.cost.calls[-1].kind == "reduce_scatter"

    threads.run(2, program)
