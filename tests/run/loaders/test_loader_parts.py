"""What a program gives to the parts of a wrapped DataLoader arrives as in a plain loop."""

import contextlib
import gc
import itertools
import pickle
import shutil
import sys
import weakref
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.run.queue import signals
from tests.support.run.loops import start

torch = pytest.importorskip("torch")

from tests.run import wrapper_programs as programs  # noqa: E402
from tests.run.wrapper_programs import (  # noqa: E402
    EPOCHS,
    Levels,
    Scheduled,
    Telling,
    Wrapper,
    body_of,
    plain_loop,
    shuffled,
)

BatchSampler = torch.utils.data.BatchSampler
DataLoader = torch.utils.data.DataLoader
RandomSampler = torch.utils.data.RandomSampler

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

OTHER_BATCHES = "gave other batches"
COUNTS_AGAIN = "let it call set_epoch(run.epoch)"
LOST_COUNT = "has lost its count"
BEGINS_AGAIN = "seems to start it again in each epoch"

WARNED = {
    "count in a closure": (2, COUNTS_AGAIN),
    "count times 10 in a closure": (2, COUNTS_AGAIN),
    "count // 2 in a closure": (6, LOST_COUNT),
    "number set after an epoch": (8, COUNTS_AGAIN),
    "chain of global shuffles": (2, OTHER_BATCHES),
    "endless iterator": (3, OTHER_BATCHES),
    "count that the program resets": (2, BEGINS_AGAIN),
    "new counting wrapper": (2, BEGINS_AGAIN),
    "zip, fabric": (4, OTHER_BATCHES),
    "islice, own generator": (4, OTHER_BATCHES),
}
"""The set-ups that differ if the user resumes them after some step, with it and the warning."""

OTHER_DRAWS = {
    "random transforms": 3,
    "wrappers in turns": 5,
    "seeded alike in each epoch": 2,
    "new equal generator": 2,
    "enumerate, own generator": 2,
}
"""The set-ups that only draw other random numbers after a resume at some step."""

EXACT = [name for name in programs.SETUPS if name not in WARNED | OTHER_DRAWS]
FLAT = ["count", "count // 3", "itertools.count", "own generator", "untold sampler", "fabric"]
SHARED = ["count", "count of the class", "advancing sampler", "own generator", "halves"]


@pytest.mark.parametrize(
    ("name", "loop"),
    [
        *((name, programs.nested) for name in EXACT),
        *((name, programs.flat) for name in FLAT),
        *((name, programs.twice) for name in SHARED),
    ],
)
def test_a_run_and_its_resumes_equal_the_plain_loop(tmp_path, capsys, name, loop):
    body = body_of(name, loop)
    plain = plain_loop(name, loop)
    assert start(None, body) == plain
    steps = len(plain) // EPOCHS
    for made in (steps, steps + 1, 2 * steps + 1, 3 * steps):
        assert start(tmp_path, body, leave_at=made - 1) == plain[:made]
    assert start(tmp_path, body) == plain
    assert OTHER_BATCHES not in capsys.readouterr().err


@pytest.mark.parametrize("name", WARNED)
def test_a_resume_that_differs_is_warned_of_once(tmp_path, capsys, name):
    step, words = WARNED[name]
    start(tmp_path, body_of(name), leave_at=step)
    assert "warning" not in capsys.readouterr().err
    assert start(tmp_path, body_of(name)) != plain_loop(name)
    assert capsys.readouterr().err.count(words) == 1


@pytest.mark.parametrize(
    "name",
    ["count", "halves", "no shuffle", "untold dataset", "untold, state_dict", "told and untold"],
)
def test_a_resume_after_the_code_of_the_first_epoch_is_exact_and_silent(tmp_path, capsys, name):
    def leaving(run, make):
        def leave(epoch):
            run._job.votes[signals.LEAVE] = 1

        body_of(name, after_epoch=leave)(run, make)

    assert len(start(tmp_path, leaving)) == 3
    assert start(tmp_path, body_of(name)) == plain_loop(name)
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize("name", OTHER_DRAWS)
def test_other_random_draws_get_no_warning(tmp_path, capsys, name):
    start(tmp_path, body_of(name), leave_at=OTHER_DRAWS[name])
    assert len(start(tmp_path, body_of(name))) == len(plain_loop(name))
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize("loop", [programs.nested, programs.flat])
@pytest.mark.parametrize("name", ["count in a closure", "count times 10 in a closure"])
def test_a_hidden_count_continues_after_a_resume_within_an_epoch(tmp_path, capsys, name, loop):
    body = body_of(name, loop)
    steps = (3, 5, 9, None)  # the second resume lies between two epochs
    assert [start(tmp_path, body, leave_at=x) for x in steps][-1] == plain_loop(name, loop)
    assert "warning" not in capsys.readouterr().err


def test_numbers_that_grew_unevenly_are_corrected_only_in_the_replay(tmp_path):
    name = "number set after an epoch"
    start(tmp_path, body_of(name), leave_at=6)
    assert start(tmp_path, body_of(name)) == plain_loop(name)


