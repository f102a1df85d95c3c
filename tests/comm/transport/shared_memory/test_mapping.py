"""Shared memory without a name, and with one for a moment, among threads of this process in place
of ranks.
"""

import errno
import gc
import os
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.transport.shared_memory import mapping
from hpcai.errors import RankFailed

pytestmark = pytest.mark.skipif(not os.path.isdir(mapping.FOLDER), reason="there is no /dev/shm")
BYTES = 8192


@pytest.fixture(autouse=True, scope="module")
def earlier_files_are_closed():
    gc.collect()


@pytest.fixture(autouse=True)
def nothing_is_left(monkeypatch, tmp_path):
    """No descriptor, and no name."""
    monkeypatch.setattr(mapping, "FOLDER", str(tmp_path))
    monkeypatch.setattr(mapping, "_warned", set())
    before = set(os.listdir("/proc/self/fd"))
    yield
    assert set(os.listdir("/proc/self/fd")) == before
    assert list(tmp_path.iterdir()) == []


def written(comm):
    """What all ranks see of what each writes into its part of memory that they share."""
    memory = mapping.shared(comm.transport, BYTES)
    if memory is None:
        return None
    assert memory.size == comm.size * BYTES
    assert not memory.any()
    comm.barrier()
    memory[comm.rank * BYTES : (comm.rank + 1) * BYTES] = comm.rank + 1
    comm.barrier()
    return np.unique(memory.reshape(comm.size, BYTES), axis=1).tolist()


def opening(monkeypatch, replaced):
    """Have `replaced(open, path)` open what mapping.py opens."""
    inner = os.open
    monkeypatch.setattr(mapping.os, "memfd_create", refuse, raising=False)
    monkeypatch.setattr(
        mapping.os,
        "open",
        lambda path, *more: replaced(lambda at=path: inner(at, *more), str(path)),
    )


def refuse(*arguments, **more):
    raise OSError("forbidden")


def fail(*arguments):
    raise RankFailed("another")


@pytest.mark.parametrize("size", [1, 3])
def test_all_ranks_see_what_each_writes(size):
    assert threads.run(size, written) == [[[rank + 1] for rank in range(size)]] * size


def test_the_file_has_no_name_where_rank_0_can_be_seen(monkeypatch):
    monkeypatch.setattr(mapping, "_with_name", None)
    assert threads.run(2, written) == [[[1], [2]]] * 2


@pytest.mark.parametrize(
    "way", ["the folder has no nameless files", "rank 0 is not seen", "rank 0 is another process"]
)
def test_otherwise_the_file_has_a_name_until_all_have_opened_it(monkeypatch, tmp_path, way):
    (tmp_path / "other").write_text("")

    def replaced(open_it, path):
        if way == "the folder has no nameless files":
            return refuse() if path == mapping.FOLDER else open_it()
        if path.startswith("/proc/"):
            return refuse() if way == "rank 0 is not seen" else open_it(str(tmp_path / "other"))
        return open_it()

    opening(monkeypatch, replaced)
    try:
        assert threads.run(3, written) == [[[1], [2], [3]]] * 3
    finally:
        (tmp_path / "other").unlink()


@pytest.mark.parametrize("named", [False, True])
def test_where_standard_input_is_closed_its_descriptor_will_do(monkeypatch, named):
    if named:
        opening(
            monkeypatch, lambda open_it, path: refuse() if path == mapping.FOLDER else open_it()
        )
    else:
        monkeypatch.setattr(mapping, "_with_name", None)
    kept = os.dup(0)
    os.close(0)
    try:
        results = threads.run(1, written) + threads.run(2, written)
        with pytest.raises(RankFailed):
            (mapping._with_name if named else mapping.open_without_name)(
                SimpleNamespace(rank=0, exchange=fail, broadcast_object=fail)
            )
        other = os.open(os.devnull, os.O_RDWR), os.open(os.devnull, os.O_RDWR)
        os.close(other[0])
        root_record = (
            mapping.boot_id(),
            os.getpid(),
            other[1],
            1,
            2,
        )  # of another process's file, which has the same descriptor here
        assert (
            mapping.open_without_name(SimpleNamespace(rank=1, exchange=lambda value: [root_record]))
            == -1
        )
        os.close(other[1])
        with pytest.raises(OSError, match="descriptor"):
            os.fstat(0)
    finally:
        os.dup2(kept, 0)
        os.close(kept)
    assert results == [[[1]], [[1], [2]], [[1], [2]]]


