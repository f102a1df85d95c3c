"""`Run.epochs` yields the unfinished epochs, and a program ends alike wherever it is preempted."""

import itertools
import random
import re
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.loops import call_site
from hpcai.run.queue import signals
from tests.support.run.loops import start
from tests.support.run.run import lines, saved

OF_LOOP = call_site.of_loop


@pytest.fixture(autouse=True)
def frames_tell_nothing(monkeypatch):
    monkeypatch.setattr(call_site, "of_loop", lambda *_: call_site.LoopSite())


def one_flat_loop(run, make):
    for batch in run.batches([1, 2], epochs=3):
        make([run.epoch, batch])


def code_around_the_loop(run, make):
    sums, history = run.track(sums={"loss": 0}, history=[])
    for epoch in run.epochs(3):
        sums["loss"] = 0
        batches = run.batches([1, 2, 3])
        for batch in batches:
            sums["loss"] += batch + epoch
            make([run.epoch, run.batch_index, len(batches), list(history)])
        history.append([run.epoch, sums["loss"]])


def two_loops_with_shuffles(run, make):
    for _ in run.epochs(2):
        order = random.sample(range(99), 2)
        for item in run.batches(order):
            make([item, random.random()])
        order = np.random.permutation(99)[:2].tolist()
        for item in run.batches(order):
            make([item, np.random.random()])


def folds_of_epochs(run, make):
    scores = run.track(scores=[])
    for fold in run.epochs([(0, 1), (1, 0)]):
        split = random.random()
        weights = run.track(weights=np.zeros(1))
        weights[:] = 0
        for epoch in run.epochs(5):
            for batch in run.batches([1, 2]):
                weights += batch + random.random()
                make([fold[0], epoch, run.epoch, split, weights[0], list(scores)])
            if epoch == 1:
                break
        scores.append(weights[0])
    for _ in run.steps(run.step + 2 if run.step == 8 else 10):
        make(list(scores))


def files_of_several_epochs(run, make):
    for path in run.epochs(Path("data") / name for name in "abc"):
        if path.name == "b":
            continue
        for batch in run.batches([1, 2], epochs=2):
            make([path.name, run.epoch, batch])


