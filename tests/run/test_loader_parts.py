"""What a program gives to the parts of a wrapped DataLoader arrives as in a plain loop."""

import itertools
import pickle
import shutil
from pathlib import Path

import numpy as np
import pytest

from tests.support.run.loops import start

torch = pytest.importorskip("torch")
DataLoader = torch.utils.data.DataLoader

pytestmark = pytest.mark.slow

EPOCHS = 4


class Scheduled:
    """A dataset or a sampler of two items, which are its epoch."""

    def __init__(self):
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 2

    def __getitem__(self, index):
        return self.epoch

    def __iter__(self):
        return iter([self.epoch] * 2)


class Levels(list):
    def set_epoch(self, epoch):
        self[:] = [epoch] * 2


class Wrapper:
    def __init__(self, *loaders):
        self.loaders = loaders

    def __iter__(self):
        return map(torch.cat, zip(*self.loaders, strict=True))


class Forwarding(Wrapper):
    def __getattr__(self, name):
        return getattr(self.loaders[0], name)


class Telling(Wrapper):
    """Makes a round for each of `numbers(count)`, and counts its loops unless `count` is None."""

    def __init__(self, numbers, count=None, part="sampler"):
        self.told = Scheduled()
        sampled = DataLoader(range(2**31), sampler=self.told)
        super().__init__(sampled if part == "sampler" else DataLoader(self.told))
        self.numbers = numbers
        self.count = count

    def __iter__(self):
        for number in self.numbers(self.count):
            self.told.set_epoch(epoch=number)
            yield from super().__iter__()
        if self.count is not None:
            self.count += 1


def nothing(epoch):
    pass


def schedule(number_of, wrapper=Wrapper, dataset=Scheduled):
    def make(now):
        told = dataset()
        return wrapper(DataLoader(told)), lambda epoch: told.set_epoch(number_of(epoch))

    return make


def shuffled(seed):
    return DataLoader(range(8), 4, shuffle=True, generator=torch.Generator().manual_seed(seed))


def seeded_in_each_epoch(now):
    loader = shuffled(0)
    return Wrapper(loader), loader.generator.manual_seed


class Permuting(Wrapper):
    def __iter__(self):
        return iter(np.random.permutation(list(super().__iter__())))


class Rebuilding(Wrapper):
    def __iter__(self):
        self.loaders = [shuffled(3)]
        return iter([*super().__iter__()])


def set_by_the_program(now):
    """As accelerate's loader, which counts on from the number that the program gives it."""
    loader = Telling(lambda count: [count], 0)
    return loader, lambda epoch: setattr(loader, "count", [10, 11, 13, 13][epoch])