def test_only_its_owner_may_open_the_file(monkeypatch):
    modes = []
    inner = mapping._map

    def mapped(transport, handle, count):
        modes.append(os.fstat(handle).st_mode & 0o777)
        return inner(transport, handle, count)

    monkeypatch.setattr(mapping, "_map", mapped)
    threads.run(2, written)
    opening(monkeypatch, lambda open_it, path: refuse() if path == mapping.FOLDER else open_it())
    threads.run(2, written)
    assert modes == [0o600] * 4


def test_no_shared_memory_if_no_file_can_be_opened(monkeypatch):
    opening(monkeypatch, lambda open_it, path: refuse())
    monkeypatch.setattr(mapping.tempfile, "mkstemp", refuse)
    assert threads.run(3, written) == [None] * 3


@pytest.mark.parametrize("lacking", [0, 1, 2])
def test_no_shared_memory_if_one_rank_cannot_reserve_its_part(monkeypatch, lacking):
    inner = os.posix_fallocate

    def reserve(handle, start, count):
        assert (start % BYTES, count) == (0, BYTES)
        return refuse() if start == lacking * BYTES else inner(handle, start, count)

    monkeypatch.setattr(mapping.os, "posix_fallocate", reserve)
    assert threads.run(3, written) == [None] * 3