def new_numbers_in_each_epoch(run, make):
    rate = run.track(rate=8)
    for epoch in run.epochs(3):
        total = run.track(total=0)
        for _ in run.steps(2 * (epoch + 1)):
            total = run.track(total=total + 1)
            make([total, rate])
        rate = run.track(rate=rate // 2)


def a_plain_loop_within(run, make):
    for epoch in run.epochs(4):
        make([epoch, random.random()])


def phases(run, make):
    for batch in run.batches([1, 2]):
        make(batch)
    for name in "ab":
        for epoch in run.epochs(2):
            run.repeat(lambda *_: make([name, epoch]), 4 + 4 * (name == "b") + 2 * epoch)  # noqa: B023


def draws_between_loops(run, make):
    for epoch in run.epochs(9):
        for _ in run.batches([1]):
            make(random.random())
        if epoch:
            break
    split = random.random()
    for _ in run.epochs(2):
        drawn = [split]
        for _ in range(3):
            drawn.append(random.random())
            for _ in run.batches([1, 2]):
                make([*drawn, random.random()])


def stops_after_an_inner_break(run, make):
    indices = run.track(indices=[])
    for fold in run.epochs(9):
        for _ in run.epochs(9):
            for _ in run.batches([1], epochs=2):
                make([fold, run.epoch, list(indices)])
            run.request_stop()
            break
        indices.append(run.epoch)
        assert run.epoch == fold < 3
        if fold == 2:
            run.request_stop()


def tracks_one_array_in_each_epoch(run, make):
    weights = np.zeros(1)
    for _ in run.epochs(3):
        run.track(weights=weights)
        for batch in run.batches([1, 2]):
            weights += batch
            make(weights[0])


BODIES = (
    *(tracks_one_array_in_each_epoch, draws_between_loops, stops_after_an_inner_break),
    *(one_flat_loop, code_around_the_loop, two_loops_with_shuffles, folds_of_epochs),
    *(files_of_several_epochs, new_numbers_in_each_epoch, a_plain_loop_within, phases),
)


def seeded_start(*arguments, **more):
    random.seed(0)
    np.random.seed(0)
    return start(*arguments, **more)


@pytest.mark.slow
@pytest.mark.parametrize("body", BODIES)
def test_a_program_ends_alike_after_a_preemption_in_any_step_or_in_all(tmp_path, capsys, body):
    expected = seeded_start(None, body)
    for step in range(len(expected)):
        for folder in ("all", str(step)):
            assert seeded_start(tmp_path / folder, body, leave_at=step) == expected[: step + 1]
        assert seeded_start(tmp_path / str(step), body) == expected
    assert seeded_start(tmp_path / "all", body) == expected
    assert not re.findall(
        "warning: (?!The resume does not restore|No step).*", capsys.readouterr().err
    )


class Killed(Exception):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("body", BODIES)
@pytest.mark.parametrize("every", [1, 3])
def test_a_program_ends_alike_after_an_error_in_any_step(tmp_path, body, every):
    expected = seeded_start(None, body)
    for step in range(len(expected)):

        def fails(run, make, step=step):
            def make_or_fail(item):
                make(item)
                if run.step == step:
                    raise Killed

            body(run, make_or_fail)

        with pytest.raises(Killed):
            seeded_start(tmp_path, fails, checkpoint_steps=every)
    assert seeded_start(tmp_path, body) == expected


@pytest.mark.slow
def test_the_code_after_a_loop_runs_once_on_any_ranks_and_its_values_are_logged(tmp_path, capsys):
    ran = []

    def body(run, make):
        for epoch in run.epochs(3):
            for _ in run.batches([1, 2], data="own"):
                make(epoch)
            if run.comm.rank == 0:
                ran.append(epoch)
            run.log(score=epoch)

    for step, ranks in zip((1, 3, None, None), (2, 3, 1, 2), strict=True):
        start(tmp_path, body, ranks, leave_at=step)
    assert ran == [0, 1, 2]
    scores = [line.get("score") for line in lines(tmp_path / "metrics.jsonl")]
    assert scores == [None, 0, None, 1, None, 2]
    assert not capsys.readouterr().err


def test_a_signal_after_the_loop_is_answered_at_the_end_of_the_epoch(tmp_path):
    def body(run, make):
        for epoch in run.epochs(3):
            for _ in run.batches([1, 2]):
                make(epoch)
            run._job.votes[signals.LEAVE] = epoch == 1

    assert start(tmp_path, body) == [0, 0, 1, 1]
    assert saved(tmp_path)[-1] == 4


def over(items, stops_at=None):
    def body(run, make):
        for item in run.epochs(items):
            for _ in run.batches([1, 2]):
                make(str(item)[-3:])
            if item == stops_at:
                break

    return body


def test_a_finished_loop_goes_on_with_more_epochs_and_a_stopped_one_says_so(tmp_path, capsys):
    assert [len(start(tmp_path, over(count))) for count in (2, 2, 1, 3)] == [4, 4, 4, 6]
    assert [len(start(tmp_path, over(9, stops_at=3))) for _ in range(2)] == [8, 8]
    assert capsys.readouterr().err.count("No step was made") == 1


def test_files_may_move_and_be_appended_but_not_change_places(tmp_path):
    start(tmp_path, over(["/old/a/x", "/old/b/x"]), leave_at=2)
    for others in (["/old/b/x", "/old/a/x"], ["/old/b/x"], ["/old/a/x", "/old/c/x", "/old/b/x"]):
        with pytest.raises(CheckpointError, match="the 2 items that the checkpoint has begun"):
            start(tmp_path, over(others))
    made = start(tmp_path, over([Path("new/a/x"), Path("new/b/x"), Path("new/c/x")]))
    assert made == ["a/x", "a/x", "b/x", "b/x", "c/x", "c/x"]


def test_folds_that_were_drawn_anew_are_refused(tmp_path):
    start(tmp_path, over([(np.arange(2), np.arange(2, 4))]), leave_at=0)
    with pytest.raises(CheckpointError, match="in the same order"):
        start(tmp_path, over([(np.arange(2, 4), np.arange(2))]))


def test_an_unfinished_flat_loop_is_not_taken_for_epochs(tmp_path):
    start(tmp_path, one_flat_loop, leave_at=2)
    with pytest.raises(CheckpointError, match=r"expected loop 1, batches.*got loop 1, epochs"):
        start(tmp_path, over(3))


@pytest.mark.parametrize(
    "epochs", [-1, 2.0, True, None, "abc", {1, 2}, [], itertools.count(), np.float32(2)], ids=str
)
def test_wrong_epochs_are_refused(epochs):
    with pytest.raises(UsageError, match="epochs"):
        start(None, over(epochs))


def same_total(run, make):
    for _ in run.epochs(2):
        list(run.steps(2))


def same_iterator(run, make):
    stream = itertools.count()
    for _ in run.epochs(2):
        list(run.batches(stream, steps=2))


def nests_two_loops(run, make):
    for _ in run.epochs(2):
        for _ in run.batches([1, 2]):
            run.batches([3])


@pytest.mark.parametrize(
    "body, words",
    [
        (same_total, "steps of the whole run"),
        (same_iterator, "starts again in each"),
        (nests_two_loops, "a call within step 0"),
    ],
)
def test_loops_that_a_resume_would_get_wrong_are_refused(body, words):
    with pytest.raises(UsageError, match=words):
        start(None, body)


def tracks_too_late(run, make):
    for _ in run.epochs(2):
        list(run.batches([1]))
        run.track(best=[0])


def test_state_that_is_tracked_after_an_epochs_loop_is_named_at_once(tmp_path, capsys):
    start(tmp_path, tracks_too_late)
    assert "did not track best before its inner loop" in capsys.readouterr().err


def test_runs_of_folds_that_share_a_folder_get_a_warning(tmp_path, capsys):
    def fold(folder):
        with hpcai.Run(folder, hpcai.comm.threads.alone(), quiet=True) as run:
            run.track(weights=[])
            list(run.batches([1, 2]))
        return capsys.readouterr().err

    assert [fold(tmp_path / name) for name in "ab"] == ["", ""]
    assert "Give each fold or trial a directory of its own" in fold(tmp_path / "a")


def decays_before_the_loop(run, make):
    rate = run.track(rate=[8])
    for _ in run.epochs(2):
        rate[0] //= 2
        [make(rate[0]) for _ in run.batches([1, 2])]


def resets_by_assignment(run, make):
    total = run.track(total=0)
    for _ in run.epochs(2):
        total = 0
        for batch in run.batches([1, 2]):
            total = run.track(total=total + batch)
            make(total)


def test_a_sum_that_the_resumed_epoch_would_reset_is_refused(tmp_path):
    start(tmp_path, resets_by_assignment, leave_at=2)
    with pytest.raises(UsageError, match=r"write `total = run.track\(total=total\)`"):
        start(tmp_path, resets_by_assignment)


def counts_from_now(run, make):
    for _ in run.epochs(2):
        [make(step) for step in run.steps(run.step + 2)]


def enumerates(run, make):
    for fold, _ in enumerate(run.epochs(["a", "b"])):
        [make(fold) for _ in run.batches([1, 2])]


def shuffles_in_place(run, make):
    order = [1, 2]
    for _ in run.epochs(2):
        order.reverse()
        [make(batch) for batch in run.batches(order)]


def forgets_its_best(run, make):
    best = float("inf")
    for _ in run.epochs(3):
        [make(batch) for batch in run.batches([1, 2])]
        best = min(best, 1)


def breaks_before_the_loop(run, make):
    for _ in run.epochs(9):
        if run.step >= 3:
            break
        [make(batch) for batch in run.batches([1, 2])]


@pytest.mark.parametrize(
    "body, words",
    [
        (counts_from_now, "not from run.step"),
        (shuffles_in_place, "may repeat and skip samples"),
        (forgets_its_best, "No checkpoint holds best"),
    ],
)
def test_code_before_the_loop_that_a_resume_cannot_repeat_is_named(tmp_path, capsys, body, words):
    start(tmp_path, body, leave_at=2)
    start(tmp_path, body)
    assert words in capsys.readouterr().err


def test_a_change_before_an_epochs_loop_is_made_once(tmp_path):
    made = [start(tmp_path, decays_before_the_loop, leave_at=step) for step in range(4)]
    assert made[-1] == [4, 4, 2, 2]


def test_epochs_that_a_resume_would_count_or_leave_wrongly_are_refused(tmp_path):
    with pytest.raises(UsageError, match="use run.epoch as the index"):
        start(tmp_path / "counted", enumerates)
    start(tmp_path, breaks_before_the_loop, leave_at=2)
    with pytest.raises(CheckpointError, match="decide on a break after the loop"):
        start(tmp_path, breaks_before_the_loop)


@pytest.mark.parametrize("skips", [False, True])
def test_a_plain_loop_around_epochs_is_refused_only_if_it_skips(tmp_path, monkeypatch, skips):
    def body(run, make):
        for fold in range(run.step // 2 * skips, 3):
            for epoch in run.epochs(2):
                make([fold, epoch])

    monkeypatch.setattr(call_site, "of_loop", OF_LOOP)
    start(tmp_path, body, leave_at=2)
    if skips:
        with pytest.raises(CheckpointError, match="whose epochs would be skipped"):
            start(tmp_path, body)
    else:
        assert start(tmp_path, body) == start(None, body)


@pytest.mark.parametrize("item", [lambda name: (f"/{name}/x", 1), lambda name: {"f": f"/{name}/x"}])
def test_paths_within_items_are_compared_too(tmp_path, item):
    start(tmp_path, over([item("a"), item("b")]), leave_at=2)
    with pytest.raises(CheckpointError, match="in the same order"):
        start(tmp_path, over([item("b"), item("a")]))