def test_an_init_that_assigns_the_epoch_twice_is_no_call():
    class Derived(Scheduled):
        def __init__(self):
            super().__init__()
            self.epoch = 0

    def body(run, make):
        for _ in run.epochs(3):
            for batch in run.batches(Wrapper(DataLoader(Derived(), 3)), data="own"):
                make(batch[0].item())

    assert start(None, body) == [0, 1, 2]


OWN_GENERATORS = {
    "undeclared": (None, lambda sampler: DataLoader(range(12), 4, sampler=Unsized(sampler))),
    "in a batch sampler": (
        "own",
        lambda sampler: DataLoader(range(12), batch_sampler=BatchSampler(sampler, 4, False)),
    ),
}


class Unsized:
    """A sampler without a length, by which not even one rank can seek."""

    def __init__(self, sampler):
        self.sampler = sampler
        self.generator = sampler.generator

    def __iter__(self):
        return iter(self.sampler)


@pytest.mark.parametrize("seed_of", [None, lambda epoch: 0, lambda epoch: epoch])
@pytest.mark.parametrize("name", OWN_GENERATORS)
def test_a_plain_dataloaders_unseeded_generator_is_restored(tmp_path, name, seed_of):
    data, new_loader = OWN_GENERATORS[name]

    def body(run, make):
        torch.manual_seed(0)
        generator = torch.Generator().manual_seed(1)
        loader = new_loader(RandomSampler(range(12), generator=generator))
        for epoch in run.epochs(EPOCHS):
            if seed_of:
                generator.manual_seed(seed_of(epoch))
            for batch in run.batches(loader, data=data):
                make(batch.tolist())

    # After a single epoch, a seed that comes again looks like that of a restart.
    stops = (3, 5, 7, None) if seed_of and not seed_of(1) else (2, 3, 5, 7, None)
    assert [start(tmp_path, body, leave_at=x) for x in stops][-1] == start(None, body)


def test_an_empty_loader_beside_islice_is_no_error():
    def body(run, make):
        empty = DataLoader(range(2), 4, shuffle=True, drop_last=True)
        for epoch in range(2):
            for step in run.steps(epoch + 1):
                make([step, *itertools.islice(empty, 1)])

    assert start(None, body) == [[0], [1]]


def test_an_error_of_a_resumed_wrapper_is_raised(tmp_path):
    def body(run, make):
        loader = Telling(None) if run.step else Telling()
        for batch in run.batches(loader, 2, data="own"):
            make(batch.item())

    start(tmp_path, body, leave_at=3)
    with pytest.raises(TypeError, match="not callable"):
        start(tmp_path, body)


def test_a_setting_that_the_program_has_changed_is_not_restored(tmp_path):
    def body(run, make):
        loader = Telling()
        loader.size = run.comm.size
        for _ in run.batches(loader, 2, data="own"):
            make([loader.size, loader.count])

    start(tmp_path, body, leave_at=3)
    assert start(tmp_path, body, 2)[3:] == [[1, 1], [2, 1], [2, 1]]


def test_each_rank_continues_its_own_count(tmp_path):
    def body(run, make):
        loader = Telling(lambda count: [count + 10 * run.comm.rank], 0)
        for batch in run.batches(loader, 3, data="own"):
            make(run.comm.allgather_object(batch.item()))

    seen = [start(tmp_path, body, 2, leave_at=step) for step in (3, 5, None)][-1]
    assert seen[::3] == seen[2::3] == [[0, 10], [1, 11], [2, 12]]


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
            run.evaluate(DataLoader(told), lambda x: x)

    def tracking(run, make):
        run.track(epoch=0)
        body(run, make)

    assert start(None, tracking) == [0, 0, 0, 1, 1, 1, 2, 2, 2]
    assert [start(tmp_path, tracking, leave_at=x) for x in (3, None)][-1] == [
        0,
        0,
        0,
        1,
        1,
        1,
        2,
        2,
        2,
    ]
    assert "set_epoch" not in capsys.readouterr().err


def test_a_part_that_does_not_show_its_epoch_is_told_with_a_warning(capsys):
    name = "untold, no attribute"
    assert start(None, body_of(name)) == plain_loop(name)
    assert "calls set_epoch() of the Levels" in capsys.readouterr().err


def test_a_part_whose_calls_cannot_be_observed_is_left_alone_with_a_warning(capsys):
    class Unobserved(Levels):
        def set_epoch(self, epoch, total):
            raise AssertionError("only the program may call it")

    def body(run, make):
        for batch in run.batches(Wrapper(DataLoader(Unobserved())), 2, data="own"):
            make(batch.item())

    assert start(None, body) == [0] * 6
    assert "call set_epoch(run.epoch) on the Unobserved" in capsys.readouterr().err


