"""PyTorch loops that get each sample once an epoch, over this backend and over Gloo."""

import collections
import functools
import itertools
import os
import pickle

import numpy as np
import pytest

import hpcai
from hpcai.comm.base.layout import NodeLayout
from hpcai.errors import DataError, UsageError
from tests.data.loading import files

torch = pytest.importorskip("torch")
data = pytest.importorskip("hpcai.torch.data")

KEPT_GROUPS = []
"""Freeing Gloo's group right after a call can hang."""


@pytest.mark.mpi
@pytest.mark.parametrize("backend", ["hpcai", "gloo"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("HPCAI_FUZZ", 3))))
def test_any_history_gives_the_order_of_an_undisturbed_run(
    comm, world, tmp_path, monkeypatch, backend, seed
):
    """Each life runs on the first few ranks. HPCAI_FUZZ=N runs N histories."""
    files.divide_finely(monkeypatch)
    groups = [
        torch.distributed.new_group([*range(size)], backend=backend)
        for size in range(1, comm.size + 1)
    ]
    KEPT_GROUPS.extend(groups)
    rng = np.random.default_rng(seed)
    lengths = rng.integers(1, 30, rng.integers(1, 5)).tolist()
    shuffle = int(rng.integers(1, 80))
    source = comm.on_root(functools.partial(files.parquet, tmp_path / str(seed), lengths, 6))
    ledger = []
    state = None
    while not state or state["epoch"] < 2:
        size, batch, steps, cache, per_node = (
            int(rng.integers(1, most + 1)) for most in (comm.size, 30, 6, 2, 4)
        )
        shares = []
        new_state = None
        if comm.rank < size:
            ranks = data.ranks(groups[size - 1])
            ranks.layout = NodeLayout(rank // per_node for rank in range(size))
            loader = data.StatefulDataLoader(
                hpcai.data.loader(source, batch, ranks, seed, shuffle=shuffle, cache=cache == 1)
            )
            if state:
                loader.load_state_dict(state)
            batches = (share["id"].tolist() for _ in range(loader.epoch, 2) for share in loader)
            shares = [*itertools.islice(batches, steps)]
            new_state = loader.state_dict()
        by_rank, states = zip(*comm.allgather_object((shares, new_state))[:size], strict=True)
        ledger = ledger + [i for ids in files.merged(by_rank) for i in ids]
        state = states[0]
    single = files.alone(source, seed=seed, shuffle=shuffle)
    assert ledger == [i for _ in range(2) for batch in single for i in batch["id"].tolist()]
    comm.barrier()


class Pairs(torch.utils.data.Dataset):
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, i):
        return {"id": i, "pair": (torch.full((2,), i), str(i))}


def loaders(length, size, batch, seed=0, **options):
    samplers = (
        torch.utils.data.DistributedSampler(Pairs(length), size, rank, seed=seed)
        for rank in range(size)
    )
    return [
        data.StatefulDataLoader(Pairs(length), batch, sampler=sampler, **options)
        for sampler in samplers
    ]


@pytest.mark.parametrize("seed", range(20))
def test_a_data_set_with_indices_resumes_on_other_numbers_of_ranks(seed):
    rng = np.random.default_rng(seed)
    length = int(rng.integers(1, 60))
    ledger = []
    state = None
    while not state or state["epoch"] < 2:
        steps = int(rng.integers(5))
        by_rank = []
        for loader in loaders(length, int(rng.integers(1, 9)), int(rng.integers(1, 5)), seed):
            if state:
                loader.load_state_dict(state)
            shares = [
                *itertools.islice(
                    (share for _ in range(loader.epoch, 2) for share in loader), steps
                )
            ]
            assert all(
                len(share["id"]) == len(share["pair"][0]) == len(share["pair"][1])
                for share in shares
            )
            by_rank.append([share["id"].tolist() for share in shares])
        ledger = ledger + [i for ids in files.merged(by_rank) for i in ids]
        state = loader.state_dict()
    (single,) = loaders(length, 1, length, seed)
    assert ledger == [i for _ in range(2) for batch in single for i in batch["id"].tolist()]
    assert sorted(ledger[:length]) == sorted(ledger[length:]) == [*range(length)]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:This DataLoader will create")
