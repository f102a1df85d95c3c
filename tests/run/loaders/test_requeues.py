"""A resume that nobody has asked for has the samples of an undisturbed run, or is refused."""

import itertools
import random

import numpy as np
import pytest

import hpcai
from hpcai.errors import CheckpointError
from tests.support.run.loops import start

torch = pytest.importorskip("torch")
data = torch.utils.data
DataLoader = data.DataLoader

pytestmark = pytest.mark.filterwarnings("ignore")

SAMPLES = range(12)
NOT_REQUEUED = "a job is not requeued"


@pytest.fixture
def requeue(tmp_path, monkeypatch):
    """Return a function that starts a body as the next allocation of one job."""
    restarts = itertools.count()
    monkeypatch.delenv("HPCAI_RESUME", raising=False)
    monkeypatch.setenv("SLURM_JOB_ID", "7")

    def allocation(body, ranks=1, leave_at=None):
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(next(restarts)))
        return start(tmp_path, body, ranks, leave_at=leave_at)

    return allocation


def over(new_loader, is_flat=False):
    """Return three epochs, whose steps draw numbers. A sample is its value's integer part."""

    def body(run, make):
        torch.manual_seed(0)
        np.random.seed(0)
        loader = new_loader()
        for _ in [0] if is_flat else run.epochs(3):
            for batch in run.batches(loader, 3 if is_flat else None, data="own"):
                make(np.ravel(batch).astype(int).tolist())
                torch.rand(())

    return body


class Wrapper:
    def __init__(self, *loaders):
        self.loaders = loaders

    def __iter__(self):
        return itertools.chain(*self.loaders)


class Shuffling(data.IterableDataset):
    def __init__(self, rng):
        self.rng = rng

    def __iter__(self):
        order = [*SAMPLES]
        self.rng.shuffle(order)
        return iter(np.reshape(order, (3, 4)))


class Shards(data.IterableDataset):
    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(range(10 * self.passes, 10 * self.passes + 3))


class Cursor:
    """Each pass reads on where the last has ended."""

    def __init__(self, first=0, last=99):
        self.first = first
        self.last = last
        self.position = 0

    def __iter__(self):
        for _ in range(3):
            if self.first + self.position <= self.last:
                self.position += 1
                yield self.first + self.position - 1


class Noisy:
    def __len__(self):
        return len(SAMPLES)

    def __getitem__(self, index):
        return index + np.random.default_rng().random() / 2


class NoisyStream(data.IterableDataset):
    def __iter__(self):
        return ((torch.rand(()) / 2, index) for index in SAMPLES)


class ShuffleBuffer(data.IterableDataset):
    def __iter__(self):
        rest = [*SAMPLES]
        while rest:
            yield rest.pop(torch.randint(len(rest), ()))


class Endless:
    def __init__(self):
        self.batches = iter(range(99))

    def __iter__(self):
        return itertools.islice(self.batches, 3)


def by_sampler(sampler):
    return DataLoader(SAMPLES, batch_sampler=sampler)


def noisy(**options):
    return DataLoader(Noisy(), 4, shuffle=True, **options)


WHOLE = {
    "numpy's Generator": lambda: Shuffling(np.random.default_rng(0)),
    "RandomState": lambda: Shuffling(np.random.RandomState(0)),
    "Random": lambda: Shuffling(random.Random(0)),
    "global generator": lambda: Shuffling(np.random),
    "stream's generator": lambda: DataLoader(Shuffling(np.random.default_rng(0)), None),
    "sampler's generator": lambda: by_sampler(Shuffling(random.Random(0))),
    "count": Shards,
    "stream's count": lambda: DataLoader(Shards()),
    "wrapped stream's count": lambda: Wrapper(DataLoader(Shards())),
    "cursor": Cursor,
    "random transforms": noisy,
    "wrapped random transforms": lambda: Wrapper(noisy()),
    "stream's random transforms": lambda: DataLoader(NoisyStream(), 4),
    "persistent workers": lambda: noisy(num_workers=1, persistent_workers=True),
}
QUICK = ("numpy's Generator", "stream's count", "wrapped random transforms")


@pytest.mark.parametrize("is_flat", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in WHOLE]
)
def test_requeues_have_the_samples_of_an_undisturbed_run(requeue, capsys, name, is_flat):
    body = over(WHOLE[name], is_flat)
    assert [requeue(body, leave_at=step) for step in (0, 2, 3, 5, None)][-1] == start(None, body)
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "new_loader",
    [lambda: DataLoader(SAMPLES, 4, shuffle=True), lambda: Shuffling(np.random.default_rng())],
    ids=["torch", "numpy"],
)
def test_an_unseeded_epoch_ends_in_the_order_in_which_it_began(requeue, new_loader):
    def body(run, make):
        torch.seed()
        for batch in run.batches(new_loader(), data="own"):
            make(batch.tolist())

    seen = [requeue(body, leave_at=step) for step in (0, 1, None)][-1]
    assert sorted(itertools.chain(*seen)) == [*SAMPLES]


