"""The loader's order, state, cache and refusals."""

import itertools
import threading

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.comm import threads, work_group
from hpcai.data import sharding, transforms
from hpcai.data.loading import order
from hpcai.data.loading.index import SourceIndex
from hpcai.errors import DataError, UsageError
from tests.data.loading import files


@pytest.fixture
def source(tmp_path):
    return files.parquet(tmp_path / "parts", [50, 0, 7, 43])


def ids(loader):
    return [batch["id"].tolist() for batch in loader]


def test_a_cached_set_has_the_order_of_arrays_in_fit(source):
    loader = files.alone(source, 30, seed=5)
    assert ids(loader) + ids(loader) == [
        sharding.global_batch(100, 30, 5, step).tolist() for step in range(8)
    ]
    assert (len(loader), loader.last_batch, loader.epoch, loader.cached) == (4, 10, 2, True)


def test_shares_may_be_empty_and_keep_their_dtype(source):
    by_rank = threads.run(4, lambda comm: [*hpcai.data.loader(source, 49, comm)][-1])
    assert [len(share["id"]) for share in by_rank] == [0, 1, 0, 1]
    assert {share["id"].dtype for share in by_rank} == {np.dtype(np.int64)}


def test_drop_last_leaves_out_other_samples_each_epoch(source):
    loader = files.alone(source, 30, drop_last=True)
    first = ids(loader)
    second = ids(loader)
    assert [*map(len, first)] == [30] * len(loader) == [30] * 3
    assert set(np.ravel(first)) != set(np.ravel(second))


def test_a_state_after_the_last_batch_ends_that_epoch_and_repeats_nothing(source):
    loader = files.alone(source, 50)
    states = [loader.state() for _ in loader]
    resumed = files.alone(source, 50).from_state(states[-1])
    assert (resumed.epoch, ids(resumed), resumed.epoch) == (0, [], 1)
    assert ids(resumed) == ids(loader)


def test_set_epoch_keeps_a_resumed_position(source):
    loader = files.alone(source, 10)
    whole = ids(files.alone(source, 10))
    next(iter(loader))
    loader.set_epoch(0)
    assert ids(loader) == whole[1:]
    loader.set_epoch(0)
    assert ids(loader) == whole


@pytest.mark.parametrize("per_node", [1, 2, 4])
@pytest.mark.parametrize("cache, reads", [(True, 1), (False, 3)])
def test_the_ranks_together_read_each_block_once(tmp_path, monkeypatch, per_node, cache, reads):
    source = files.parquet(tmp_path, [300] * 3, 2)
    read = SourceIndex.read
    blocks = []
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    monkeypatch.setattr(
        SourceIndex,
        "read",
        lambda index, block: blocks.append((id(index), block)) or read(index, block),
    )

    def program(comm):
        loader = hpcai.data.loader(source, 64, comm, columns=["id"], cache=cache)
        return [ids(loader) for _ in range(3)]

    threads.run(4, program)
    assert sorted(block for _, block in blocks) == sorted([*range(450)] * reads)
    assert len({reader for reader, _ in blocks}) == 4


def test_ranks_without_room_in_shared_memory_use_messages(source, monkeypatch):
    files.divide_finely(monkeypatch)
    monkeypatch.setattr(work_group, "_free_bytes", lambda handle: 0)
    by_rank = threads.run(
        3, lambda comm: [files.check(share) for share in hpcai.data.loader(source, 16, comm)]
    )
    assert files.merged(by_rank) == ids(files.alone(source, 16))


def test_a_batch_belongs_to_the_program(source):
    loader = files.alone(source, 100, shuffle=False)
    for _ in range(2):
        (batch,) = loader
        assert files.check(batch) == [*range(100)]
        batch["id"][:], batch["list"][1][:] = -1, -1


