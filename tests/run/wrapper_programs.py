"""Wrappers of DataLoaders, the loops that programs write around them, and their plain twins.

`SETUPS[name](now)` builds a program's objects; `now()` returns the present epoch. An epoch has
about three batches.
"""

import functools
import itertools
import random
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch.utils import data
from torch.utils.data import DataLoader

EPOCHS = 4
SAMPLES = range(12)


class Setup(NamedTuple):
    """`loader_of(epoch)` is the program's code at an epoch's start.

    `untold` is what the program leaves to the run. `is_fixed`: whether a flat loop can have it.
    """

    loader_of: Callable[[int], Any]
    untold: Any = None
    is_fixed: bool = False


def fixed(loader, untold=None):
    return Setup(lambda epoch: loader, untold, is_fixed=True)


def prepared(loader, before):
    def loader_of(epoch):
        before(epoch)
        return loader

    return Setup(loader_of)


class Scheduled:
    """A dataset or a sampler of three items, which are its epoch."""

    def __init__(self, epoch=0):
        self.epoch = epoch

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 3

    def __getitem__(self, index):
        return self.epoch

    def __iter__(self):
        return iter([self.epoch] * 3)


class Stateful(Scheduled):
    def state_dict(self):
        return {"epoch": self.epoch}


class Advancing(Scheduled):
    def __iter__(self):
        self.epoch += 1
        return super().__iter__()


class Levels(list):
    """It has no attribute that shows its epoch."""

    def __init__(self):
        super().__init__([0] * 3)

    def set_epoch(self, epoch):
        self[:] = [epoch] * 3


class Seeding(data.RandomSampler):
    def __init__(self):
        super().__init__(SAMPLES, generator=torch.Generator().manual_seed(0))
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch
        self.generator.manual_seed(epoch)


class PassingOn(data.BatchSampler):
    def set_epoch(self, epoch):
        self.sampler.set_epoch(epoch)


class Noisy:
    def __len__(self):
        return 3

    def __getitem__(self, index):
        return torch.randint(1000, ())


def distributed(**options):
    return DataLoader(SAMPLES, 4, sampler=data.DistributedSampler(SAMPLES, 1, 0), **options)


def shuffled(seed=None, **options):
    generator = None if seed is None else torch.Generator().manual_seed(seed)
    return DataLoader(SAMPLES, 4, shuffle=True, generator=generator, **options)


def sampled(sampler):
    return DataLoader(range(2**31), sampler=sampler)


def passing_on():
    sampler = data.DistributedSampler(SAMPLES, 1, 0)
    return DataLoader(SAMPLES, batch_sampler=PassingOn(sampler, 4, False))


class Wrapper:
    def __init__(self, *loaders):
        self.loaders = loaders

    def __iter__(self):
        return map(torch.cat, zip(*self.loaders, strict=True))


class Forwarding(Wrapper):
    def __getattr__(self, name):
        return getattr(self.loaders[0], name)


class Prefetcher(Wrapper):
    """As timm's, it is one batch ahead."""

    def __iter__(self):
        for batch, _ in itertools.pairwise(itertools.chain(self.loaders[0], [None])):
            yield batch


class Permuting(Wrapper):
    def __iter__(self):
        return iter(np.random.permutation(list(super().__iter__())))


class Rebuilding(Wrapper):
    def __iter__(self):
        self.loaders = [shuffled(3)]
        return super().__iter__()


class Chain(Wrapper):
    def __iter__(self):
        return itertools.chain(*(itertools.islice(loader, 2) for loader in self.loaders))


class Mixing(Wrapper):
    def __init__(self, loader, generator):
        super().__init__(loader)
        self.generator = generator

    def __iter__(self):
        for batch in self.loaders[0]:
            if isinstance(self.generator, torch.Generator):
                yield batch + torch.randint(1000, (), generator=self.generator)
            else:
                yield batch + int(1000 * self.generator.random())


class Endless(Wrapper):
    """An epoch is the next three batches of one iterator."""

    batches = None

    def __iter__(self):
        self.batches = self.batches or itertools.chain.from_iterable(itertools.cycle(self.loaders))
        return itertools.islice(self.batches, 3)