@pytest.mark.parametrize("ranges", [[(0, 2), (10, 12)], [(0, 1), (10, 12)], [(0, 2), (0, 2)]])
def test_a_new_loader_does_not_get_the_position_of_the_last(requeue, ranges):
    def body(run, make):
        for first, last in run.epochs(ranges):
            for batch in run.batches(Cursor(first, last), data="own"):
                make(batch)

    requeue(body, leave_at=ranges[0][1])
    assert requeue(body) == start(None, body)


REFUSED = {
    "unseeded list": lambda: random.Random().sample(range(10**6), 3),
    "shuffle buffer": lambda: DataLoader(ShuffleBuffer(), 4),
    "second shuffle": lambda: Wrapper([0], DataLoader(SAMPLES, 6, shuffle=True)),
    "hidden sampler": lambda: by_sampler(Wrapper(np.random.default_rng().permutation(12)[:, None])),
}


@pytest.mark.parametrize("name", REFUSED)
def test_other_samples_are_refused_unless_the_user_asks(requeue, monkeypatch, capsys, name):
    body = over(REFUSED[name])
    made = requeue(body, leave_at=1)
    with pytest.raises(CheckpointError, match=r"gave other batches .* HPCAI_RESUME=auto"):
        requeue(body)
    monkeypatch.setenv("HPCAI_RESUME", "auto")
    assert requeue(body)[:2] == made
    assert "may repeat and skip samples" in capsys.readouterr().err


def test_other_samples_on_one_rank_are_refused_on_all(requeue):
    def body(run, make):
        offset = run.comm.rank * run.step
        for _ in run.batches(iter(range(offset, offset + 4)), data="own"):
            make(0)

    requeue(body, 2, leave_at=1)
    with pytest.raises(CheckpointError, match="gave other batches"):
        requeue(body, 2)


def test_a_finished_loop_is_not_refused_for_other_batches(requeue):
    def body(run, make):
        for _ in run.batches(REFUSED["unseeded list"](), steps=2, data="own"):
            make(0)

    assert requeue(body) == requeue(body) == [0, 0]


def test_own_data_change_their_ranks_only_between_epochs(requeue):
    body = over(lambda: [1, 2, 3])
    requeue(body, leave_at=0)
    with pytest.raises(CheckpointError, match="began on 1 rank, not on 2"):
        requeue(body, 2)
    requeue(body, leave_at=2)
    assert requeue(body, 2) == [[1], [2], [3]] * 3


@pytest.mark.slow
def test_other_ranks_may_not_shift_a_schedule_that_counts_steps(requeue):
    def body(run, make):
        optimizer = torch.optim.SGD([torch.zeros(1)])
        scheduler = run.track(scheduler=torch.optim.lr_scheduler.LinearLR(optimizer))
        sampler = data.DistributedSampler(SAMPLES, run.comm.size, run.comm.rank)
        for _ in run.batches(DataLoader(SAMPLES, 2, sampler=sampler)):
            scheduler.step()
            make(0)

    requeue(body, leave_at=2)
    with pytest.raises(CheckpointError, match="give each rank's loader batch_size=1"):
        requeue(body, 2)


def slices_one_stream(run, make):
    stream = iter(range(99))
    for _ in run.epochs(3):
        for batch in run.batches(itertools.islice(stream, 3), data="own"):
            make(batch)


@pytest.mark.parametrize("body", [over(Endless), slices_one_stream], ids=["attribute", "islice"])
def test_an_iterator_that_lasts_for_several_epochs_is_not_requeued(requeue, capsys, body):
    requeue(body, leave_at=5)
    assert capsys.readouterr().err.count(NOT_REQUEUED) == 1


class Drifting(list):
    def __getitem__(self, index):
        self[0] = super().__getitem__(0) + 1
        return super().__getitem__(0)

    def state_dict(self):
        return {"reads": [*self]}

    def load_state_dict(self, state):
        self[:] = state["reads"]


@pytest.mark.parametrize("wrap", [None, lambda dataset: dataset, hpcai.per_rank])
def test_a_datasets_state_must_be_tracked_for_a_requeue(requeue, capsys, wrap):
    def body(run, make):
        dataset = Drifting([0, 0])
        if wrap:
            run.track(dataset=wrap(dataset))
        for batch in run.batches(DataLoader(dataset), 2):
            make(batch.item())

    requeue(body, leave_at=0)
    assert (NOT_REQUEUED in capsys.readouterr().err) == (not wrap)
    if wrap:
        assert requeue(body) == [1, 2, 3, 4]


@pytest.mark.parametrize("workers", [0, 1])
def test_a_tracked_loader_is_requeued_unless_workers_have_its_state(requeue, capsys, workers):
    stateful = pytest.importorskip("hpcai.torch.data").StatefulDataLoader

    def body(run, make):
        loader = run.track(loader=stateful(Drifting([0, 0]), num_workers=workers))
        for batch in run.batches(loader, 2):
            make(batch.item())

    requeue(body, leave_at=0)
    assert capsys.readouterr().err.count(NOT_REQUEUED) == workers
    assert workers or requeue(body) == [1, 2, 3, 4]
