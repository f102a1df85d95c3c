"""Binaries of kernels are kept on disk, for just the text that they were made of."""

from __future__ import annotations

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hpcai.ops.gpu import compiled
from tests.cuda.launched import needs_compiler
from tests.support import device as devices

pytestmark = needs_compiler
FILE = "sequence.cu"


@pytest.fixture
def module(monkeypatch):
    """Loads the kernels of FILE as a new process does."""
    xp = devices.library("cupy")
    monkeypatch.setattr(compiled, "_module", compiled._module.__wrapped__)
    return lambda: compiled._module(xp, FILE, "90").get_function("embed")


def test_a_cached_binary_is_reused_until_a_header_changes(module, monkeypatch, tmp_path):
    shutil.copytree(
        compiled.source_folder(), tmp_path / "kernels", ignore=shutil.ignore_patterns("cpu")
    )
    monkeypatch.setattr(compiled, "source_folder", lambda: tmp_path / "kernels")
    monkeypatch.setenv("CUPY_CACHE_DIR", str(tmp_path / "kept"))
    module()
    (first,) = (tmp_path / "kept").iterdir()
    modified = first.stat().st_mtime_ns
    module()
    assert first.stat().st_mtime_ns == modified
    with (tmp_path / "kernels/include/hpcai/counter.hpp").open("a") as header:
        header.write("// changed\n")
    module()
    assert len([*(tmp_path / "kept").iterdir()]) == 2


def test_threads_that_keep_the_same_binary_do_not_disturb_each_other(monkeypatch, tmp_path):
    write = Path.write_bytes
    both = threading.Barrier(2, timeout=60)

    def together(path, binary):
        write(path, binary)
        both.wait()

    monkeypatch.setattr(Path, "write_bytes", together)
    kept = tmp_path / "kept.cubin"
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(compiled._write, [kept] * 2, [b"binary"] * 2))
    assert [*tmp_path.iterdir()] == [kept]
    assert kept.read_bytes() == b"binary"


def test_where_nothing_can_be_written_kernels_work_all_the_same(module, monkeypatch):
    monkeypatch.setenv("CUPY_CACHE_DIR", "/proc/nowhere")
    assert module()


def test_only_attention_is_compiled_with_fused_multiply_add():
    assert "--fmad=false" in compiled.options("codecs.cu")
    assert "--fmad=true" in compiled.options("attention.cu")
