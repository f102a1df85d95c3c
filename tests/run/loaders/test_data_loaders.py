"""`Run.batches` over PyTorch's DataLoaders, and PyTorch's state that nobody tracks."""

import contextlib
import functools
import itertools
import multiprocessing
import random
import re
import types

import numpy as np
import pytest

import hpcai
from hpcai.errors import DataError, Preempted, UsageError
from hpcai.run.queue import signals
from tests.support.run.loops import start

torch = pytest.importorskip("torch")
data = torch.utils.data
stateful = pytest.importorskip("hpcai.torch.data").StatefulDataLoader
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

SAMPLES = range(14)


def spread(comm):
    return data.DistributedSampler(SAMPLES, comm.size, comm.rank)


LOADERS = {
    "shuffled": lambda comm: data.DataLoader(SAMPLES, 4, shuffle=True),
    "single samples": lambda comm: data.DataLoader(SAMPLES, shuffle=True),
    "own generator": lambda comm: data.DataLoader(SAMPLES, 4, True, generator=torch.Generator()),
    "weighted": lambda comm: data.DataLoader(
        SAMPLES, 4, sampler=data.WeightedRandomSampler(range(1, 15), 14, replacement=False)
    ),
    "distributed": lambda comm: data.DataLoader(SAMPLES, 2, sampler=spread(comm)),
    "stateful": lambda comm: stateful(SAMPLES, 4, shuffle=True),
    "stateful and distributed": lambda comm: stateful(SAMPLES, 2, sampler=spread(comm)),
}


@pytest.mark.promise
@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("kind", LOADERS)
def test_each_sample_comes_once_an_epoch_on_any_ranks(comm, tmp_path, kind):
    folder = comm.broadcast_object(tmp_path)
    seen = [[], []]
    ends = []
    for size, leave_at in ((2, 0), (1, 1), (2, 2), (3, 4), (1, None)):
        torch.manual_seed(size + comm.rank)
        if (ranks := comm.split(0 if comm.rank < size else None)) is None:
            continue
        with contextlib.suppress(Preempted), hpcai.Run(folder, ranks, quiet=True) as run:
            for batch in run.batches(LOADERS[kind](ranks), epochs=2):
                seen[run.epoch] += ranks.allgatherv(batch).tolist()
                ends += [len(seen[run.epoch])] * run.ends_epoch
                run._job.votes[signals.LEAVE] = run.step == leave_at
    if comm.rank == 0:
        assert sorted(seen[0]) == sorted(seen[1]) == [*SAMPLES]
        assert seen[0] != seen[1]
        assert ends == [14, 14]


class Noise(data.Dataset):
    is_open = False

    def __len__(self):
        return 5

    def __getitem__(self, index):
        assert self.is_open or data.get_worker_info() is None
        return torch.tensor([random.random(), np.random.rand(), torch.rand(())])


def open_dataset(number):
    data.get_worker_info().dataset.is_open = True


def test_random_transforms_depend_neither_on_workers_nor_on_restarts(tmp_path):
    def with_loader(**options):
        def body(run, make):
            torch.manual_seed(0)
            loader = data.DataLoader(Noise(), 2, worker_init_fn=open_dataset, **options)
            for batch in run.batches(loader, epochs=2):
                make([*batch.flatten().tolist(), torch.rand(()).item()])

        return body

    others = multiprocessing.active_children()
    start(tmp_path, with_loader(num_workers=1), leave_at=0)
    assert set(multiprocessing.active_children()) <= set(others)
    made = start(tmp_path, with_loader(num_workers=2, persistent_workers=True))
    assert made == start(None, with_loader())
    assert len(set(sum(made, []))) == 2 * (5 * 3 + 3)


def over(make_loader):
    def body(run, make):
        for batch in run.batches(make_loader(run.comm)):
            make(sorted(run.comm.allgatherv(batch).tolist()))

    return body