def taker_of(loader):
    parts = (loader.batch_sampler, loader.sampler, loader.dataset)
    return next(part for part in parts if hasattr(part, "set_epoch"))


class Telling(Wrapper):
    """Makes a round for each of `numbers(count)`, and counts its loops unless `count` is None."""

    def __init__(self, numbers=lambda count: [count], count=0, loader=None):
        super().__init__(loader or sampled(Scheduled()))
        self.numbers = numbers
        self.count = count

    def __iter__(self):
        numbers = self.numbers(self.count)
        for number in numbers:
            taker_of(self.loaders[0]).set_epoch(epoch=number)
            yield from itertools.islice(self.loaders[0], 4 // len(numbers))
        if self.count is not None:
            self.count += 1


class Counting(Wrapper):
    """Calls `set_epoch(number_of(self))`. The count begins as an attribute of the class."""

    count = 0

    def __init__(self, number_of, loader=None, **attributes):
        super().__init__(loader or distributed())
        vars(self).update(attributes, number_of=number_of)

    def __iter__(self):
        number = self.number_of(self)
        if number is not None:
            taker_of(self.loaders[0]).set_epoch(number)
        self.count += 1
        return super().__iter__()


def by_count(wrapper):
    return wrapper.count


def by_new_attribute(wrapper):
    wrapper.loops = getattr(wrapper, "loops", -1) + 1
    return wrapper.loops


class Restarting(Wrapper):
    """Its first round needs no call."""

    rounds = 0

    def __iter__(self):
        for _ in range(2):
            yield from itertools.islice(self.loaders[0], 2)
            self.rounds += 1
            self.loaders[0].sampler.set_epoch(self.rounds)


class Warming(Wrapper):
    seen = 0

    def __iter__(self):
        for batch in self.loaders[0]:
            self.seen += 1
            yield batch * self.seen


class SetsUpLate(Wrapper):
    loops = 0

    def __iter__(self):
        if not self.loops:
            self.offset = torch.tensor(100)
        self.loops += 1
        return (batch + self.offset for batch in self.loaders[0])


class Caching(Wrapper):
    loops = 0
    cache = ()

    def __iter__(self):
        self.loops += 1
        if self.loops > 1:
            yield from self.cache
            return
        for batch in self.loaders[0]:
            self.cache += (batch,)
            yield batch


def schedule(number_of, wrapper=Wrapper, dataset=Scheduled):
    def make(now):
        told = dataset()
        return prepared(wrapper(DataLoader(told)), lambda epoch: told.set_epoch(number_of(epoch)))

    return make


def untold(new_loader, wrapper=Wrapper):
    def make(now):
        loader = new_loader()
        return fixed(wrapper(loader), taker_of(loader))

    return make


def setting(name, values, new_wrapper):
    def make(now):
        wrapper = new_wrapper()
        return prepared(wrapper, lambda epoch: setattr(wrapper, name, values[epoch]))

    return make


def seeding(seed_of):
    def make(now):
        loader = shuffled(0)
        return prepared(Wrapper(loader), lambda epoch: loader.generator.manual_seed(seed_of(epoch)))

    return make


def anew(wrapper, new_loader):
    """The wrapper is made in each epoch, and the loader once."""

    def make(now):
        loader = new_loader()
        return Setup(lambda epoch: wrapper(loader))

    return make


def told_sampler(new_loader, wrapper=Wrapper):
    def make(now):
        loader = new_loader()

        def loader_of(epoch):
            taker_of(loader).set_epoch(epoch + 1)
            return wrapper(loader)

        return Setup(loader_of)

    return make


def all_anew(epoch):
    loader = distributed()
    loader.sampler.set_epoch(epoch // 2)
    return Wrapper(loader)


def assigned(now):
    told = Scheduled()
    return prepared(Wrapper(DataLoader(told)), lambda epoch: setattr(told, "epoch", 30 + epoch))


def now_and_then(now):
    told = Scheduled()
    return prepared(Wrapper(DataLoader(told)), lambda epoch: epoch % 2 or told.set_epoch(5 + epoch))


def in_turns(now):
    wrappers = [Wrapper(shuffled(1)), Wrapper(shuffled(2))]
    return Setup(lambda epoch: wrappers[epoch % 2])


def told_and_untold(now):
    dataset = Scheduled()
    loader = DataLoader(dataset, sampler=data.DistributedSampler(dataset, 1, 0))
    return fixed(Counting(by_count, loader), dataset)


def in_closure(numbers):
    def make(now):
        count = itertools.count()
        return fixed(Telling(lambda _: numbers(next(count)), None))

    return make


def set_after_epoch(now):
    """The number comes from code that a resume skips, so only a replay lacks it."""
    begun = []
    wrapper = Telling(lambda _: [now() // 2 if len(begun) > 1 else 0], None)
    return prepared(wrapper, begun.append)


def by_hook(now):
    """The method is taken before the run watches its class."""
    told = Scheduled()
    hook = told.set_epoch
    return prepared(Wrapper(DataLoader(told)), lambda epoch: hook(epoch // 2))


def in_dict(wrapper):
    wrapper.state["loops"] += 1
    return wrapper.state["loops"]


@functools.cache
def fabric():
    return pytest.importorskip("lightning").Fabric(accelerator="cpu")


def by_fabric(loader):
    return fabric().setup_dataloaders(loader)


def by_accelerate(loader):
    return pytest.importorskip("accelerate").Accelerator(cpu=True).prepare(loader)


class Combined(Wrapper):
    def __init__(self, mode, *loaders):
        utilities = pytest.importorskip("lightning.pytorch.utilities")
        self.loader = utilities.CombinedLoader(list(loaders), mode)

    def __iter__(self):
        return (torch.cat(batches) for batches, _, _ in self.loader)


def with_bar(loader):
    return pytest.importorskip("tqdm").tqdm(loader, disable=True)


def by_torchdata():
    module = pytest.importorskip("torchdata.stateful_dataloader")
    return module.StatefulDataLoader(SAMPLES, 4, sampler=data.DistributedSampler(SAMPLES, 1, 0))


def stream():
    rows = pytest.importorskip("datasets").Dataset.from_dict({"x": SAMPLES}).to_iterable_dataset(2)
    return DataLoader(rows.shuffle(seed=1, buffer_size=12), 4)


class Column(Wrapper):
    def __iter__(self):
        return (batch["x"] for batch in self.loaders[0])


def zipped(loader):
    return (batch for batch, _ in zip(loader, SAMPLES, strict=False))


def enumerated(loader):
    return (batch for _, batch in enumerate(loader))


def sliced(loader):
    return itertools.islice(loader, 3)


WORKERS = {"num_workers": 1, "persistent_workers": True}

FIXED = {
    "two rounds": lambda now: Telling(lambda _: [2 * now(), 2 * now() + 1], None),
    "constant": lambda now: Telling(lambda _: [7], None),
    "constant, and a count": lambda now: Telling(lambda _: [7]),
    "count": lambda now: Telling(),
    "count from 1": lambda now: Telling(count=1),
    "count of a dataset": lambda now: Telling(loader=DataLoader(Scheduled())),
    "count of levels": lambda now: Telling(loader=DataLoader(Levels())),
    "count of two rounds": lambda now: Telling(lambda count: [2 * count, 2 * count + 1]),
    "count times 10": lambda now: Telling(lambda count: [10 * count]),
    "count // 3": lambda now: Telling(lambda count: [count // 3]),
    "count % 2": lambda now: Telling(lambda count: [count % 2]),
    "count of the class": lambda now: Counting(by_count),
    "count in a new attribute": lambda now: Counting(by_new_attribute),
    "itertools.count": lambda now: Counting(lambda x: next(x.loops), loops=itertools.count()),
    "count passed on": lambda now: Counting(by_count, passing_on()),
    "count that seeds": lambda now: Counting(by_count, DataLoader(SAMPLES, 4, sampler=Seeding())),
    "count told now and then": lambda now: Counting(lambda x: None if x.count % 2 else x.count + 1),
    "count of restarts": lambda now: Restarting(distributed()),
    "count of batches": lambda now: Warming(DataLoader(SAMPLES, 4)),
    "two counts": lambda now: Wrapper(Counting(by_count), Counting(by_count, count=5)),
    "nested count": lambda now: Prefetcher(Telling(loader=distributed())),
    "count in a dict": lambda now: Counting(in_dict, state={"loops": 0}),
    "cache at count 0": lambda now: Caching(DataLoader(SAMPLES, 4)),
    "set-up at count 0": lambda now: SetsUpLate(shuffled()),
    "advancing sampler": lambda now: Wrapper(sampled(Advancing())),
    "told once": lambda now: Wrapper(DataLoader(Scheduled(30))),
    "no shuffle": lambda now: Wrapper(DataLoader(SAMPLES, 4)),
    "own generator": lambda now: Prefetcher(shuffled(1)),
    "equal generators": lambda now: Wrapper(shuffled(1), shuffled(1)),
    "global generator": lambda now: Wrapper(shuffled()),
    "new loaders": lambda now: Rebuilding(shuffled(3)),
    "numpy's generator": lambda now: Permuting(DataLoader(range(3))),
    "chain of own generators": lambda now: Chain(shuffled(1), shuffled(2)),
    "chain of global shuffles": lambda now: Chain(shuffled(), shuffled()),
    "random transforms": lambda now: Wrapper(DataLoader(Noisy())),
    "wrapper's generator": lambda now: Mixing(shuffled(), torch.Generator().manual_seed(1)),
    "wrapper's Random": lambda now: Mixing(DataLoader(SAMPLES, 4), random.Random(1)),
    "endless iterator": lambda now: Endless(DataLoader(range(20), 4)),
    "persistent workers": lambda now: Prefetcher(shuffled(**WORKERS)),
    "persistent workers, own generator": lambda now: Prefetcher(shuffled(1, **WORKERS)),
    "fabric": lambda now: by_fabric(distributed()),
    "fabric, shuffle": lambda now: by_fabric(shuffled()),
    "fabric, own generator": lambda now: by_fabric(shuffled(1)),
    "fabric in a prefetcher": lambda now: Prefetcher(by_fabric(distributed())),
    "accelerate in a prefetcher": lambda now: Prefetcher(by_accelerate(shuffled())),
    "combined": lambda now: Combined("min_size", shuffled(), shuffled(1)),
    "combined, cycling": lambda now: Combined("max_size_cycle", shuffled(), DataLoader(range(2))),
}

SETUPS = {name: lambda now, make=make: fixed(make(now)) for name, make in FIXED.items()}
SETUPS |= {
    "from 30": schedule(lambda epoch: 30 + epoch),
    "halves": schedule(lambda epoch: epoch // 2),
    "in turns": schedule(lambda epoch: epoch % 2),
    "always 0": schedule(lambda epoch: 0),
    "forwarded": schedule(lambda epoch: 30 + epoch, Forwarding),
    "no attribute": schedule(lambda epoch: 30 + epoch, dataset=Levels),
    "halves, no attribute": schedule(lambda epoch: epoch // 2, dataset=Levels),
    "halves, state_dict": schedule(lambda epoch: epoch // 2, dataset=Stateful),
    "assigned epoch": assigned,
    "told now and then": now_and_then,
    "told, passed on": told_sampler(passing_on),
    "told, torchdata": told_sampler(by_torchdata),
    "told, stream": told_sampler(stream, Column),
    "told, bar": told_sampler(distributed, with_bar),
    "told, zip": told_sampler(distributed, zipped),
    "untold sampler": untold(distributed),
    "untold dataset": untold(lambda: DataLoader(Scheduled())),
    "untold, forwarded": untold(lambda: DataLoader(Scheduled()), Forwarding),
    "untold, from -1": untold(lambda: DataLoader(Scheduled(-1))),
    "untold, from None": untold(lambda: DataLoader(Scheduled(None))),
    "untold, no attribute": untold(lambda: DataLoader(Levels())),
    "untold, state_dict": untold(lambda: DataLoader(Stateful())),
    "untold, passed on": untold(passing_on),
    "untold, seeding": untold(lambda: DataLoader(SAMPLES, 4, sampler=Seeding())),
    "untold, torchdata": untold(by_torchdata),
    "untold, stream": untold(stream, Column),
    "told and untold": told_and_untold,
    "count that the program sets": setting("count", [10, 11, 13, 13], Telling),
    "count // 3 that the program sets": setting(
        "count", range(EPOCHS), lambda: Telling(lambda count: [count // 3])
    ),
    "count that the program resets": setting("count", [0] * EPOCHS, Telling),
    "count beside a setting": setting("scale", [1, 2, 3, 4], lambda: Counting(by_count)),
    "count in a closure": in_closure(lambda count: [count]),
    "count times 10 in a closure": in_closure(lambda count: [10 * count + 5]),
    "count // 2 in a closure": in_closure(lambda count: [count // 2]),
    "number set after an epoch": set_after_epoch,
    "halves, by a hook": by_hook,
    "seeded in each epoch": seeding(lambda epoch: epoch),
    "seeded alike in each epoch": seeding(lambda epoch: 0),
    "wrappers in turns": in_turns,
    "new wrapper": anew(Wrapper, lambda: shuffled(1)),
    "new counting wrapper": anew(lambda loader: Counting(by_count, loader), distributed),
    "new sampler": lambda now: Setup(all_anew),
    "new generator": lambda now: Setup(lambda epoch: Wrapper(shuffled(epoch))),
    "new equal generator": lambda now: Setup(lambda epoch: Wrapper(shuffled(1))),
    "bar, shuffle": anew(with_bar, shuffled),
    "bar, own generator": anew(with_bar, lambda: shuffled(1)),
    "bar, fabric": anew(with_bar, lambda: by_fabric(distributed())),
    "bar, accelerate": anew(with_bar, lambda: by_accelerate(shuffled())),
    "zip, shuffle": anew(zipped, shuffled),
    "zip, fabric": anew(zipped, lambda: by_fabric(distributed())),
    "enumerate, own generator": anew(enumerated, lambda: shuffled(1)),
    "islice, own generator": anew(sliced, lambda: shuffled(1)),
}


class PlainRun:
    """What the loops below use of a Run, as plain Python."""

    epoch = 0
    untold = None

    def epochs(self, count):
        for self.epoch in range(count):
            yield self.epoch

    def batches(self, loader, epochs=None, *, steps=None, data):
        for epoch in self.epochs(epochs) if epochs else [self.epoch]:
            if self.untold is not None:
                self.untold.set_epoch(epoch)
            yield from itertools.islice(loader, steps)


def nested(run, setup, after_epoch):
    for epoch in run.epochs(EPOCHS):
        yield from run.batches(setup.loader_of(epoch), data="own")
        after_epoch(epoch)


def flat(run, setup, after_epoch):
    yield from run.batches(setup.loader_of(0), EPOCHS, data="own")


def twice(run, setup, after_epoch):
    """Two loops of an epoch share the wrapper, and the first ends early."""
    for epoch in run.epochs(EPOCHS - 1):
        loader = setup.loader_of(epoch)
        yield from run.batches(loader, steps=1, data="own")
        yield from run.batches(loader, data="own")
        after_epoch(epoch)


def stages(run, setup, after_epoch):
    for stage in range(2):
        for epoch in run.epochs(2):
            yield from run.batches(setup.loader_of(2 * stage + epoch), data="own")
            after_epoch(2 * stage + epoch)


def body_of(name, loop=nested, after_epoch=lambda epoch: None):
    """Return a program for `tests.support.run.loops.start`. A step draws a number, as dropout."""

    def body(run, make):
        torch.manual_seed(0)
        np.random.seed(0)
        setup = SETUPS[name](lambda: run.epoch)
        if isinstance(run, PlainRun):
            run.untold = setup.untold
        for batch in loop(run, setup, after_epoch):
            make([*batch.flatten().tolist(), torch.randint(1000, ()).item()])

    return body


def plain_loop(name, loop=nested):
    seen = []
    body_of(name, loop)(PlainRun(), seen.append)
    return seen
