"""A limit on memory holds, and changes no order. bench/training/loader_memory.py measures whole processes."""

import gc
import itertools
import weakref

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.work_group import WorkGroup
from hpcai.data.loading import columns, feed, loader, order, reading, store, survey
from hpcai.data.loading.formats import arrow
from hpcai.data.loading.index import SourceIndex
from hpcai.errors import DataError
from tests.data.loading import files
from tests.support.data import laws

LIMIT = 1 << 16


@pytest.fixture(autouse=True)
def small_allowances(monkeypatch):
    monkeypatch.setattr(reading, "TASK_BYTES", 4096)
    monkeypatch.setattr(feed, "SLACK_BYTES", 8192)
    monkeypatch.setattr(store, "MIN_MAPPED_BYTES", 2048)
    monkeypatch.setattr(arrow, "MIN_PART_BYTES", 8192)
    monkeypatch.setattr(arrow, "BLOCK_BYTES", 4096)


@pytest.fixture(autouse=True)
def said(monkeypatch):
    lines = []
    monkeypatch.setattr(feed.log, "warn", lambda line, *program: lines.append(line))
    return lines


@pytest.fixture
def held(monkeypatch):
    """The bytes of a store after each filling."""
    sizes = []
    fill = store.SampleStore.fill

    def measured(self, reader):
        broken = fill(self, reader)
        sizes.append(columns.nbytes_of(self._rows))
        return broken

    monkeypatch.setattr(store.SampleStore, "fill", measured)
    return sizes


def ids(batches):
    return [files.check(batch) for batch in batches]


def write_groups(path, groups, **options):
    with pq.ParquetWriter(path, pa.table({"c": groups[0]}).schema, **options) as writer:
        for group in groups:
            writer.write_table(pa.table({"c": group}))


