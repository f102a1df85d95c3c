"""The threads of numpy's BLAS are a rank's share of the cores, unless someone has set them."""

import importlib.util
import sys

import pytest
import threadpoolctl

from hpcai.common import importing
from hpcai.ops import blas, pools, threads


def counts():
    return {pool["num_threads"] for pool in blas.pools()}


@pytest.fixture(autouse=True)
def threads_end_with_their_test(monkeypatch):
    for name in blas.THREADS:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(pools, "_fit_torch", lambda share: None)
    with blas.restoring_threads():
        blas.limit_threads(1)
        yield


@pytest.mark.parametrize(
    "before, variable, after, kernels",
    [
        (8, "", 3, 3),  # a thread for each processor
        (4, "", 3, 3),  # for each core
        (9, "", 9, 3),
        (2, "", 2, 3),
        (1, "", 1, 3),
        (8, "OMP_NUM_THREADS", 8, 3),
        (8, "OPENBLAS_NUM_THREADS", 8, 3),
        (2, "OPENBLAS_NUM_THREADS", 2, 2),
        (8, "MKL_NUM_THREADS", 3, 3),
    ],
)
def test_only_a_count_that_blas_has_chosen_is_lowered(
    monkeypatch, before, variable, after, kernels
):
    if "openblas" not in blas.describe():
        pytest.skip("numpy has another BLAS")
    if variable:
        monkeypatch.setenv(variable, str(before))
    threadpoolctl.threadpool_limits(before, "blas")
    pools.fit(pools.CoreShare(threads=3, defaults=[4, 8]))
    assert (counts(), blas.threads, threads.team.threads) == ({after}, after, kernels)


def test_one_thread_lasts_for_its_context():
    blas.limit_threads(2)
    with blas.one_thread():
        assert (counts(), blas.threads, threads.team.threads) == ({1}, 1, 1)
    assert (counts(), blas.threads, threads.team.threads) == ({2}, 2, 2)


def test_a_count_that_the_program_sets_meanwhile_is_not_undone():
    with blas.restoring_threads():
        with blas.one_thread():
            pass
        threadpoolctl.threadpool_limits(3, "blas")
    assert counts() == {3}


def test_a_function_follows_the_import_of_a_module_but_not_a_search(tmp_path, monkeypatch):
    (tmp_path / "late_library.py").write_text("VALUE = 7")
    monkeypatch.syspath_prepend(tmp_path)
    seen = []
    importing.after_import("late_library", lambda: seen.append(sys.modules["late_library"].VALUE))
    importing.after_import("late_library", lambda: seen.append("a second function"))
    finders = len(sys.meta_path)
    assert importlib.util.find_spec("late_library")
    assert not seen
    __import__("late_library")
    del sys.modules["late_library"]
    assert (seen, len(sys.meta_path)) == ([7, "a second function"], finders - 2)
