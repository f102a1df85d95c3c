"""A step gets the batch of a plain loop, and a resume tells whether its replay differs."""

import dataclasses
import itertools

import numpy as np
import pytest

from hpcai.errors import UsageError
from tests.support.run.loops import start


@dataclasses.dataclass
class Snapshot:
    field: np.ndarray
    time: int = 0


class Solver:
    """Yields its field, which the next time step overwrites, with the time."""

    def __init__(self, kind):
        self.kind = kind

    def __iter__(self):
        field = np.zeros(2)
        members = {}
        record = Snapshot(field)
        for time in range(1, 4):
            field += 1
            members |= {"field": field, "time": time}
            record.time = time
            yield {"tuple": (field, time), "dict": members, "record": record}[self.kind]


def field_and_time(batch):
    members = vars(batch) if isinstance(batch, Snapshot) else batch
    field, time = members.values() if isinstance(members, dict) else members
    return [field[0].item(), time]


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("asks", [False, True])
@pytest.mark.parametrize(
    "kind", [pytest.param("tuple", marks=pytest.mark.promise), "dict", "record"]
)
def test_a_reused_buffer_has_the_values_of_its_step(tmp_path, capsys, kind, asks, ranks):
    def body(run, make):
        for batch in run.batches(Solver(kind), 2, data="own"):
            is_last = run.ends_epoch if asks else run.batch_index == 2
            make(run.comm.allgather_object([*field_and_time(batch), is_last]))

    plain = [[[time, time, time == 3]] * ranks for time in (1, 2, 3)] * 2
    assert start(None, body, ranks) == plain
    assert [start(tmp_path, body, ranks, leave_at=step) for step in (0, 2, 4, None)][-1] == plain
    assert "warning" not in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("how", [{"batch_size": None}, {"collate_fn": tuple}, {"batch_size": 1}])
def test_a_dataloader_may_pass_a_reused_buffer_on(how):
    torch = pytest.importorskip("torch")

    class Fields(torch.utils.data.IterableDataset):
        def __iter__(self):
            return (field for field, _ in Solver("tuple"))

    def body(run, make):
        for batch in run.batches(torch.utils.data.DataLoader(Fields(), **how), data="own"):
            make([run.ends_epoch, np.asarray(batch[0]).flat[0].item()])

    assert start(None, body) == [[False, 1], [False, 2], [True, 3]]


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_generator_sees_what_the_step_has_changed(ranks):
    def body(run, make):
        policy = np.zeros(1)
        for batch in run.batches((policy.item() for _ in range(3)), data="own"):
            policy += 1
            make(batch)

    assert start(None, body, ranks) == [0, 1, 2]


@pytest.mark.parametrize("pack", [lambda state: state, lambda state: (0, state)])
def test_a_look_ahead_that_overwrites_an_unknown_object_is_refused(pack):
    def states(change):
        state = Solver(0)
        for _ in range(3):
            state.kind += change
            yield pack(state)

    def body(run, make, change=1):
        for _ in run.batches(states(change), data="own"):
            make(run.ends_epoch)

    assert start(None, lambda run, make: body(run, make, 0)) == [False, False, True]
    with pytest.raises(UsageError, match=r"has overwritten that .* yield a copy"):
        start(None, body)


class Shuffling:
    def __init__(self):
        self.rng = np.random.default_rng(0)

    def __iter__(self):
        return iter(self.rng.permutation(40).reshape(4, -1))


AROUND = {
    "zip": lambda loader: zip(loader, itertools.count()),
    "enumerate": enumerate,
    "islice": lambda loader: itertools.islice(loader, 4),
}


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("around", AROUND)
@pytest.mark.parametrize(("step", "warnings"), [(1, 0), (5, 1)])
def test_only_a_resume_with_other_batches_warns(tmp_path, capsys, around, ranks, step, warnings):
    def body(run, make):
        loader = Shuffling()
        for _ in run.epochs(3):
            for batch in run.batches(AROUND[around](loader), data="own"):
                make(repr(batch))

    start(tmp_path, body, ranks, leave_at=step)
    seen = start(tmp_path, body, ranks)
    assert capsys.readouterr().err.count("warning") == warnings
    assert (seen == start(None, body, ranks)) == (not warnings)
