"""What a loader costs with many ranks on a node, and with many nodes."""

import collections
import re
import subprocess
import sys
import threading
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads, work_group
from hpcai.comm.communicator import Communicator
from hpcai.data import node_cache
from hpcai.data.loading import reading
from hpcai.data.loading.formats.npy import Npy
from hpcai.data.loading.storage import FoundFile, Storage
from hpcai.errors import DataError
from tests.data.loading import files
from tests.support.nodes import on_nodes


@pytest.fixture
def shares_everything(monkeypatch):
    files.divide_finely(monkeypatch)
    monkeypatch.setattr(work_group, "SHARED_BYTES", 1)
    monkeypatch.setattr(work_group, "BROADCAST_BYTES", 1000)
    monkeypatch.setattr(work_group, "_has_warned", threading.Event())
    monkeypatch.setattr(node_cache, "MIN_BYTES", 1)


@pytest.fixture
def source(tmp_path):
    return files.parquet(tmp_path, [50, 0, 7, 43, 61], 5)


def epochs(loader):
    return [files.check(share) for _ in range(2) for share in loader]


@pytest.mark.parametrize(
    "hosts, options",
    [
        ("aaa", {}),
        ("aaabbc", {}),
        ("ababa", {"cache": False, "shuffle": 40}),
        ("aab", {"cache": False, "shuffle": False}),
    ],
)
def test_a_shared_index_and_order_give_the_batches_of_one_rank(source, request, hosts, options):
    alone = files.alone(source, 16, **options)
    expected = epochs(alone)
    request.getfixturevalue("shares_everything")

    def program(comm):
        loader = hpcai.data.loader(source, 16, comm, **options)
        return epochs(loader), loader.state(), loader.feed.index

    batches, states, indexes = zip(*on_nodes(hosts, program), strict=True)
    assert files.merged(batches) == expected
    assert states == (alone.state(),) * len(hosts)
    indexes[0].starts[0] = -1
    assert [index.starts[0] == -1 for index in indexes] == [host == hosts[0] for host in hosts]


def test_a_rank_gets_values_of_its_node_only_and_asks_one_rank_of_each_other_node(
    source, monkeypatch, shares_everything
):
    gathered = set()
    peers = collections.defaultdict(set)
    allgather = Communicator.allgather_object
    alltoall = work_group.WorkGroup.alltoall
    monkeypatch.setattr(
        Communicator,
        "allgather_object",
        lambda comm, value: gathered.add(comm.size) or allgather(comm, value),
    )
    monkeypatch.setattr(
        work_group.WorkGroup,
        "alltoall",
        lambda self, parts: peers[self.rank].update(parts) or alltoall(self, parts),
    )

    def program(comm):
        loader = hpcai.data.loader(source, 81, comm, skip_broken=True)
        epochs(loader.from_state(loader.state()))

    on_nodes("aaabbbccc", program)
    assert gathered <= {3}
    assert peers == {rank: set(range(rank % 3, 9, 3)) - {rank} for rank in range(9)}


@pytest.mark.parametrize("lacking", [{0}, {2, 5}, set(range(6))])
def test_ranks_that_cannot_share_get_copies_and_one_warning(
    source, monkeypatch, capfd, shares_everything, lacking
):
    own = threading.local()
    monkeypatch.setattr(
        work_group, "_free_bytes", lambda handle: 0 if own.rank in lacking else 1 << 40
    )

    def program(comm):
        own.rank = comm.rank
        return epochs(hpcai.data.loader(source, 16, comm))

    assert files.merged(on_nodes("ababab", program)) == epochs(files.alone(source, 16))
    (line,) = capfd.readouterr().err.splitlines()
    assert re.search(f"so {len(lacking)} ranks? holds? a copy of", line)


@pytest.mark.parametrize("free, fits", [(2400, True), (2399, False)])
def test_copies_that_do_not_fit_are_refused_on_all_ranks(
    monkeypatch, shares_everything, free, fits
):
    monkeypatch.setattr(work_group, "_free_bytes", lambda handle: 0)
    monkeypatch.setattr(work_group.memory, "available", lambda: free)
    x = np.arange(100.0)

    def program(comm):
        try:
            return (
                work_group.broadcast_to_nodes(
                    comm, None if comm.rank else x, x.shape, x.dtype
                ).tolist()
                == x.tolist()
            )
        except DataError as error:
            return str(error)

    (outcome,) = set(on_nodes("abbb", program))
    assert outcome is True if fits else "or for 3 copies in its memory" in outcome


