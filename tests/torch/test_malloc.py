"""Memory that steps free is not given back to the system, which would hand it out page by page
again.
"""

import os
import resource
from pathlib import Path
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

import hpcai.torch  # noqa: E402, F401
from hpcai.common import linux  # noqa: E402
from hpcai.ops import native  # noqa: E402
from hpcai.torch import allocator  # noqa: E402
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


SETTINGS = (*MALLOC_VARIABLES, "THP_MEM_ALLOC_ENABLE", "LD_PRELOAD")
needs_huge_pages = pytest.mark.skipif(
    "[madvise]" not in linux.read(allocator.HUGE_PAGES)
    or not native.is_native()
    or any(name in os.environ for name in SETTINGS),
    reason="huge pages are not hpcai's choice here",
)


def flags_of(x):
    """Return Linux's flags of a tensor's mapping."""
    is_within = False
    for line in Path("/proc/self/smaps").read_text().splitlines():
        first, *rest = line.split()
        if not first.endswith(":"):
            start, stop = (int(address, 16) for address in first.split("-"))
            is_within = start <= x.data_ptr() < stop
        elif first == "VmFlags:" and is_within:
            return rest
    return []


@needs_huge_pages
def test_large_tensors_ask_for_huge_pages_and_stay_pytorchs_own():
    with torch.profiler.profile(profile_memory=True, acc_events=True) as profile:
        x = torch.ones(40 * MIB)
    assert "hg" in flags_of(x)
    assert max(event.cpu_memory_usage for event in profile.events()) == x.nbytes
    x.resize_(80 * MIB)
    assert "hg" in flags_of(x)
    lazy = x._lazy_clone().add_(1)
    assert (x[0], lazy[0]) == (1, 2)


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_worker_has_its_own_copy_of_a_large_tensor():
    x = torch.ones(40 * MIB)
    loader = torch.utils.data.DataLoader(
        [0],
        num_workers=1,
        multiprocessing_context="fork",
        collate_fn=lambda _: (x.add_(1) + 1).min().item(),
    )
    assert list(loader) == [3]
    assert x.max() == 1


@needs_huge_pages
@pytest.mark.parametrize("change", ["", "header", *SETTINGS])
def test_the_users_allocator_and_an_unknown_one_are_left_alone(monkeypatch, tmp_path, change):
    if change == "header":
        text = allocator.HEADER.read_text()
        (tmp_path / "h").write_text(text.replace("DataPtr clone(", "virtual DataPtr clone("))
        monkeypatch.setattr(allocator, "HEADER", tmp_path / "h")
    elif change:
        monkeypatch.setenv(change, "libtcmalloc.so")
    with mock.patch.object(native.kernels(), "give_tensors_huge_pages") as install:
        allocator.ask_for_huge_pages()
    assert install.called == (not change)