@pytest.mark.parametrize("table_limit, stream", [(0, 3), (10**6, 3), (0, None)])
@pytest.mark.parametrize("n", [1, 2, 101, 10_000])
def test_between_inverts_a_permutation(monkeypatch, n, table_limit, stream):
    monkeypatch.setattr(order, "TABLE_LIMIT", table_limit)
    expected = order.permutation(n, 7, stream)(np.arange(n // 3, n - n // 2))
    assert np.flatnonzero(
        order.between(n, 7, stream, n // 3, n - n // 2)(np.arange(n))
    ).tolist() == sorted(expected)


@pytest.mark.parametrize(
    "ranks, per_node, shuffle, group, taken",
    [
        (1, 1, True, 300, 12),
        (1, 1, 3000, 300, 2),
        (2, 2, True, 300, 3),
        (3, 2, True, 6000, 1),
        (2, 1, False, 6000, 1),
    ],
)
def test_a_resume_with_less_memory_keeps_the_order(
    tmp_path, monkeypatch, held, said, ranks, per_node, shuffle, group, taken
):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    large = files.alone(files.parquet(tmp_path, [6000], group), 501, shuffle=shuffle)
    ids(itertools.islice(large, taken))
    state = large.state()
    expected = ids(large)
    held.clear()
    by_rank = threads.run(
        ranks,
        lambda comm: ids(hpcai.data.loader(tmp_path, 501, comm, memory=LIMIT).from_state(state)),
    )
    assert files.merged(by_rank) == expected
    assert max(held) <= LIMIT * per_node
    assert sum("in several passes" in line for line in said) == 1


def test_fewer_ranks_continue_the_order_of_a_cache(tmp_path):
    expected = ids(files.alone(files.parquet(tmp_path, [2400], 100), 500))

    def program(comm):
        batches = hpcai.data.loader(tmp_path, 500, comm, memory=LIMIT)
        next(iter(batches))
        assert batches.cached
        batches.rebind(threads.alone())
        assert not batches.cached
        return ids(batches)

    assert threads.run(3, program) == [expected[1:]] * 3


def test_sizes_do_not_depend_on_the_first_row_group(tmp_path):
    write_groups(
        tmp_path / "texts.parquet", [["x" * 500] * 100, *[[f"{i:500}" for i in range(100)]] * 4]
    )
    assert 200_000 < files.alone(tmp_path / "texts.parquet").feed.index.size < 260_000
    write_groups(tmp_path / "lists.parquet", [[[2**60]], *[[[1] * 100] * 50] * 4])
    lists = files.alone(tmp_path / "lists.parquet", memory=LIMIT)
    assert lists.feed.index.sizes.tolist() == [17, *[50 * 809] * 4]
    assert not lists.cached


@pytest.mark.parametrize("options", [{}, {"cache": False}, {"shuffle": False}])
@pytest.mark.parametrize("cell", [str, lambda text: [text]])
def test_samples_that_are_larger_than_stated_stream(tmp_path, held, options, cell):
    groups = [
        [cell(f"{i:500}") for i in range(3)],
        *([cell(letter * 500)] * 200 for letter in "abc"),
    ]
    write_groups(tmp_path / "a.parquet", groups)
    state = files.alone(tmp_path, memory=LIMIT, **options).state()
    expected = [batch["c"].tolist() for batch in files.alone(tmp_path, 50).from_state(state)]
    held.clear()

    def program(comm):
        small = hpcai.data.loader(tmp_path, 50, comm, memory=LIMIT, **options).from_state(state)
        shares = [batch["c"].tolist() for batch in small]
        assert not small.cached
        return shares

    assert files.merged(threads.run(2, program)) == expected
    assert max(held) <= 2 * LIMIT


def test_a_sample_beyond_the_limit_is_refused(tmp_path):
    write_groups(tmp_path / "a.parquet", [["a", "x" * 2 * LIMIT]])
    with pytest.raises(DataError, match="expected samples of at most 65.5 kB each"):
        files.whole(tmp_path, memory=LIMIT)


def test_a_large_row_group_is_surveyed_and_peeked_in_parts(tmp_path, monkeypatch):
    small = files.alone(files.parquet(tmp_path, [3000], 3000), memory=LIMIT).feed

    def size(rows, numbers, broken):
        assert rows["id"].tolist() == numbers.tolist()
        return columns.nbytes_of(rows)

    assert survey.survey(small.index, small.ranks, size, max, 0) < LIMIT / 2
    blocks = []
    read = SourceIndex.read
    monkeypatch.setattr(
        SourceIndex, "read", lambda index, block: blocks.append(block) or read(index, block)
    )
    for wanted in (*np.split(np.arange(3000), 10), np.array([2000, 5, 5, 700]), np.arange(0)):
        assert small.peek(wanted)["id"].tolist() == wanted.tolist()
    assert blocks == [0, 0]


def test_damage_costs_the_same_samples_with_any_memory(tmp_path):
    path = tmp_path / "a.parquet"
    groups = np.arange(20_000).reshape(2, -1)
    write_groups(
        path,
        groups,
        write_page_checksum=True,
        data_page_size=1000,
        use_dictionary=False,
        compression="none",
    )
    path.write_bytes(path.read_bytes().replace(np.arange(9000, 9002).tobytes(), bytes(16)))
    for memory in (LIMIT, "1GB"):
        with pytest.warns(UserWarning, match="skipped 10,000 of 20,000 samples"):
            assert (
                files.whole(tmp_path, memory=memory, skip_broken=True)["c"].tolist()
                == groups[1].tolist()
            )


def test_footers_are_kept_by_their_size(tmp_path):
    for number in range(12):
        pq.write_table(
            pa.table({f"c{i}": [number] * 10 for i in range(30)}), tmp_path / f"{number}.parquet", 1
        )

    def footers():
        return sum(type(item) is pq.FileMetaData for item in gc.get_objects())

    before = footers()
    batches = files.alone(tmp_path, columns=["c0"], memory="1MB")
    assert sorted(next(iter(batches))["c0"]) == sorted([*range(12)] * 10)
    assert footers() - before <= 2


@pytest.mark.parametrize("memory, cached", [(90_000, 0), (110_000, 1), (210_000, 2), (310_000, 3)])
def test_splits_share_one_limit(tmp_path, memory, cached):
    write_groups(tmp_path / "a.parquet", np.arange(10_000).reshape(20, -1))
    alone = files.alone(tmp_path, memory=memory)
    feeds = feed.make_feeds([alone.feed.index] * 3, WorkGroup(), memory)
    assert [part.caches for part in feeds] == [number < cached for number in range(3)]
    assert feeds[0].default_window() == alone.window


def test_loaders_share_the_default_limit(tmp_path, monkeypatch):
    write_groups(tmp_path / "a.parquet", np.arange(10_000).reshape(20, -1))
    monkeypatch.setattr(loader, "_defaults", weakref.WeakKeyDictionary())
    monkeypatch.setattr(loader, "MIN_DEFAULT_MEMORY", 1)
    monkeypatch.setattr(WorkGroup, "memory_per_rank", lambda self: 500_000)
    loaders = [files.alone(tmp_path) for _ in range(3)]
    assert [batches.cached for batches in loaders] == [True, True, False]
    loaders.clear()
    assert files.alone(tmp_path).feed.memory == 250_000


@pytest.mark.usefixtures("clean_environment")
def test_a_training_run_resumes_with_less_memory(tmp_path, said):
    (tmp_path / "set").mkdir()
    for split, count in (("train", 1000), ("test", 50)):
        x = np.random.default_rng(count).normal(size=(count, 16))
        table = pa.table(
            {
                "x": pa.FixedShapeTensorArray.from_numpy_ndarray(x),
                "label": (x[:, 0] > 0).astype(int),
            }
        )
        pq.write_table(table, tmp_path / f"set/{split}.parquet", 100)

    def fit(run, **options):
        return hpcai.fit(
            "softmax",
            str(tmp_path / "set"),
            threads.alone(),
            batch=100,
            run_dir=str(tmp_path / run),
            **options,
        )

    expected = fit("whole", steps=14)
    fit("resumed", steps=3)
    resumed = fit("resumed", steps=14, resume="auto", data_memory="70kB")
    for name, array in expected.parameters.items():
        np.testing.assert_array_equal(resumed.parameters[name], array)
    assert sum("in several passes" in line for line in said) == 1


@pytest.mark.parametrize("kind", ["texts", "lists"])
def test_a_file_streams_whose_first_row_group_packs_unlike_the_others(tmp_path, held, kind):
    if kind == "texts":
        groups = [
            ["x" * 100] * 100,
            *([f"{i:50}{group:50}" for i in range(100)] for group in range(9)),
        ]
    else:
        groups = [[[2**60 + i] for i in range(10)], *[[[1] * 50] * 30] * 20]
    write_groups(tmp_path / "a.parquet", groups)
    cells = [
        laws.plain(cell) for batch in files.alone(tmp_path, 50, memory=LIMIT) for cell in batch["c"]
    ]
    assert sorted(cells) == sorted(itertools.chain(*groups))
    assert max(held) <= LIMIT