def test_each_file_is_listed_and_scanned_once(tmp_path, monkeypatch):
    for number in range(20):
        np.save(tmp_path / f"x-{number:03d}.npy", np.arange(3) + 3 * number)
    calls = []
    find = Storage.find
    header = Npy.header
    monkeypatch.setattr(
        Storage, "find", lambda self, place: calls.append(place) or find(self, place)
    )
    monkeypatch.setattr(
        Npy, "header", lambda self, file: calls.append(file.path) or header(self, file)
    )
    shares = on_nodes(
        "aaabbcc",
        lambda comm: [
            share["x"].tolist() for share in hpcai.data.loader(tmp_path, 60, comm, shuffle=False)
        ],
    )
    assert files.merged(shares) == [list(range(60))]
    assert sorted(calls) == sorted(map(str, [tmp_path, *tmp_path.iterdir()]))


def test_a_rank_holds_no_memory_for_each_file(tmp_path, monkeypatch, shares_everything):
    count = 8000
    listing = [FoundFile(f"{tmp_path}/class-{i % 10}/{i:07d}.png", 1000) for i in range(count)]
    monkeypatch.setattr(Storage, "find", lambda self, place: sorted(listing))
    monkeypatch.setattr(Storage, "read", lambda *arguments: b"")
    monkeypatch.setattr(work_group, "BROADCAST_BYTES", 1 << 20)
    files.alone(tmp_path, columns=["label"])  # the imports

    def program(comm):
        comm.on_root(tracemalloc.start)
        loader = hpcai.data.loader(tmp_path, 8, comm, columns=["label"])
        comm.barrier()
        return loader.samples, comm.on_root(lambda: tracemalloc.get_traced_memory()[0])

    try:
        samples, held = threads.run(4, program)[0]
    finally:
        tracemalloc.stop()
    assert samples == count
    assert held / 4 < 16 * count  # a file's entry takes 400 bytes as objects


def test_tasks_go_to_the_rank_that_has_read_least(tmp_path, shares_everything):
    index = files.alone(files.parquet(tmp_path, [90], 5)).feed.index
    index.sizes = np.random.default_rng(0).integers(1, 4, 18) * reading.TASK_BYTES * 2
    windows = np.split(np.random.default_rng(1).permutation(18), [2, 3, 12])
    reader = reading.ReadAhead(index, windows, 0, 5, 0)
    loads = [0] * 5
    for blocks in windows:
        plan = reader.next_window()
        assert plan.row_starts.tolist() == list(range(0, 5 * len(blocks) + 1, 5))
        for block, owner in zip(blocks, plan.owners, strict=True):
            assert owner == loads.index(min(loads))
            loads[owner] += index.sizes[block]
    reader.close()


WITHOUT_LIBRARIES = """
import sys
import numpy as np
import hpcai
from hpcai.comm import threads
from hpcai.data import sources

folder = sys.argv[1]
x = np.random.default_rng(0).normal(size=(50, 3))
y = np.arange(50) % 2
np.savez(f"{folder}/table.npz", x=x, y=y)
np.save(f"{folder}/x.npy", x)
np.arange(999, dtype=np.uint16).tofile(f"{folder}/tokens.bin")
sources.load("digits", None)
sources.load(f"npz:{folder}/table.npz", None)
hpcai.data.from_arrays(x, y)


def program(comm):
    import hpcai.data.loading.training

    arrays = hpcai.data.loader(f"{folder}/x.npy", 50, comm)
    tokens = hpcai.data.loader(f"{folder}/tokens.bin", 200, comm, context=9, token_dtype="uint16", cache=False)
    return [len(batch["x"]) for batch in arrays] + [len(batch["tokens"]) for batch in tokens]


assert threads.run(2, program) == [[25, 55]] * 2
print(*sorted({"pyarrow", "pandas", "numba"} & set(sys.modules)), end="")
"""


def test_arrays_and_tokens_load_without_arrow_pandas_and_numba(tmp_path):
    command = [sys.executable, "-c", WITHOUT_LIBRARIES, str(tmp_path)]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=300
    )
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
