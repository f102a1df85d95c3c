"""Memory that steps free is not given back to the system, which would hand it out page by page
again.
"""

import os
import resource

import pytest

torch = pytest.importorskip("torch")

import hpcai.torch  # noqa: E402, F401
from hpcai.torch.allocator import MALLOC_VARIABLES  # noqa: E402

MIB = 1 << 18
"""Elements."""


def new_pages(lengths):
    """How many pages the system hands out for tensors like these, when as many were freed before."""
    for _ in range(3):
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        tensors = [torch.ones(n) for n in lengths]
        del tensors
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before


@pytest.mark.skipif(
    any(name in os.environ for name in MALLOC_VARIABLES),
    reason="a variable says how malloc is to be",
)
def test_gradients_of_a_step_get_the_memory_of_the_last_one():
    assert new_pages([4 * MIB] * 20) < 10_000  # of 20,480; one of the arrays may lie elsewhere