SCHEDULES = {
    "count that the program sets": set_by_the_program,
    "from 30": schedule(lambda epoch: 30 + epoch),
    "halves": schedule(lambda epoch: epoch // 2),
    "in turns": schedule(lambda epoch: epoch % 2),
    "forwarded": schedule(lambda epoch: 30 + epoch, Forwarding),
    "no attribute": schedule(lambda epoch: 30 + epoch, dataset=Levels),
    "seeded in each epoch": seeded_in_each_epoch,
}
"""Each takes a function for the present epoch, and returns a loader and what precedes an epoch."""

WRAPPERS = {
    "two rounds": lambda now: Telling(lambda _: [2 * now(), 2 * now() + 1]),
    "constant": lambda now: Telling(lambda _: [7]),
    "count from 1": lambda now: Telling(lambda count: [count], 1),
    "count of a dataset": lambda now: Telling(lambda count: [count], 0, "dataset"),
    "count of two rounds": lambda now: Telling(lambda count: [2 * count, 2 * count + 1], 0),
    "equal generators": lambda now: Wrapper(shuffled(1), shuffled(1)),
    "global generator": lambda now: Wrapper(DataLoader(range(8), 4, shuffle=True)),
    "new loaders": lambda now: Rebuilding(shuffled(3)),
    "numpy's generator": lambda now: Permuting(DataLoader(range(4))),
}
SCHEDULES |= {name: lambda now, make=make: (make(now), nothing) for name, make in WRAPPERS.items()}


def seed():
    torch.manual_seed(0)
    np.random.seed(0)


def plain_loop(make_loader):
    seed()
    seen = []
    loader, before = make_loader(lambda: epoch)
    for epoch in range(EPOCHS):
        before(epoch)
        seen += [batch.tolist() for batch in loader]
    return seen


def in_run(make_loader, is_flat=False):
    def body(run, make):
        seed()
        loader, before = make_loader(lambda: run.epoch)
        for epoch in [0] if is_flat else run.epochs(EPOCHS):
            before(epoch)
            for batch in run.batches(loader, EPOCHS if is_flat else None, data="own"):
                make(batch.tolist())

    return body


@pytest.mark.parametrize(
    ("name", "is_flat"), [*((name, False) for name in SCHEDULES), *((x, True) for x in WRAPPERS)]
)
def test_a_run_and_its_resumes_equal_the_plain_loop(tmp_path, name, is_flat):
    body = in_run(SCHEDULES[name], is_flat)
    plain = plain_loop(SCHEDULES[name])
    assert start(None, body) == plain
    steps = len(plain) // EPOCHS
    for made in (steps, steps + 1, 2 * steps + 1, 3 * steps):
        assert start(tmp_path, body, leave_at=made - 1) == plain[:made]
    assert start(tmp_path, body) == plain


def test_each_rank_continues_its_own_count(tmp_path):
    def body(run, make):
        loader = Telling(lambda count: [count + 10 * run.comm.rank], 0)
        for batch in run.batches(loader, 3, data="own"):
            make(run.comm.allgather_object(batch.item()))

    seen = [start(tmp_path, body, 2, leave_at=step) for step in (2, 3, None)][-1]
    assert seen[::2] == seen[1::2] == [[0, 10], [1, 11], [2, 12]]


def test_other_ranks_keep_their_own_generators(tmp_path):
    def body(run, make):
        for batch in run.batches(Wrapper(shuffled(run.comm.rank)), 2, data="own"):
            make(run.comm.allgather_object(batch.tolist()))

    start(tmp_path, body, leave_at=0)
    assert all(first != second for first, second in start(tmp_path, body, 2)[1:])


def test_a_part_that_nobody_tells_gets_the_epochs_of_each_run(tmp_path, capsys):
    told = Scheduled()

    def body(run, make):
        loader = Wrapper(DataLoader(told))
        for _ in run.epochs(3):
            for batch in run.batches(loader, data="own"):
                make(batch.item())
            run.track(epoch=told.epoch)
            assert type(pickle.loads(pickle.dumps(told)).epoch) is int
            run.evaluate(DataLoader(told), lambda x: x)

    def tracking(run, make):
        run.track(epoch=0)
        body(run, make)

    assert start(None, tracking) == [0, 0, 1, 1, 2, 2]
    assert [start(tmp_path, tracking, leave_at=x) for x in (2, None)][-1] == [0, 0, 1, 1, 2, 2]
    assert "set_epoch" not in capsys.readouterr().err


def test_a_part_whose_calls_do_not_show_is_left_alone_with_a_warning(capsys):
    body = in_run(lambda now: (Wrapper(DataLoader(Levels([9]))), nothing))
    assert start(None, body) == [[9]] * EPOCHS
    assert "call set_epoch(run.epoch) on the Levels" in capsys.readouterr().err


def test_a_hidden_count_finishes_its_epoch_and_else_is_warned_of(tmp_path, capsys):
    def make_loader(now):
        count = itertools.count()
        return Telling(lambda _: [next(count)]), nothing

    body = in_run(make_loader)
    assert [start(tmp_path, body, leave_at=x) for x in (2, 5)][-1][1::2] == [[0], [1], [2]]
    assert "set_epoch" not in capsys.readouterr().err
    assert start(tmp_path, body)[-1] == [0]
    assert "let it call set_epoch(run.epoch)" in capsys.readouterr().err


def test_a_dataset_can_be_sent_to_workers_while_its_wrapper_runs():
    class Spawning(Wrapper):
        def __iter__(self):
            dataset = pickle.loads(pickle.dumps(self.loaders[0].dataset))
            dataset.set_epoch(5)
            return iter(DataLoader(dataset))

    body = in_run(lambda now: (Spawning(DataLoader(Scheduled())), nothing))
    assert start(None, body) == [[5]] * 2 * EPOCHS


def test_a_plain_dataloader_warns_if_it_replaces_a_schedule(capsys):
    for first, is_warned in ((0, False), (30, True)):
        start(None, in_run(schedule(lambda epoch, first=first: first + epoch, lambda x: x)))
        assert ("Scheduled.set_epoch()" in capsys.readouterr().err) == is_warned


@pytest.mark.promise
@pytest.mark.parametrize(
    ("release", "epochs"), [("42cc7e9b", [30, 31, 32]), ("55a0848f", [0, 1, 32])]
)
def test_a_stored_epoch_ends_by_the_rule_of_its_release(tmp_path, release, epochs):
    from tests.run.stored_wrapper_program import SAMPLES, train

    folder = shutil.copytree(Path(__file__).parent / "stored" / release, tmp_path / "run")
    assert len(train(folder, leave_after=5)["told"]) == 20
    seen = {name: np.reshape(items, (3, -1)).tolist() for name, items in train(folder).items()}
    assert seen.pop("schedule") == [[epoch] * len(SAMPLES) for epoch in epochs]
    if release == "42cc7e9b":
        del seen["counted"]  # it did not save a wrapper's count
    for name, orders in seen.items():
        assert [sorted(order) for order in orders] == [list(SAMPLES)] * 3, name
        assert len(set(map(tuple, orders))) == 3, name
