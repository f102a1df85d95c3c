"""Programs that relied on what the manuals of 0.6 and 0.7 said of `Run` and its loaders.

A launch takes seconds, so all programs share two: one that is preempted, and one that resumes.
"""

import functools
import json
from pathlib import Path

import pytest

from tests.support import owned
from tests.support.sentences import RELEASES, TREE, kept_by

pytest.importorskip("torch")

PROGRAMS = """
import contextlib, itertools, json, signal
import torch
from torch.utils.data import DataLoader
import hpcai

class Stages:
    "Three samples, which are the number that it was told."
    def __init__(self):
        self.epoch = 0
    def set_epoch(self, epoch):
        self.epoch = epoch
    def __len__(self):
        return 3
    def __getitem__(self, index):
        return self.epoch

class Wrapper:
    def __init__(self, number_of=None):
        self.loader = DataLoader(Stages())
        self.number_of = number_of
    def __iter__(self):
        if self.number_of:
            self.loader.dataset.set_epoch(self.number_of())
        return (batch.item() for batch in self.loader)

class Caching:
    def __init__(self, cache):
        self.loader = DataLoader(range(3))
        self.cache = cache
        self.passes = 0
    def __iter__(self):
        self.passes += 1
        if self.passes > 1:
            yield from self.cache
            return
        self.cache = []
        for batch in self.loader:
            self.cache.append(batch.item())
            yield batch.item()

def train(run, loader, before=lambda epoch: None):
    for epoch in run.epochs(4):
        before(epoch)
        yield from run.batches(loader, data="own")

def closure(run):
    count = itertools.count()
    return train(run, Wrapper(lambda: next(count)))

PASSES = 0
def next_pass():
    global PASSES
    PASSES += 1
    return PASSES - 1

def variable(run):
    return train(run, Wrapper(next_pass))

def other_object(run):
    class Clock:
        ticks = -1
        def tick(self):
            self.ticks += 1
            return self.ticks
    return train(run, Wrapper(Clock().tick))

def untold(run):
    return train(run, Wrapper())

def hook(run):
    wrapper = Wrapper()
    tell = wrapper.loader.dataset.set_epoch
    return train(run, wrapper, lambda epoch: tell(epoch // 2))

def assigned(run):
    wrapper = Wrapper()
    return train(run, wrapper, lambda epoch: setattr(wrapper.loader.dataset, "epoch", epoch // 2))

def cache_list(run):
    return train(run, Caching([]))

def cache_none(run):
    return train(run, Caching(None))

def pickled(run):
    import cloudpickle
    wrapper = Wrapper()
    for _ in train(run, wrapper):
        yield len(cloudpickle.dumps(wrapper.loader.dataset)) > 0

def ends(run):
    for _ in run.batches(Wrapper(), 2, data="own"):
        yield run.ends_epoch

def unsized_sampler(run):
    class Endless:
        def __iter__(self):
            return itertools.cycle(range(4))
    for batch in run.batches(DataLoader(range(4), sampler=Endless()), steps=6):
        yield batch.item()

def stopped_steps(run):
    for step in run.steps(20 if run.step else 10):
        if step == 1:
            run.request_stop()
        yield "first"
    for step in run.steps(6):
        yield "second"

def counted_loop(run):
    first = run.track(first=[0])
    for epoch in range(first[0], 30):
        first[0] = epoch
        yield from run.batches([epoch, epoch], data="own")

STOPS = {
    closure: 4, variable: 7, other_object: 4, untold: 4, hook: 2, assigned: 2, cache_list: 4,
    cache_none: 4, pickled: 4, ends: 3, unsized_sampler: 2, stopped_steps: 3, counted_loop: 44,
}
results = {}
for program, stop in STOPS.items():
    torch.manual_seed(0)
    try:
        with contextlib.suppress(hpcai.Preempted), hpcai.Run(program.__name__, quiet=True) as run:
            results[program.__name__] = seen = run.track(seen=[])
            latest = {}  # Run would take a plain variable for the counter of an outer loop
            for latest["item"] in program(run):
                seen.append(latest["item"])
                if run.step == stop:
                    signal.raise_signal(signal.SIGUSR1)
    except Exception as error:
        results[program.__name__] = repr(error)
with open("results.json", "w") as file:
    json.dump(results, file)
"""