@pytest.mark.parametrize("setting", ["[advise] never", "advise [never]"])
def test_a_rank_asks_for_the_huge_pages_within_its_part_first(
    setting, monkeypatch, tmp_path_factory
):
    page = 4 * BYTES
    folder = tmp_path_factory.mktemp("huge_pages")
    (folder / "shmem_enabled").write_text(setting)
    (folder / "hpage_pmd_size").write_text(str(page))
    monkeypatch.setattr(mapping, "HUGE_PAGES", folder)
    seen = threading.local()

    class Mapped(mapping._Mapping):
        def madvise(self, *arguments):
            seen.calls.append(arguments)
            if arguments[0] == mapping.MADV_POPULATE_WRITE:
                raise OSError("an older Linux")

    def program(comm):
        seen.calls = []
        assert mapping.shared(comm.transport, 5 * page // 2) is not None
        return seen.calls

    monkeypatch.setattr(mapping, "_Mapping", Mapped)
    monkeypatch.setattr(mapping.os, "posix_fallocate", lambda *_: seen.calls.append("reserve"))
    for calls, start in zip(threads.run(2, program), (0, 3 * page), strict=True):
        advice = [(mapping.mmap.MADV_HUGEPAGE,), (mapping.MADV_POPULATE_WRITE, start, 2 * page)]
        assert calls == ([*advice, "reserve"] if "[advise]" in setting else ["reserve"])


@pytest.mark.parametrize("boots", [("a", "b"), ("a", "a")])
def test_ranks_on_different_machines_share_no_memory(boots, monkeypatch):
    monkeypatch.setattr(
        mapping,
        "boot_id",
        lambda: boots[int(threading.current_thread().name.removeprefix("rank "))],
    )
    assert (
        threads.run(2, lambda comm: mapping.shared(comm.transport, BYTES) is not None)
        == [boots[0] == boots[1]] * 2
    )


def test_the_folder_is_not_needed(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(mapping, "FOLDER", str(tmp_path / "absent"))
    assert threads.run(2, written) == [[[1], [2]]] * 2
    assert capsys.readouterr().err == ""


def test_a_full_folder_is_named_once_with_the_sizes(monkeypatch, capsys):
    def full(*arguments):
        raise OSError(errno.ENOSPC, "full")

    opening(monkeypatch, lambda open_it, path: open_it())
    monkeypatch.setattr(mapping.os, "posix_fallocate", full)
    monkeypatch.setattr(
        mapping.os, "fstatvfs", lambda handle: SimpleNamespace(f_blocks=16_000, f_frsize=4000)
    )
    assert threads.run(3, lambda comm: [written(comm), written(comm)]) == [[None, None]] * 3
    [line] = capsys.readouterr().err.splitlines()
    assert f"3 ranks cannot share 24.6 kB: {mapping.FOLDER} has 64 MB in all" in line
    assert "--shm-size" in line


def test_more_than_the_free_memory_is_not_reserved(monkeypatch, capsys):
    monkeypatch.setattr(mapping.free_memory, "machine", lambda: 30_000_000)
    monkeypatch.setattr(mapping.os, "posix_fallocate", None)
    assert threads.run(2, lambda comm: mapping.shared(comm.transport, 16_000_000)) == [None] * 2
    assert "2 ranks cannot share 32 MB: only 30 MB of memory is free" in capsys.readouterr().err


def test_a_rank_that_cannot_map_the_file_makes_all_do_without(monkeypatch, capsys):
    inner = mapping._map

    def mapped(transport, handle, count):
        if transport.rank == 1:
            raise OSError(errno.EMFILE, "Too many open files")
        return inner(transport, handle, count)

    monkeypatch.setattr(mapping, "_map", mapped)
    assert threads.run(3, written) == [None] * 3
    warning = capsys.readouterr().err
    assert "kB: Too many open files." in warning
    assert warning.endswith("check ulimit -n\n")


@pytest.mark.parametrize("open_file", [mapping._in_memory, mapping._with_name])
@pytest.mark.parametrize("failing", ["broadcast_object", "allreduce_object"])
def test_a_failure_leaves_no_descriptor_and_no_name(monkeypatch, open_file, failing):
    monkeypatch.setattr(mapping, "_in_memory", open_file)
    transport = threads.alone().transport
    monkeypatch.setattr(transport, failing, fail)
    with pytest.raises(RankFailed):
        mapping.shared(transport, BYTES)


def test_a_descriptor_says_which_file_it_is(tmp_path):
    with open(tmp_path / "a", "w") as a, open(tmp_path / "b", "w") as b:
        assert mapping._file_id(a.fileno()) == (os.stat(a.name).st_dev, os.stat(a.name).st_ino)
        assert mapping._file_id(a.fileno()) != mapping._file_id(b.fileno())
    assert mapping._file_id(-1) == (0, 0)
    for name in "ab":
        (tmp_path / name).unlink()


@pytest.mark.parametrize(
    "nbytes, free, fits",
    [(2**24, 0, True), (2**24 + 1, 2**24, False), (2**30, 2**30, True), (2**30, None, True)],
)
def test_more_than_16_mib_must_fit_into_the_free_memory(monkeypatch, nbytes, free, fits):
    monkeypatch.setattr(mapping.free_memory, "machine", lambda: free)
    assert (mapping._lack_of_memory(threads.alone().transport, nbytes) is None) == fits


def test_only_shared_memory_has_a_descriptor():
    memory = mapping.shared(threads.alone().transport, BYTES)
    memory[:3] = list(b"abc")
    assert os.pread(mapping.descriptor(memory), 3, 0) == b"abc"
    assert mapping.descriptor(memory.copy()) == -1


def test_a_file_in_the_folder_is_private_and_the_same_on_all_ranks():
    first, second = threads.run(2, lambda comm: mapping.open_without_name(comm.transport))
    with open(first), open(second):
        assert os.path.sameopenfile(first, second)
        assert os.fstat(first).st_mode & 0o777 == 0o600