def test_batches_that_workers_fetched_ahead_do_not_count():
    (loader,), (resumed,), (plain,) = (
        loaders(50, 1, 4, num_workers=1),
        loaders(50, 1, 4),
        loaders(50, 1, 4),
    )
    first = [batch["id"].tolist() for batch in itertools.islice(loader, 3)]
    resumed.load_state_dict(loader.state_dict())
    assert first + [batch["id"].tolist() for batch in resumed] == [
        batch["id"].tolist() for batch in plain
    ]


def test_an_iterable_data_set_gives_tensors(tmp_path):
    dataset = data.LoaderDataset(files.alone(files.parquet(tmp_path, [5]), shuffle=False))
    (batch,) = torch.utils.data.DataLoader(dataset, batch_size=None)
    assert (batch["id"].dtype, batch["list"][2].tolist(), batch["text"][1]) == (
        torch.int64,
        [2, 2],
        "Zürich 1",
    )
    with pytest.raises(UsageError, match="expected no num_workers with a loader"):
        data.StatefulDataLoader(dataset, num_workers=2)


def test_orders_that_hpcai_cannot_know_are_refused():
    with pytest.raises(UsageError, match="got RandomSampler with replacement"):
        data.StatefulDataLoader(Pairs(5), sampler=torch.utils.data.RandomSampler(Pairs(5), True))
    with pytest.raises(DataError, match="expected the state's 5 samples, got 6"):
        loaders(6, 1, 2)[0].load_state_dict(loaders(5, 1, 2)[0].state_dict())


def test_it_behaves_as_a_data_loader_does():
    def epoch(loader, count=None):
        return [batch["id"].tolist() for batch in itertools.islice(loader, count)]

    (loader, other), (plain, _) = loaders(9, 2, 2), loaders(9, 2, 2)
    next(iter(loader))
    assert (loader.batch_size, len(loader), [*map(len, epoch(other))]) == (2, 2, [2, 3])
    epochs = [epoch(plain) for _ in range(3)]
    assert [epoch(loader, len(loader)) for _ in range(2)] == epochs[:2]
    loader.sampler.set_epoch(1)
    assert epoch(loader) == epochs[1]
    seeded = [
        data.StatefulDataLoader(Pairs(9), 9, True, generator=torch.Generator().manual_seed(seed))
        for seed in (1, 1, 2)
    ]
    assert epoch(seeded[0]) == epoch(seeded[1]) != epoch(seeded[2])
    dropping = torch.utils.data.DistributedSampler(Pairs(9), 2, 1, drop_last=True)
    assert [*map(len, epoch(data.StatefulDataLoader(Pairs(9), 3, sampler=dropping)))] == [3, 1]


def ids_of(loader):
    return [batch["id"].tolist() for batch in loader]


def test_an_iterable_data_set_has_its_loaders_length_epochs_and_state(tmp_path):
    source = files.parquet(tmp_path, [10])
    plain = files.alone(source, 4)
    _ = ids_of(plain)
    second_epoch = ids_of(plain)
    dataset = data.LoaderDataset(files.alone(source, 4))
    assert len(dataset) == 3
    dataset.set_epoch(1)
    first = ids_of(itertools.islice(dataset, 1))
    resumed = data.LoaderDataset(files.alone(source, 4))
    resumed.load_state_dict(dataset.state_dict())
    assert first + ids_of(resumed) == second_epoch


def test_an_iterable_data_set_takes_a_loader_and_stays_in_its_process(tmp_path, monkeypatch):
    with pytest.raises(UsageError, match=r"expected the result of hpcai\.data\.loader, got list"):
        data.LoaderDataset([1, 2])
    dataset = data.LoaderDataset(files.alone(files.parquet(tmp_path, [5])))
    with pytest.raises(UsageError, match="cannot go to another process"):
        pickle.dumps(dataset)
    monkeypatch.setattr(torch.utils.data, "get_worker_info", object)  # as in a forked worker
    with pytest.raises(UsageError, match="each worker would repeat the samples"):
        iter(dataset)