def test_data_that_the_program_has_divided_are_not_divided_again(tmp_path, capsys):
    body = over(lambda comm: data.DataLoader(data.Subset(SAMPLES, range(comm.rank, 8, 2)), 2))
    start(tmp_path, body, 2, leave_at=0)
    assert start(tmp_path, body, 2) == [[0, 1, 2, 3], [4, 5, 6, 7]]
    assert "whose samples or order differ" in capsys.readouterr().err


def test_drop_last_drops_the_rest_of_the_global_batches():
    body = over(lambda comm: data.DataLoader(SAMPLES, 3, sampler=spread(comm), drop_last=True))
    assert [len(batch) for batch in start(None, body, 2)] == [6, 6]


def test_other_data_within_an_epoch_are_refused(tmp_path):
    start(tmp_path, over(lambda comm: data.DataLoader(range(4))), leave_at=0)
    with pytest.raises(DataError, match="the 4 samples with which the epoch began, got 5"):
        start(tmp_path, over(lambda comm: data.DataLoader(range(5))))


def test_totals_that_follow_a_tracked_loader_are_refused_on_other_ranks(tmp_path):
    def body(run, make):
        loader = run.track(loader=stateful(SAMPLES, 1, sampler=spread(run.comm)))
        for epoch in range(2):
            for step, _ in zip(run.steps((epoch + 1) * len(loader)), loader, strict=False):
                make(step)

    start(tmp_path, body, leave_at=16)
    with pytest.raises(UsageError, match=r"expected len\(loader\) to be 14 .* got 7"):
        start(tmp_path, body, 2)
    assert start(tmp_path, body) == [*range(28)]


def test_settings_that_the_checkpoint_replaces_are_named(tmp_path, capsys):
    for lr, total in ((0.1, 2), (0.1, 2), (0.5, 4)):

        def body(run, make, lr=lr, total=total):
            optimizer = torch.optim.SGD([torch.zeros(1)], lr)
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total)
            run.track(optimizer=optimizer, scheduler=scheduler)
            run.repeat(lambda *_: scheduler.step(), total)

        assert not capsys.readouterr().err
        start(tmp_path, body)
    warnings = capsys.readouterr().err
    assert "['initial_lr'] = 0.1 (not 0.5)" in warnings
    assert "scheduler['T_max'] = 2 (not 4)" in warnings


def test_the_first_start_warns_of_what_a_resume_would_lose(tmp_path, capsys):
    def body(run, make):
        model = torch.nn.BatchNorm1d(1)
        optimizer = torch.optim.SGD([model.bias])
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        loader = data.DataLoader(SAMPLES)
        run.track(model=hpcai.per_rank(model, merge="mean"), optimizer=optimizer)
        for _ in zip(run.steps(1), loader, strict=False):
            scheduler.step()
            optimizer.add_param_group({"params": [model.weight]})
            model.bias.data += run.comm.rank

    start(tmp_path, body, 2)
    expected = ("holds scheduler", "run.batches(loader)", "['bias'] differs", "now SGD of 2 param")
    for words, line in zip(expected, capsys.readouterr().err.splitlines(), strict=True):
        assert words in line


def test_accumulated_gradients_and_buffers_are_averaged_on_other_ranks(tmp_path):
    def body(run, make):
        model = run.track(model=torch.nn.BatchNorm1d(1))
        for step in run.steps(2):
            make((model.bias.grad.item(), model.running_mean.item()) if step else None)
            (run.comm.rank * model.bias).backward()
            model.running_mean += 2 * run.comm.rank

    start(tmp_path, body, 2, leave_at=0)
    assert start(tmp_path, body, 3) == [None, (0.5, 1.0)]


@pytest.mark.parametrize("sparse", [False, True])
def test_accumulated_gradients_are_saved(tmp_path, sparse):
    def body(run, make):
        model = run.track(model=torch.nn.Embedding(2, 1, sparse=sparse))
        for _ in run.steps(2):
            make(model.weight.grad is not None)
            model(torch.tensor(0)).sum().backward()

    start(tmp_path, body, leave_at=0)
    assert start(tmp_path, body) == [False, True]


