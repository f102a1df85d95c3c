"""Compiled functions are kept on disk if the disk takes them, and work in any case."""

import subprocess
import sys

import numpy as np
import pytest

jit = pytest.importorskip("hpcai.ops.jit", exc_type=ImportError)

from tests.command import environment  # noqa: E402


def plus(x, y):
    return x + y


def test_a_failing_cache_only_costs_a_compilation(monkeypatch):
    requested = []

    class Full:
        def save_overload(self, *passed):
            requested.append("save")
            raise OSError(28, "No space left on device")

        def load_overload(self, *passed):
            requested.append("load")
            raise OSError(116, "Stale file handle")

    function = jit.compiled(plus)
    function._cache._cache = Full()
    assert function(1, 2) == 3
    assert function(np.ones(2), 0.5).tolist() == [1.5, 1.5]
    assert requested == ["load", "save"] * 2


@pytest.mark.slow
def test_functions_work_where_no_folder_may_be_written_to():
    """As in a container that is read-only, whose user has no home."""
    program = (
        "from numba.core import caching; caching.CacheImpl._locator_classes = caching.CompileResultCacheImpl._locator_classes = []; "
        "from hpcai.ops import fused; import numpy as np; "
        "print(fused.gather_into(np.empty((1, 2)), np.ones((3, 2)), np.array([1]), 2.0, 0.5))"
    )
    done = subprocess.run([sys.executable, "-c", program], env=environment(), capture_output=True, text=True, timeout=100)
    assert done.stdout == "[[2.5 2.5]]\n", done.stderr