def test_data_beyond_memory_streams(tmp_path):
    pq.write_table(pa.table({"id": np.arange(50_000)}), tmp_path / "a.parquet", row_group_size=200)
    small = files.alone(tmp_path, memory=100_000)
    assert (small.cached, small.window) == (False, 3125)
    state = small.state()
    first = ids(small)
    assert len({i // 200 for i in first[0]}) == 16
    assert ids(files.alone(tmp_path).from_state(state)) == first  # a larger machine keeps the order
    assert (
        threads.run(8, lambda comm: hpcai.data.loader(tmp_path, 8, comm, memory=100_000).cached)
        == [True] * 8
    )


@pytest.mark.parametrize("n", [1, 2, 101, 10_000, 10_001])
def test_a_computed_permutation_has_each_sample_once(monkeypatch, n):
    monkeypatch.setattr(order, "TABLE_LIMIT", 0)
    permuted = order.permutation(n, 3, 0)(np.arange(n))
    assert sorted(permuted) == [*range(n)]
    if n > 1000:
        counts = np.histogram2d(permuted[:-1], permuted[1:], 10)[0]  # neighbors are independent
        assert ((counts - counts.mean()) ** 2 / counts.mean()).sum() < 150
        assert abs(np.corrcoef(np.arange(n), permuted)[0, 1]) < 0.04


def test_each_epoch_has_other_windows_and_another_order_within_them():
    first, second = (
        order.windows(np.full(40, 10), np.full(40, 10), 1, epoch, 100, 1) for epoch in (0, 1)
    )
    assert set(first[0].blocks) != set(second[0].blocks)
    assert len({window.stream for window in first + second}) == 8


@pytest.mark.promise
def test_the_orders_of_stored_states_stay_as_they_are():
    assert order.permutation(10**10, 1, 2)(np.arange(2)).tolist() == [5840863119, 7579002673]
    assert [
        window.blocks.tolist()
        for window in order.windows(np.full(6, 10), np.full(6, 10), 1, 2, 25, 1)
    ] == [
        [5, 0],
        [4, 2],
        [3, 1],
    ]


@pytest.mark.parametrize("size, workers, cache", [(1, 0, False), (3, 1, True), (2, 4, False)])
def test_transforms_do_not_depend_on_ranks_workers_or_cache(tmp_path, size, workers, cache):
    pytest.importorskip("PIL")
    used = set()

    def noise(sample, rng):
        used.add(threading.current_thread().name)
        return sample | {"noise": rng.random()}

    options = {"transform": [transforms.crop(3), transforms.flip(), noise], "shuffle": 5}
    single = files.alone(files.photos(tmp_path), 5, **options)
    expected = [batch for _ in range(2) for batch in single]

    def program(comm):
        loader = hpcai.data.loader(tmp_path, 5, comm, workers=workers, cache=cache, **options)
        return [share for _ in range(2) for share in loader]

    used.clear()
    for batch, shares in zip(expected, zip(*threads.run(size, program), strict=True), strict=True):
        for name in ("image", "noise", "file"):
            assert np.array_equal(
                np.concatenate([share[name] for share in shares if len(share["file"])]), batch[name]
            )
    assert len({value for batch in expected for value in batch["noise"]}) == 24
    assert all(name.startswith("hpcai-decode") for name in used) == bool(workers)


def test_a_failed_batch_is_tried_again_and_not_lost(source):
    calls = itertools.count()

    def failing_once(sample, rng):
        if next(calls) == 25:
            raise RuntimeError("once")
        return {"id": sample["id"]}

    loader = files.alone(source, 10, transform=failing_once)
    seen = []
    with pytest.raises(RuntimeError, match="once"):
        seen.extend(batch["id"].tolist() for batch in loader)
    assert seen + ids(loader) == ids(files.alone(source, 10))


@pytest.mark.parametrize(
    "options, message",
    [
        ({"batch": 0}, "batch: expected an integer from 1"),
        ({"batch": 2.5}, "batch: expected an integer"),
        ({"source": 3}, "source: expected a folder"),
        ({"source": []}, "source: expected a folder"),
        ({"columns": ["idd"]}, r"has no column 'idd' \(is id meant\?\)"),
        ({"columns": []}, "columns: expected a list of names"),
        ({"memory": "lots"}, "memory: expected at least"),
        ({"memory": 2}, "memory: expected at least"),
        ({"shuffle": "yes"}, "shuffle: expected an integer"),
        ({"split": "holdout"}, "split: expected None or 'train'"),
        ({"transform": "flip"}, "transform: expected a Transform"),
        ({"workers": -1}, "workers: expected"),
        ({"drop_last": True, "batch": 101}, "the dataset has only 100 samples"),
        ({"source": "nosuchscheme://a/b"}, "cannot be opened"),
    ],
)
def test_wrong_arguments_are_refused(source, options, message):
    with pytest.raises(UsageError, match=message):
        files.alone(**{"source": source} | options)


def test_arguments_and_states_that_differ_between_ranks_are_refused_on_all(source):
    def program(comm):
        with pytest.raises(
            UsageError,
            match="seed: expected the same on all ranks, got 0 on rank 0 and 1 on rank 1",
        ):
            hpcai.data.loader(source, 4, comm, comm.rank)
        loader = hpcai.data.loader(source, 4, comm)
        with pytest.raises(UsageError, match="state: expected the same on all ranks"):
            loader.from_state(loader.state() | {"position": comm.rank})

    threads.run(2, program)


def test_ranks_of_torchrun_are_not_taken_for_one_rank(source, monkeypatch):
    monkeypatch.setattr("hpcai.comm.jobs.state.this_job.world", threads.alone())
    monkeypatch.setenv("WORLD_SIZE", "4")
    monkeypatch.setenv("RANK", "0")
    with pytest.raises(hpcai.errors.LaunchError, match=r"WORLD_SIZE is 4.*hpcai.torch.data.ranks"):
        hpcai.data.loader(source, 4)


def test_a_state_is_for_its_files_wherever_they_lie(source, tmp_path):
    state = files.alone(source).state()
    moved = source.rename(tmp_path / "moved")
    loader = files.alone(moved).from_state(state)
    for wrong in (
        None,
        "{}",
        {},
        state | {"format": 2},
        state | {"position": 101},
        state | {"epoch": -1},
        state | {"seed": "a"},
    ):
        with pytest.raises(UsageError):
            loader.from_state(wrong)
    (moved / "part-000.parquet").rename(moved / "part-009.parquet")
    with pytest.raises(DataError, match="the files changed after"):
        files.alone(moved).from_state(state)


@pytest.mark.parametrize("per_node", [1, 2, 3])
def test_a_broadcast_array_exists_once_on_each_node(monkeypatch, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    monkeypatch.setattr(work_group, "BROADCAST_BYTES", 100)
    x = np.arange(330.0).reshape(30, 11)
    copies = threads.run(
        3,
        lambda comm: work_group.broadcast_to_nodes(
            comm, None if comm.rank else x, x.shape, x.dtype
        ),
    )
    assert all(np.array_equal(copy, x) for copy in copies)
    copies[0][0, 0] = 7
    assert [copy[0, 0] == 7 for copy in copies] == [rank < per_node for rank in range(3)]


def test_loops_that_never_ask_beyond_the_last_batch_get_every_epoch(source):
    plain, first, second, kept = (files.alone(source, 60) for _ in range(4))
    iterators = []
    for epoch in range(3):
        expected = ids(plain)
        assert ids(itertools.islice(first, len(first))) == [
            batch["id"].tolist() for _, batch in zip(range(2), second, strict=False)
        ]
        iterators.append(iter(kept))
        assert ids(next(iterators[-1]) for _ in range(2)) == expected
        assert (
            first.state()
            == second.state()
            == plain.state()
            == plain.state() | {"epoch": epoch + 1, "position": 0}
        )


def test_an_empty_share_has_the_form_of_the_others(tmp_path):
    pq.write_table(pa.table({"pair": [[1, 2]] * 5}), tmp_path / "a.parquet")
    shapes = threads.run(
        2, lambda comm: [share["pair"].shape for share in hpcai.data.loader(tmp_path, 4, comm)]
    )
    assert shapes == [[(2, 2), (0, 2)], [(2, 2), (1, 2)]]


def test_a_loader_prints_its_samples_and_its_position(source):
    loader = files.alone(source, 30, cache=False)
    batches = iter(loader)
    next(batches)
    assert ": 100 samples, " in repr(loader)
    assert repr(loader).endswith("streamed, epoch 0, position 30>")
    batches.close()


def test_set_epoch_within_a_loop_ends_it_and_skips_no_epoch(source):
    loader = files.alone(source, 30, seed=5)
    batches = iter(loader)
    next(batches)
    loader.set_epoch(3)
    assert [*batches] == []
    assert ids(loader) == [
        sharding.global_batch(100, 30, 5, step).tolist() for step in range(12, 16)
    ]
