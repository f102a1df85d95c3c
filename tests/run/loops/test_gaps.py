"""In a resume, the code between loops sees the state that it saw the first time, or is refused."""

import shutil

import numpy as np
import pytest

from hpcai.checkpoint import naming
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.loops import gaps
from tests.support.run.loops import start
from tests.support.run.run import saved


def phases(run, make, see):
    weights = run.track(weights=np.ones(1))
    for _ in run.steps(2):
        make(np.add(weights, 1, out=weights).item())
    see("pretrained", weights.item(), run.step)
    weights *= 2
    for batch in run.batches([1, 2, 3]):
        make(np.add(weights, batch, out=weights).item())
        if batch == 2:
            break
    see("tuned", weights.item(), run.step)
    teacher = weights.copy()
    for _ in run.epochs(2):
        for _ in run.batches([1]):
            make(np.add(weights, teacher, out=weights).item())


def plain_folds(run, make, see):
    weights = run.track(weights=np.ones(1))

    def train():
        for batch in run.batches([1, 2]):
            make(np.add(weights, batch, out=weights).item())

    for fold in range(3):
        weights[:] = fold
        train()
        see(fold, weights.item())


def loops_of_an_epoch(run, make, see):
    weights = run.track(weights=np.ones(1))
    for epoch in run.epochs(2):
        if epoch:
            see(f"start {epoch}", weights.item())
        for _ in run.batches([1]):
            make(np.add(weights, 1, out=weights).item())
        see(f"middle {epoch}", weights.item())
        weights *= 2
        for batch in run.batches([1, 2]):
            make(np.add(weights, batch, out=weights).item())


def phases_of_folds(run, make, see):
    weights = run.track(weights=np.ones(1))
    for fold in run.epochs(2):
        for _ in run.epochs(2):
            make(np.add(weights, 1, out=weights).item())
        see(fold, weights.item())
        weights *= 2
        if fold:
            break
        for batch in run.batches([1, 2]):
            make(np.add(weights, batch, out=weights).item())


def totals_by_the_step(run, make, see):
    weights = run.track(weights=np.ones(1))
    for _ in run.steps(2):
        make(np.add(weights, 1, out=weights).item())
    for _ in run.steps(run.step + 3):
        make(np.add(weights, 10, out=weights).item())


@pytest.mark.parametrize(
    "program", [phases, plain_folds, loops_of_an_epoch, phases_of_folds, totals_by_the_step]
)
def test_code_between_loops_sees_the_state_of_the_first_time(tmp_path, program):
    seen = {}

    def see(place, *values):
        assert seen.setdefault(place, values) == values

    def body(run, make):
        program(run, make, see)

    expected = start(None, body)
    for step in range(len(expected) + 2):
        made = start(tmp_path, body, 1 + step % 2, step, resume="auto", keep_checkpoints=1)
    assert made == expected


def test_a_branch_reads_the_checkpoints_of_its_origin(tmp_path):
    seen = set()

    def body(run, make):
        phases(run, make, lambda *values: seen.add(values))

    start(tmp_path / "first", body, leave_at=2)
    for step in (4, None):
        start(tmp_path / "branch", body, leave_at=step, resume=tmp_path / "first")
    assert seen == {("pretrained", 3, 2), ("tuned", 9, 4)}


def guarded(run, make):
    for _ in range(4):
        for batch in run.batches([1]):
            make(batch)
        if not run.is_catching_up:
            make(0)


def bare(run, make):
    for _ in range(2):
        for _ in range(2):
            for batch in run.batches([1]):
                make(batch)


@pytest.mark.parametrize("body", [bare, guarded])
def test_no_checkpoint_stays_for_an_empty_or_guarded_gap(tmp_path, body):
    start(tmp_path, body)
    assert saved(tmp_path) == [3, 4]


def rounds(run, make):
    for _ in range(6):
        for batch in run.batches([1]):
            make(batch)
        len(str(run.step))


def guarded_rounds(run, make):
    for _ in range(6):
        for batch in run.batches([1]):
            make(batch)
        len(str(run.is_catching_up))


@pytest.mark.parametrize("cause", ["limit", "deleted"])
def test_without_the_checkpoint_of_a_gap_only_a_guarded_program_resumes(
    tmp_path, monkeypatch, cause
):
    if cause == "limit":
        monkeypatch.setattr(gaps, "MAX_KEPT", 2)
    start(tmp_path, rounds, leave_at=4)
    if cause == "deleted":
        shutil.rmtree(tmp_path / "checkpoints" / naming.name_of(1))
    assert saved(tmp_path) == ([4, 5] if cause == "limit" else [2, 3, 4, 5])
    with pytest.raises(CheckpointError, match="if not run.is_catching_up"):
        start(tmp_path, rounds, resume="auto")
    assert start(tmp_path, guarded_rounds, resume="auto") == [1] * 6


@pytest.mark.parametrize("reads", [False, True])
def test_a_gap_that_reads_a_replaced_value_is_refused_before_the_next_loop(tmp_path, reads):
    def body(run, make):
        def report():
            return params

        params = run.track(params=(0,))
        for total in (2, 4):
            for _ in run.steps(total):
                params = run.track(params=(params[0] + 1,))
                make(params[0])
            report()

    def without_reading(run, make):
        params = run.track(params=(0,))
        for total in (2, 4):
            step = int(1.0)
            for _ in run.steps(total):
                params = run.track(params=(params[0] + step,))
                make(params[0])

    if reads:
        with pytest.raises(UsageError, match="reads params"):
            start(tmp_path, body)
        assert saved(tmp_path) == [2]
    else:
        start(tmp_path, without_reading, leave_at=2)
        assert start(tmp_path, without_reading, resume="auto") == [1, 2, 3, 4]


def test_a_model_and_a_new_optimizer_of_each_phase_are_rewound(tmp_path):
    torch = pytest.importorskip("torch")
    seen = set()

    def body(run, make):
        torch.manual_seed(0)
        model = run.track(model=torch.nn.Linear(1, 1))
        for phase, kind in enumerate([torch.optim.Adam, torch.optim.RMSprop, torch.optim.Adam]):
            optimizer = run.track(optimizer=kind(model.parameters()))
            for _ in run.batches([1, 2]):
                optimizer.zero_grad()
                model(torch.ones(1)).square().backward()
                optimizer.step()
                make(model.weight.item())
            seen.add((phase, model.weight.item()))

    for step in range(7):
        made = start(tmp_path, body, leave_at=step, resume="auto")
    assert made == start(None, body)
    assert len(seen) == 3


def test_code_after_an_earlier_loop_draws_the_numbers_of_the_first_time(tmp_path):
    subsets = []

    def program(run, make):
        np.random.seed(0)
        weights = run.track(weights=np.zeros(1))
        for _ in run.steps(2):
            make(np.add(weights, np.random.rand(), out=weights).item())
        subsets.append(np.random.permutation(100).tolist())
        for _ in run.steps(4):
            make(np.add(weights, np.random.rand(), out=weights).item())
        for _ in run.steps(7):
            make(np.add(weights, np.random.rand(), out=weights).item())

    start(tmp_path, program, 1, leave_at=5)
    start(tmp_path, program, 1)
    assert len(subsets) == 2
    assert subsets[0] == subsets[1]