EPOCHS = [0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3, 3]


@functools.cache
def resumed(version, begun_by=None):
    """Return what each program has seen in its two starts, or its error."""
    folder = owned.folder("own-loops")
    Path(folder, "programs.py").write_text(PROGRAMS)
    (begun_by or version).run("python programs.py", folder)
    stopped = json.loads(Path(folder, "results.json").read_text())
    assert len(stopped["untold"]) == 5
    version.output("python programs.py", folder)
    return json.loads(Path(folder, "results.json").read_text())


@kept_by("0.7.0")
@pytest.mark.parametrize("name", ["closure", "variable", "other_object"])
def test_a_count_outside_the_wrapper_continues_after_a_resume_within_an_epoch(version, name):
    """0.7, run.md: "A checkpoint has the epochs and the generators with which the epoch began, so a
    resume repeats its order." A count "in a closure or a global variable" starts again only if "the
    run resumes between two epochs".
    """
    assert resumed(version)[name] == EPOCHS


@pytest.mark.slow
@pytest.mark.parametrize("release", [one for one in RELEASES if one.number == "0.7.0"])
def test_this_tree_finishes_what_a_release_began(release):
    """0.7, run.md: "a resume repeats its order"."""
    assert resumed(TREE, begun_by=release) == resumed(release)


@kept_by("0.6.0", "0.7.0")
def test_a_dataset_that_nobody_tells_gets_the_runs_epoch(version):
    """0.6, run.md: "`set_epoch` is called with the run's epochs so far. That also holds for a
    wrapper of DataLoaders".
    """
    assert resumed(version)["untold"] == EPOCHS


@kept_by("0.7.0")
@pytest.mark.parametrize("name", ["hook", "assigned"])
def test_an_epoch_that_stays_0_is_the_programs_however_it_is_set(version, name):
    """0.7, run.md: "your calls of `set_epoch` and your seeds arrive unchanged". "To see whether you
    call `set_epoch` between two epochs, `Run` puts an equal number [...] into that attribute."
    """
    assert resumed(version)[name] == [epoch // 2 for epoch in EPOCHS]


@kept_by("0.6.0", "0.7.0")
@pytest.mark.parametrize("name", ["cache_list", "cache_none"])
def test_a_wrapper_that_fills_a_cache_in_its_first_pass_resumes(version, name):
    """0.7, run.md, of a wrapper: "Its batches are those of a plain loop over it"."""
    assert resumed(version)[name] == [0, 1, 2] * 4


@kept_by("0.6.0", "0.7.0")
def test_cloudpickle_takes_a_scripts_dataset_during_the_run(version):
    """0.7, run.md, of a wrapper: "Its batches are those of a plain loop over it".

    A plain loop may send its dataset to joblib, Dask or Ray.
    """
    pytest.importorskip("cloudpickle")
    assert resumed(version)["pickled"] == [True] * 12


@kept_by("0.6.0", "0.7.0")
def test_an_iterable_without_a_length_tells_its_last_batch(version):
    """0.6 and 0.7, run.md, of `batches`: "`epoch` and `ends_epoch` tell where the batch is"."""
    assert resumed(version)["ends"] == [False, False, True] * 2


@kept_by("0.6.0", "0.7.0")
def test_a_sampler_needs_no_length(version):
    """0.6, run.md: "a DataLoader of a map-style data set, with any sampler"."""
    assert resumed(version)["unsized_sampler"] == [0, 1, 2, 3, 0, 1]


@kept_by("0.6.0", "0.7.0")
def test_a_stopped_loop_stays_ended_also_with_another_total(version):
    """0.6 and 0.7, run.md: "any loop, if a later one has made a step: stays ended"."""
    assert resumed(version)["stopped_steps"] == ["first"] * 2 + ["second"] * 4


@kept_by("0.6.0", "0.7.0")
def test_a_plain_outer_loop_may_begin_at_its_own_counter(version):
    """0.6 and 0.7, run.md: "after a restart may begin at `range(first_epoch, epochs)`"."""
    assert resumed(version)["counted_loop"] == sorted([*range(30)] * 2)