def test_nothing_is_planted_in_the_programs_objects(tmp_path):
    class Noting(Scheduled):
        def set_epoch(self, epoch):
            arguments.append(epoch)
            super().set_epoch(epoch)

    def body(run, make):
        untold = Scheduled()
        inner = Telling(lambda count: [np.int16(count // 2)], loader=DataLoader(Noting()))
        loader = Wrapper(inner, DataLoader(untold))
        names = [*map(list, map(vars, (untold, inner, loader)))]
        for epoch in run.epochs(EPOCHS):
            for _ in run.batches(loader, data="own"):
                make(inner.loaders[0].dataset.epoch)
            assert [*map(list, map(vars, (untold, inner, loader)))] == names
            assert type(untold.epoch) is int
            assert pickle.dumps(untold) == pickle.dumps(Scheduled(epoch))
            assert type(arguments[-1]) is np.int16

    arguments = []
    seen = [start(tmp_path, body, leave_at=step) for step in (2, 7, None)][-1]
    assert seen == [0] * 6 + [1] * 6


def test_a_dataset_can_be_sent_to_workers_while_its_wrapper_runs():
    class Spawning(Wrapper):
        def __iter__(self):
            dataset = pickle.loads(pickle.dumps(self.loaders[0].dataset))
            dataset.set_epoch(5)
            return iter(DataLoader(dataset))

    def body(run, make):
        for batch in run.batches(Spawning(DataLoader(Scheduled())), 2, data="own"):
            make(batch.item())

    assert start(None, body) == [5] * 6


@pytest.mark.parametrize(("first", "is_warned"), [(0, False), (30, True)])
def test_a_plain_dataloader_warns_if_it_replaces_a_schedule(capsys, first, is_warned):
    def body(run, make):
        loader = DataLoader(Scheduled())
        for epoch in run.epochs(2):
            loader.dataset.set_epoch(first + epoch)
            list(run.batches(loader, data="own"))

    start(None, body)
    assert ("Scheduled.set_epoch()" in capsys.readouterr().err) == is_warned


class Inheriting(Scheduled):
    pass


class Failing(Wrapper):
    def __iter__(self):
        raise KeyError


def end_in_order(run, loader):
    list(run.batches(loader, 2, data="own"))


def end_by_break(run, loader):
    for _ in run.epochs(2):
        for _ in run.batches(loader, data="own"):
            return


def end_by_error(run, loader):
    for _ in run.batches(loader, 2, data="own"):
        raise KeyError


def end_by_error_of_the_wrapper(run, loader):
    list(run.batches(Failing(loader), 2, data="own"))


def end_by_error_of_an_evaluation(run, loader):
    for _ in run.batches(loader, 2, data="own"):
        run.evaluate([1], {}.__getitem__, data="own")


def end_by_exit(run, loader):
    for _ in run.batches(loader, 2, data="own"):
        sys.exit()


def end_by_preemption(run, loader):
    for _ in run.epochs(3):
        for _ in run.batches(loader, data="own"):
            run._job.votes[signals.LEAVE] = run.step % 4 == 3


def end_of_an_iterator(run, loader):
    for _ in run.epochs(3):
        for _ in run.batches(enumerate(loader), data="own"):
            run._job.votes[signals.LEAVE] = run.step % 4 == 3


@pytest.mark.parametrize("body", [value for name, value in vars().items() if name[:4] == "end_"])
def test_an_ended_run_gives_set_epoch_back_and_holds_no_loader(tmp_path, body):
    def train():
        loader = Wrapper(Telling(), DataLoader(Inheriting()))
        ends = (KeyError, SystemExit, hpcai.Preempted, hpcai.errors.UsageError)
        with contextlib.suppress(*ends), hpcai.Run(tmp_path, threads.alone(), quiet=True) as run:
            run.track(weights=np.zeros(1))
            body(run, loader)
        held = (loader, loader.loaders[0], loader.loaders[1].dataset, run, run._job.events)
        return [*map(weakref.ref, held)]

    method = Scheduled.set_epoch
    gc.disable()
    try:
        for _ in ("a fresh start", "a resume"):
            assert [reference() for reference in train()] == [None] * 5
            assert Scheduled.set_epoch is method
            assert "set_epoch" not in vars(Inheriting)
            assert "__setattr__" not in vars(Scheduled) | vars(Inheriting)
            signals._unanswered.clear()
    finally:
        gc.enable()


@pytest.mark.promise
@pytest.mark.parametrize(
    ("release", "epochs"),
    [("42cc7e9b", [30, 31, 32]), ("55a0848f", [0, 1, 32]), ("40a3314d", [30, 31, 32])],
)
def test_a_stored_epoch_ends_by_the_rule_by_which_it_began(tmp_path, release, epochs):
    from tests.run.stored_wrapper_program import SAMPLES, train

    folder = shutil.copytree(Path(__file__).parents[1] / "stored" / release, tmp_path / "run")
    assert len(train(folder, leave_after=5)["told"]) == 20
    seen = {name: np.reshape(items, (3, -1)).tolist() for name, items in train(folder).items()}
    assert seen.pop("schedule") == [[epoch] * len(SAMPLES) for epoch in epochs]
    if release == "42cc7e9b":
        del seen["counted"]  # it did not save a wrapper's count
    for name, orders in seen.items():
        assert [sorted(order) for order in orders] == [list(SAMPLES)] * 3, name
        assert len(set(map(tuple, orders))) == 3, name
    if release == "40a3314d":
        assert train(folder) == train(tmp_path / "undisturbed")
