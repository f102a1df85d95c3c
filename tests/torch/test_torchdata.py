"""Programs that were written for torchdata's StatefulDataLoader, which is the oracle."""

import itertools

import pytest

from hpcai.errors import UsageError

theirs = pytest.importorskip("torchdata.stateful_dataloader")
torch = pytest.importorskip("torch")
StatefulDataLoader = pytest.importorskip("hpcai.torch.data").StatefulDataLoader
plain = torch.utils.data

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital", "ignore:This DataLoader will create")

NUMBERS = list(range(100, 120))


class Visits(plain.Dataset):
    """A sample tells how many were taken before it. The state is the list that keeps changing."""

    def __init__(self):
        self.seen = []

    def __len__(self):
        return 10

    def __getitem__(self, index):
        self.seen.append(index)
        return len(self.seen)

    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        self.seen = state["seen"]


def values(batches):
    return [value for batch in batches for value in batch.tolist()]


OPTIONS = {
    "sequential": lambda: {"sampler": plain.SequentialSampler(NUMBERS), "batch_size": 3},
    "random": lambda: {"sampler": plain.RandomSampler(NUMBERS), "batch_size": 3},
    "their random": lambda: {"sampler": theirs.sampler.RandomSampler(NUMBERS), "batch_size": 3},
    "subset": lambda: {
        "sampler": plain.SubsetRandomSampler(torch.arange(3, 17, 2)),
        "batch_size": 2,
    },
    "list": lambda: {"sampler": [5, 3, 3, 19]},
    "shorter": lambda: {"sampler": plain.DistributedSampler(range(7), 1, 0)},
    "batches": lambda: {
        "batch_sampler": plain.BatchSampler(plain.SequentialSampler(NUMBERS), 3, True)
    },
    "their batches": lambda: {
        "batch_sampler": theirs.sampler.BatchSampler(plain.RandomSampler(NUMBERS), 3, False)
    },
}


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
def test_a_sampler_gives_the_samples_that_torchdata_gives_and_resumes(options):
    loader = StatefulDataLoader(NUMBERS, **options())
    batches = iter(loader)
    first = values(itertools.islice(batches, 2))
    resumed = StatefulDataLoader(NUMBERS, **options())
    resumed.load_state_dict(loader.state_dict())
    rest = values(resumed)
    assert rest == values(batches)
    assert values(resumed) == values(loader)
    oracle = theirs.StatefulDataLoader(NUMBERS, **options())
    assert sorted(first + rest) == sorted(values(oracle))
    assert len(loader) == len(oracle)


def test_their_distributed_sampler_divides_the_samples_and_cannot_resume_by_itself():
    samplers = [theirs.sampler.StatefulDistributedSampler(NUMBERS, 3, rank) for rank in range(3)]
    loaders = [StatefulDataLoader(NUMBERS, 2, sampler=sampler) for sampler in samplers]
    assert sorted(values(itertools.chain(*loaders))) == NUMBERS
    assert loaders[0].state_dict() == loaders[2].state_dict()
    samplers[0].load_state_dict(samplers[0].state_dict())
    with pytest.raises(UsageError, match="got it only on its sampler"):
        values(loaders[0])


def test_the_state_of_a_data_set_resumes():
    loader = StatefulDataLoader(Visits(), 4)
    batches = iter(loader)
    first = values([next(batches)])
    state = loader.state_dict()
    next(batches)
    for _ in range(2):
        resumed = StatefulDataLoader(Visits(), 4)
        resumed.load_state_dict(state)
        assert first + values(resumed) == values(theirs.StatefulDataLoader(Visits(), 4))


def test_the_state_of_a_derived_sampler_resumes():
    class Noting(plain.SequentialSampler):
        state_dict = Visits.state_dict
        load_state_dict = Visits.load_state_dict

    loader = StatefulDataLoader(NUMBERS, sampler=Noting(NUMBERS))
    loader.sampler.seen = [7]
    resumed = StatefulDataLoader(NUMBERS, sampler=Noting(NUMBERS))
    resumed.load_state_dict(loader.state_dict())
    assert resumed.sampler.seen == [7]


def test_an_earlier_state_without_that_of_the_data_set_loads_with_a_warning(monkeypatch):
    lines = []
    monkeypatch.setattr("hpcai.common.log.warn", lines.append)
    loader = StatefulDataLoader(Visits(), 4)
    loader.load_state_dict(
        {"format": 1, "seed": 0, "epoch": 0, "position": 8, "window": 0, "samples": 10}
    )
    assert values(loader) == [1, 2]
    assert "lacks the state_dict of Visits" in lines[0]


def test_with_workers_the_state_has_the_main_copy_of_the_data_set_and_names_the_rest():
    assert not StatefulDataLoader(Visits(), 4).unsaved_state()
    loader = StatefulDataLoader(Visits(), 4, num_workers=1)
    assert "num_workers=0" in loader.unsaved_state()
    next(iter(loader))
    with pytest.warns(UserWarning, match="its own copy of Visits"):
        state = loader.state_dict()
    assert state["position"] == 4
    assert state["dataset"] == Visits().state_dict()


def test_state_that_hpcai_cannot_resume_is_refused_by_name():
    class Backwards(plain.SequentialSampler):
        def __iter__(self):
            return reversed(range(len(self)))

    class Stream(Visits, plain.IterableDataset):
        def __iter__(self):
            return iter(NUMBERS)

    for sampler in (
        Backwards(NUMBERS),
        plain.WeightedRandomSampler(NUMBERS, 5),
        plain.RandomSampler(NUMBERS, num_samples=5),
    ):
        with pytest.raises(UsageError, match=f"got {type(sampler).__name__}"):
            StatefulDataLoader(NUMBERS, sampler=sampler)
    with pytest.raises(UsageError, match="got Stream"):
        StatefulDataLoader(Stream())
    with pytest.raises(UsageError, match="for such a data set"):
        StatefulDataLoader(range(10)).load_state_dict(StatefulDataLoader(Visits()).state_dict())