def test_an_attribute_named_module_has_flags_and_gradients_of_its_own(tmp_path):
    def body(run, make):
        model = torch.nn.Linear(1, 1)
        model.module = torch.nn.Linear(1, 1)
        run.track(model=model)
        for _ in run.steps(2):
            make((model.training, model.weight.requires_grad, model.bias.grad is None))
            model.module.eval().weight.requires_grad_(False)
            model.module.bias.sum().backward()

    start(tmp_path, body, leave_at=0)
    assert start(tmp_path, body) == [(True, True, True)] * 2


@pytest.mark.parametrize("wrapped_before", [False, True])
@pytest.mark.parametrize("wrap", ["DataParallel", "compile"])
def test_flags_reach_a_module_whose_wrapper_is_added_or_removed(tmp_path, wrap, wrapped_before):
    def body(is_wrapped, run, make):
        model = torch.nn.Linear(1, 1)
        wrapper = torch.compile if wrap == "compile" else torch.nn.DataParallel
        tracked = run.track(model=wrapper(model) if is_wrapped else model)
        for _ in run.steps(2):
            make((model.training, model.weight.requires_grad))
            tracked.eval().requires_grad_(False)

    start(tmp_path, functools.partial(body, wrapped_before), leave_at=0)
    made = start(tmp_path, functools.partial(body, not wrapped_before))
    assert made == [(True, True), (False, False)]


class InPlace:
    def __init__(self):
        self.indices = [*range(6)]

    def __len__(self):
        return 6

    def __iter__(self):
        random.shuffle(self.indices)
        return iter(self.indices)


def shuffles_in_place(run, make):
    for batch in run.batches(data.DataLoader(SAMPLES, 3, sampler=InPlace()), 3):
        make(batch.tolist())


def has_a_huge_epoch(run, make):
    sampler = data.RandomSampler(SAMPLES, True, 10**10)
    for batch in run.batches(data.DataLoader(SAMPLES, 3, sampler=sampler), steps=6):
        make(batch.tolist())


def has_new_objects_in_each_fold(run, make):
    for layer in range(2):
        model = torch.nn.Sequential(torch.nn.Linear(1, 2), torch.nn.Linear(2, 1))
        optimizer = torch.optim.Adam(model[layer].parameters(), 0.1)
        run.track(model=model, optimizer=optimizer)
        scheduler = run.track(scheduler=torch.optim.lr_scheduler.LinearLR(optimizer))
        for _ in run.batches(range(3)):
            model(torch.ones(1)).backward()
            if run.step % 3 != 1:
                optimizer.step()
                model.zero_grad()
            scheduler.step()
            make(model(torch.ones(1)).item())


