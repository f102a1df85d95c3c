"""The threads of numpy's BLAS are a rank's share of the cores, unless the environment says how
many.
"""

import threadpoolctl

from hpcai.ops import blas


def test_threads_are_limited_unless_a_variable_sets_them(monkeypatch):
    for name in blas.THREADS:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(blas, "threads", None)
    with threadpoolctl.threadpool_limits(None):  # which gives back what was
        blas.default_threads(2)
        assert blas.threads == 2
        blas.limit_threads(1)
        assert blas.threads == 1
        assert {pool["num_threads"] for pool in threadpoolctl.threadpool_info()} <= {1}
        blas.limit_threads(2)
        with blas.one_thread():
            assert (
                blas.threads,
                {pool["num_threads"] for pool in threadpoolctl.threadpool_info()},
            ) == (1, {1})
        assert (
            blas.threads,
            {pool["num_threads"] for pool in threadpoolctl.threadpool_info()},
        ) == (2, {2})
        blas.limit_threads(1)
        monkeypatch.setenv("MKL_NUM_THREADS", "7")
        blas.default_threads(3)
        assert blas.threads == 1, "what the libraries say counts"
