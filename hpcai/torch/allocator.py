"""Spares PyTorch's steps their page faults: malloc keeps blocks, and large ones get huge pages."""

from __future__ import annotations

import ctypes
import os
import re
from pathlib import Path

import torch

from hpcai.common import linux, log
from hpcai.ops import native

HUGE_PAGES = Path("/sys/kernel/mm/transparent_hugepage/enabled")

HEADER = Path(torch.__file__).with_name("include") / "c10/core/Allocator.h"
VIRTUAL_METHODS = [
    "~Allocator()",
    "DataPtr allocate(size_t n)",
    "bool is_simple_data_ptr(const DataPtr& data_ptr)",
    "DeleterFnPtr raw_deleter()",
    "void copy_data(void* dest, const void* src, std::size_t count)",
]
"""PyTorch's allocator, as kernels/cpu/python/tensor_pages.hpp declares it."""

TRIM_THRESHOLD = -1
MMAP_THRESHOLD = -3
"""Numbers of mallopt's options, from malloc.h."""

TRIM_THRESHOLD_BYTES = 1 << 30
"""The largest amount of free memory that malloc keeps at the top of the heap."""

MMAP_THRESHOLD_BYTES = 32 << 20
"""Larger arrays get their own mapping, which is returned when they are freed.

malloc's own threshold grows to this size over time.
"""

MALLOC_VARIABLES = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")
"""The variables with which users tune malloc themselves."""


def keep_freed_memory() -> None:
    """Make glibc's malloc keep freed memory for the next step, unless MALLOC_VARIABLES tune it.

    Other C libraries are left unchanged.

    Each step frees its gradients. By default malloc returns free memory at the top of the heap to
    the system, and the next step faults it in again page by page. Without DistributedDataParallel,
    whose buckets stay, that took a quarter of a small model's step on a virtual machine.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and not _is_tuned():
        mallopt(MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)


def release_freed_memory() -> None:
    """Give malloc's free pages back to the system, after a change that no later step repeats."""
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if malloc_trim is not None and not _is_tuned():
        malloc_trim(0)


def ask_for_huge_pages() -> None:
    """Let tensors of 4 MiB or more ask Linux for huge pages, unless the user has chosen otherwise.

    A tensor above MMAP_THRESHOLD_BYTES is mapped anew in each step, and then takes one fault in
    place of 512. PyTorch's own THP_MEM_ALLOC_ENABLE does that too, but it also aligns large tensors
    to pages, which fragments malloc's heap.
    """
    is_chosen = "malloc" in os.environ.get("LD_PRELOAD", "") or "THP_MEM_ALLOC_ENABLE" in os.environ
    if is_chosen or _is_tuned() or "[madvise]" not in linux.read(HUGE_PAGES):
        return
    if native.is_native() and _has_known_allocator() and native.kernels().give_tensors_huge_pages():
        log.info("tensors of 4 MiB or more get huge pages", program="hpcai.torch")


def _has_known_allocator() -> bool:
    _, _, rest = linux.read(HEADER).partition("struct C10_API Allocator {")
    declaration, _, _ = rest.partition("\n};")
    return (
        re.findall(r"^ *virtual (.*?\))", declaration, re.MULTILINE | re.DOTALL) == VIRTUAL_METHODS
    )


def _is_tuned() -> bool:
    return any(name in os.environ for name in MALLOC_VARIABLES)