def skips_to_its_place(run, make):
    loader = data.DataLoader(SAMPLES, 5, shuffle=True)
    for epoch in range(run.step // 3, 2):
        torch.manual_seed(epoch)
        rest = itertools.islice(loader, run.step % 3, None)
        for _, batch in zip(run.steps(3 * (epoch + 1)), rest, strict=False):
            make(batch.tolist())


def makes_an_epoch_in_each_step(run, make):
    loader = data.DataLoader(SAMPLES, 5, shuffle=True)
    for _ in run.steps(6):
        make([batch.tolist() for batch in loader])


@pytest.mark.parametrize(
    "body",
    [
        shuffles_in_place,
        has_a_huge_epoch,
        has_new_objects_in_each_fold,
        skips_to_its_place,
        makes_an_epoch_in_each_step,
    ],
)
def test_a_program_resumes_from_every_step(tmp_path, body):
    def seeded(run, make):
        torch.manual_seed(0)
        body(run, make)

    assert [start(tmp_path, seeded, leave_at=step) for step in range(6)][-1] == start(None, seeded)


def test_files_that_the_program_has_divided_are_not_divided_again():
    def files(comm):
        names = data.ConcatDataset([list("0123")[comm.rank :: 2]])
        return data.DataLoader(names, 2, collate_fn=np.int64)

    assert start(None, over(files), 2) == [[0, 1, 2, 3]]


def test_new_loaders_are_told_the_epochs_of_the_run():
    class Epochs(list):
        def set_epoch(self, epoch):
            self[0] = epoch

    def body(run, make):
        for _ in range(3):
            over(lambda comm: data.DataLoader(Epochs([9])))(run, make)

    assert start(None, body) == [[0], [1], [2]]


def test_an_evaluation_and_a_branch_with_other_data_get_all_batches(tmp_path):
    two, three = (over(lambda comm, n=n: data.DataLoader(range(n), 3)) for n in (2, 3))
    start(tmp_path, two)
    assert start(None, two, resume=tmp_path) == [[0, 1], [0, 1]]
    assert start(tmp_path / "tuned", three, resume=tmp_path) == [[0, 1], [0, 1, 2]]
    assert start(tmp_path / "same", two, resume=tmp_path) == [[0, 1]]


def test_a_tracked_loader_resumes_at_the_end_of_an_epoch(tmp_path):
    for epochs in (1, 3):

        def body(run, make, epochs=epochs):
            loader = run.track(loader=stateful(SAMPLES, 7, sampler=spread(run.comm)))
            for epoch in range(epochs):
                for _, batch in zip(run.steps(2 * (epoch + 1)), loader, strict=False):
                    make(batch.tolist())

        made = start(tmp_path, body)
    assert made == start(None, body)


class Computed(data.Dataset):
    def __init__(self, function):
        self.function = function

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return self.function(index)


def flip():
    return np.random.default_rng().random()


@pytest.mark.parametrize(
    "sample, declared, count, advice",
    [
        (lambda rank, index: (index, 0), None, 12, ""),
        (lambda rank, index: (index * rank, 0), None, 24, "order, give data='own'"),
        (lambda rank, index: (index, rank * (index > 9)), None, 24, "order, give data='own'"),
        (lambda rank, index: (flip(), f"rank {rank}"), None, 24, "order, give data='own'"),
        (lambda rank, index: (flip(), index), "shared", 12, ""),
        (lambda rank, index: (0, 0), "own", 24, ""),
        (lambda rank, index: (index, rank), "shared", 12, ""),
    ],
)
def test_ranks_divide_only_shared_data(capsys, sample, declared, count, advice):
    def body(run, make):
        loader = data.DataLoader(Computed(functools.partial(sample, run.comm.rank)), 4)
        for x, _ in run.batches(loader, data=declared):
            make(run.comm.allreduce(len(x)))

    assert sum(start(None, body, 2)) == count
    said = [line for line in capsys.readouterr().err.splitlines() if "data=" in line]
    assert [advice in line for line in said] == [True] * bool(advice)


@pytest.mark.parametrize("workers", [0, 1])
def test_own_data_resume_in_their_order(tmp_path, workers):
    def body(run, make):
        torch.manual_seed(0)
        sampler = data.RandomSampler(SAMPLES, generator=None if workers else torch.Generator())
        options = {"num_workers": workers, "persistent_workers": bool(workers)}
        loader = data.DataLoader(SAMPLES, 5, sampler=sampler, **options)
        for batch in run.batches(loader, 2, data="own"):
            make([run.batch_index, batch.tolist()])
            torch.manual_seed(run.step)

    assert [start(tmp_path, body, leave_at=step) for step in (0, 3, 5)][-1] == start(None, body)


def test_an_evaluation_keeps_the_epoch_and_the_batches_of_a_data_set():
    class Ragged(list):
        def set_epoch(self, epoch):
            self.epoch = epoch

    def body(run, make):
        ragged = Ragged(torch.ones(length) for length in range(1, 6))
        for _ in run.batches(data.DataLoader(ragged, 2, collate_fn=len), 2):
            make((run.evaluate(data.DataLoader(ragged), lambda x: x.sum(1)), ragged.epoch))

    assert start(None, body, 2)[::2] == [(3, 0), (3, 1)]


def test_own_data_name_the_batches_that_they_lose(tmp_path, capsys):
    def body(run, make):
        for batch in run.batches(range(3 + run.comm.rank), data="own"):
            make(batch)

    start(tmp_path, body, leave_at=0)
    assert start(tmp_path, body, 2) == [0, 1, 2]
    changed, uneven = capsys.readouterr().err.splitlines()
    assert "began on 1 rank, not on 2" in changed
    assert "different numbers of batches" in uneven


@pytest.mark.promise
@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("kind", LOADERS)
def test_the_plan_is_true_and_an_evaluation_counts_each_sample_once(comm, capsys, kind):
    def squares(x):
        seen.extend(x.tolist())
        return {"square": x**2, "odd": x % 2 == 1}

    seen = []
    with hpcai.Run(None, comm) as run:
        batches = [comm.allreduce(len(x)) for x in run.batches(LOADERS[kind](comm))]
        assert run.evaluate(LOADERS[kind](comm), squares) == {"square": 58.5, "odd": 0.5}
    assert len(seen) <= 8
    said = comm.broadcast_object(capsys.readouterr().err)
    assert re.search(f"batch of {batches[0]}, .*; {len(batches)} steps an epoch", said)
    assert (f"batch_size={comm.size})" in said) == (kind == "single samples")


def test_an_evaluation_takes_all_of_each_ranks_own_data():
    def body(run, make):
        make(run.evaluate([np.full(2, run.comm.rank)] * run.comm.rank, abs))

    assert start(None, body, 3) == [10 / 6]


@pytest.mark.parametrize(
    "call, words",
    [
        (lambda run: run.evaluate([np.ones(2)], np.mean), "a value for each sample"),
        (lambda run: run.evaluate(data.DataLoader(SAMPLES, drop_last=True), abs), "drop_last"),
        (lambda run: run.batches([1], data="shared"), "a loader that the ranks can divide"),
        (lambda run: run.batches([1], data=True), "data: expected"),
        (lambda run: run.batches([1], name=1), "name: expected a string"),
    ],
)
def test_wrong_arguments_are_refused(call, words):
    with pytest.raises(UsageError, match=words):
        start(None, lambda run, make: call(run))


def test_the_index_within_an_epoch_survives_a_resume(tmp_path):
    def body(run, make):
        loader = data.DataLoader(SAMPLES, batch_sampler=[[0], [1, 2, 3], [4]])
        for _ in run.batches(loader, 2):
            make((run.batch_index, run.starts_epoch))

    made = [start(tmp_path, body, leave_at=step) for step in range(6)][-1]
    assert made == [(0, True), (1, False), (2, False)] * 2


@pytest.mark.promise
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("offset", [0, 1])
def test_equal_noise_on_all_ranks_gets_a_warning(comm, capsys, offset):
    torch.manual_seed(offset * comm.rank)
    with hpcai.Run(None, comm) as run:
        for x in run.batches(data.DataLoader(SAMPLES, 5)):
            torch.rand(len(x))
    advice = "torch.manual_seed(seed + run.comm.rank)"
    assert comm.allreduce(capsys.readouterr().err.count(advice)) == 1 - offset


def test_data_stay_shared_or_own_within_a_run(tmp_path):
    def body(run, make, whose):
        for batch in run.batches(data.DataLoader(SAMPLES), data=whose):
            make(batch.item())

    start(tmp_path, functools.partial(body, whose="own"), leave_at=0)
    with pytest.raises(hpcai.errors.CheckpointError, match="with data='own'"):
        start(tmp_path, functools.partial(body, whose="shared"))


@pytest.mark.promise
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("kind", LOADERS)
def test_epochs_have_the_batches_of_one_flat_loop_wherever_they_resume(comm, mpi_tmp_path, kind):
    def train(folder, is_flat, leave_at=None):
        torch.manual_seed(0)
        loader = LOADERS[kind](comm)
        with contextlib.suppress(Preempted), hpcai.Run(folder, comm, quiet=True) as run:
            seen = run.track(seen=hpcai.per_rank([]))
            for _ in [0] if is_flat else run.epochs(3):
                batches = run.batches(loader, 3 if is_flat else None)
                for batch in batches:
                    seen.append([run.epoch, batch.tolist()])
                    assert is_flat or run.ends_epoch == (run.batch_index + 1 == len(batches))
                    run._job.votes[signals.LEAVE] = run.step == leave_at
        signals._unanswered.clear()
        return seen

    expected = train(None, is_flat=True)
    steps = len(expected) // 3
    for leave_at in (0, steps - 1, steps + 1, None):
        seen = train(mpi_tmp_path, is_flat=False, leave_at=leave_at)
    assert seen == expected


def nested(run, loader):
    return (batch for _ in run.epochs(3) for batch in run.batches(loader))


def with_plain_epochs(run, loader):
    for _epoch in range(3):
        yield from run.batches(loader)


@pytest.mark.parametrize("loop", [lambda run, x: run.batches(x, 3), nested, with_plain_epochs])
@pytest.mark.parametrize("leave_at", [1, 3])
@pytest.mark.parametrize(
    "ranks, batch_size, advice",
    [(2, 4, "batch_size=2"), (2, 2, ""), (1, 2, "batch_size=4"), (3, 4, "resume on 1 rank")],
)
def test_another_global_batch_gets_a_warning(
    tmp_path, capsys, loop, leave_at, ranks, batch_size, advice
):
    def body(run, make, batch_size):
        sampler = data.DistributedSampler(range(16), run.comm.size, run.comm.rank)
        for _ in loop(run, data.DataLoader(range(16), batch_size, sampler=sampler)):
            make(0)

    start(tmp_path, functools.partial(body, batch_size=4), leave_at=leave_at)
    start(tmp_path, functools.partial(body, batch_size=batch_size), ranks)
    said = [line for line in capsys.readouterr().err.splitlines() if "global batch of 4" in line]
    assert [line.endswith(f"{advice}.") for line in said] == [True] * bool(advice)


class Noisy(data.Dataset):
    def __init__(self, seed):
        self.fields = np.random.default_rng(seed).random((12, 2))

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return self.fields[index] + flip()


@pytest.mark.parametrize("is_own, count", [(True, 24), (False, 12)])
def test_noisy_samples_are_divided_only_if_their_arrays_are_equal(is_own, count):
    def body(run, make):
        for x in run.batches(data.DataLoader(Noisy(is_own * run.comm.rank), 4)):
            make(run.comm.allreduce(len(x)))

    assert sum(start(None, body, 2)) == count


class Snapshots(data.Dataset):
    """Reads its samples anew each time, and augments them with a generator of its own."""

    def __init__(self, rank, is_own, make_generator):
        self.read = lambda index: index + 100 * rank * is_own
        self.transforms = [types.SimpleNamespace(generator=make_generator())]

    def __len__(self):
        return 12

    def __getitem__(self, index):
        return self.read(index) + self.transforms[0].generator.random()


@pytest.mark.promise
@pytest.mark.parametrize("make_generator", [np.random.default_rng, random.Random])
@pytest.mark.parametrize("is_own, count", [(True, 24), (False, 12)])
def test_a_datasets_own_generator_hides_no_difference(make_generator, is_own, count):
    def body(run, make):
        for x in run.batches(data.DataLoader(Snapshots(run.comm.rank, is_own, make_generator), 4)):
            make(run.comm.allreduce(len(x)))

    assert sum(start(None, body, 2)) == count


@pytest.mark.parametrize(
    "dataset",
    [
        Computed(lambda index: (flip(), index)),
        Computed(lambda index: 0),
        data.Subset(Computed(lambda index: flip()), [*range(12)]),
    ],
)
def test_samples_that_cannot_be_compared_need_a_declaration(dataset):
    with pytest.raises(UsageError, match="expected data='shared' or data='own'"):
        start(None, over(lambda comm: data.DataLoader(dataset, 4)), 2)


def test_sparse_samples_are_compared():
    def body(run, make):
        graphs = [(torch.eye(2) + run.comm.rank).to_sparse()] * 4
        for batch in run.batches(data.DataLoader(graphs, 2, collate_fn=list)):
            make(len(batch))

    assert start(None, body, 2) == [2, 2]


def test_an_evaluation_in_doubt_takes_the_samples_of_all_ranks():
    def body(run, make):
        samples = Computed(lambda index: index * run.comm.rank + flip() / 1e9)
        make(run.evaluate(data.DataLoader(samples, 4), abs))

    assert start(None, body, 2) == [pytest.approx(5.5 / 2)]


@pytest.mark.parametrize("kind", [list, iter])
def test_undeclared_loaders_of_unequal_lengths_are_refused(kind):
    def body(run, make):
        for _ in run.batches(kind(range(3 + run.comm.rank))):
            assert kind is iter  # lengths are compared before the first step

    with pytest.raises(UsageError, match=r"got only 3 on one; .* data='own'"):
        start(None, body, 2)


@pytest.mark.parametrize("first, count", [("own", 24), ("shared", 12)])
def test_whose_the_data_are_is_not_guessed_again(tmp_path, first, count):
    def body(run, make, whose):
        seed = run.comm.rank * (first == "shared")  # a guess would say the opposite
        for x in run.batches(data.DataLoader(Noisy(seed), 4), data=whose):
            make(run.comm.allreduce(len(x)))

    start(tmp_path, functools.partial(body, whose=first), 2, leave_at=0)
    assert sum(start(tmp_path, functools.partial(body, whose=None), 2)) == count


def generator(seed):
    return torch.Generator().manual_seed(seed)


@pytest.mark.parametrize(
    "sampler",
    [
        lambda seed: data.DistributedSampler(SAMPLES, 1, 0, seed=seed),
        lambda seed: data.RandomSampler(SAMPLES, generator=generator(seed)),
        lambda seed: data.SubsetRandomSampler(SAMPLES, generator(seed)),
        lambda seed: data.WeightedRandomSampler([1] * 14, 14, generator=generator(seed)),
    ],
)
def test_a_samplers_seed_decides_the_order(sampler):
    def order(seed, global_seed):
        torch.manual_seed(global_seed)
        loader = data.DataLoader(SAMPLES, 14, sampler=sampler(seed))
        return start(None, lambda run, make: [make(x.tolist()) for x in run.batches(loader)])

    assert order(1, 1) == order(1, 2) != order(2, 1)


@pytest.mark.parametrize("drops, sizes", [(True, [6, 6]), (False, [6, 8])])
def test_a_distributed_samplers_drop_last_is_obeyed_and_nothing_is_padded(drops, sizes):
    def body(run, make):
        sampler = data.DistributedSampler(SAMPLES, 3, run.comm.rank, drop_last=drops)
        for x in run.batches(data.DataLoader(SAMPLES, 2, sampler=sampler)):
            make(run.comm.allreduce(len(x)))

    assert start(None, body, 3) == sizes


@pytest.mark.parametrize("argument", [{"in_order": False}, {"drop_last": True}])
def test_arguments_that_are_not_obeyed_are_named(capsys, argument):
    loader = data.DataLoader(
        SAMPLES, 20, sampler=data.DistributedSampler(SAMPLES, 1, 0), **argument
    )
    start(None, lambda run, make: list(run.batches(loader)))
    ((name, value),) = argument.items()
    assert f"{name}={value} is ignored" in capsys.readouterr().err


def test_forgotten_averages_are_named(tmp_path, capsys):
    def body(run, make):
        self = types.SimpleNamespace(average=torch.nn.Linear(1, 1))
        model, teacher = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
        wrapper = torch.nn.Sequential(model)
        sgd = torch.optim.SGD([model.bias], 0.1)
        ema = {"bias": torch.zeros(1)}
        run.track(model=model)
        for epoch in run.epochs(3):
            for x in run.batches([torch.ones(1)]):
                (wrapper(x) - teacher(x)).backward()
                sgd.step()
                ema["bias"] = ema["bias"] + model.bias.detach()
            if epoch == 2:
                self.average.bias.data.lerp_(model.bias.data, 0.5)

    start(tmp_path, body)
    named = re.findall(r"No checkpoint holds (\S+),", capsys.readouterr().err)
    assert sorted(named) == ["ema", "self.average"]