def test_the_ranks_of_a_loader_need_a_group_for_cpu_tensors(monkeypatch):
    with pytest.raises(UsageError, match=r"call torch\.distributed\.init_process_group first"):
        data.ranks()
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.distributed, "get_backend", lambda group: "nccl")
    with pytest.raises(UsageError, match="takes tensors on the CPU, got NCCL"):
        data.ranks(object())


def test_setting_the_current_epoch_keeps_the_position_and_another_resets_it():
    (loader,), (plain,) = loaders(10, 1, 4), loaders(10, 1, 4)
    epochs = [ids_of(plain) for _ in range(3)]
    next(iter(loader))
    loader.set_epoch(0)
    assert loader.state_dict()["position"] == 4
    loader.set_epoch(2)
    assert ids_of(loader) == epochs[2]


@pytest.mark.parametrize("saved_after", [1, 3])
def test_a_resume_within_an_epoch_leaves_the_programs_random_numbers(saved_after):
    def draws(loader):
        while loader.epoch < 2:
            yield from (torch.rand(1).item() for _ in loader)

    torch.manual_seed(0)
    (loader,), (resumed,) = loaders(10, 1, 4), loaders(10, 1, 4)
    undisturbed = draws(loader)
    assert len([*itertools.islice(undisturbed, saved_after)]) == saved_after
    resumed.load_state_dict(loader.state_dict())
    generator = torch.get_rng_state()
    expected = [*undisturbed]
    torch.set_rng_state(generator)
    assert [*draws(resumed)] == expected


def test_the_last_batch_counts_the_samples_of_all_ranks():
    for loader in loaders(11, 2, 2):
        assert [loader.last_batch for _ in loader] == [4, 4, 3]


Sample = collections.namedtuple("Sample", "number text parts")


def test_a_rank_without_a_sample_gets_an_empty_batch_of_the_same_structure():
    samples = [Sample(7, "seven", {"pair": [torch.ones(3), b"raw"], "none": []})]
    samplers = [torch.utils.data.DistributedSampler(samples, 2, rank) for rank in range(2)]
    (empty,), (full,) = (data.StatefulDataLoader(samples, sampler=sampler) for sampler in samplers)
    assert full.number.tolist() == [7]
    assert (empty.number.shape, empty.number.dtype) == ((0,), torch.int64)
    assert len(empty.text) == len(empty.parts["pair"][1]) == 0
    assert empty.parts["pair"][0].shape == (0, 3)
    assert empty.parts["none"] == full.parts["none"] == []


def test_a_programs_own_collation_needs_a_sample_for_each_rank():
    for loader in loaders(1, 2, 1, collate_fn=list):
        with pytest.raises(UsageError, match="expected a sample for each rank to collate, got 1"):
            next(iter(loader))


def test_a_loop_ends_when_another_has_moved_the_position():
    (loader,) = loaders(10, 1, 2)
    first = iter(loader)
    second = iter(loader)
    next(first)
    next(second)
    with pytest.raises(UsageError, match="expected one loop at a time"):
        next(first)
    assert len(list(second)) == 4


def test_data_sets_options_and_states_without_a_position_are_refused():
    with pytest.raises(
        UsageError, match=r"expected a data set with __len__ and indices, .* got list_iterator"
    ):
        data.StatefulDataLoader(iter([1]))
    for options in ({"batch_sampler": [[0]]}, {"in_order": False}):
        with pytest.raises(UsageError, match=next(iter(options))):
            data.StatefulDataLoader(Pairs(5), **options)
    loader = data.StatefulDataLoader(Pairs(5))
    for state in (None, {"_num_yielded": 3}, loader.state_dict() | {"other": 1}):
        with pytest.raises(
            UsageError, match=r"state_dict\(\) of hpcai's StatefulDataLoader.* with that loader"
        ):
            loader.load_state_dict(state)
