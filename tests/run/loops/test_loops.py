"""A resumed program passes the loops that have ended, and continues the one of its checkpoint."""

import functools
import itertools
import os
import random
import re
import tempfile
import weakref
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import naming
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.retention import Retention
from hpcai.comm import threads
from hpcai.errors import CheckpointError, RankMismatch, UsageError
from tests.support.command import wait_for
from tests.support.run.loops import start, store_no_contents
from tests.support.run.run import count, once, saved


def phases(run, make):
    for _ in run.steps(12):
        make("a")
        if run.step == 1:
            run.request_stop()
    for _ in run.steps(4):
        make("b")


def endless_phases(run, make):
    for name in "ab":
        for step in run.steps():
            make(name)
            if step % 2:
                run.request_stop()


def guarded_phases(run, make):
    if run.step < 2:
        for step in run.steps():
            make("a")
            if step == 1:
                run.request_stop()
    for step in run.steps():
        make("b")
        if step == 3:
            run.request_stop()


def changes_between_epochs(run, make):
    letters = run.track(letters=list("abc"))
    for epoch in range(2):
        for _ in run.steps(2 * (epoch + 1)):
            make(letters[0])
        letters.pop(0)


def skips_its_epochs(run, make):
    for epoch in range(run.step // 2, 2):
        for _ in run.steps(2 * (epoch + 1)):
            make("ab"[epoch])


def skips_its_epochs_of_batches(run, make):
    def train(letters):
        for letter in run.batches(letters):
            make(letter)

    for number in range(run.step // 2, 2):
        train(["ab"[number]] * 2)


def skips_its_stages(run, make):
    for stage in range(run.step // 2, 2):
        for step in run.steps():
            make("ab"[stage])
            if step % 2:
                run.request_stop()


def stops_early_between_loops(run, make):
    for letter in "ab":
        for epoch in range(5):
            for _ in run.batches([0]):
                make(letter)
            if not run.is_catching_up and epoch == 1:
                break


def replaces_between_loops(run, make):
    letters = run.track(letters="abc")
    for total in (2, 4):
        for _ in run.steps(total):
            make(letters[0])
        letters = run.track(letters=letters[1:])


def tracks_between_loops(run, make):
    for letter in run.batches(["a"], epochs=2):
        make(letter)
    letters = run.track(letters=list("cbb"))
    for _ in run.steps(4):
        make(letters.pop())


def stops_early_without_a_counter(run, make):
    def train(letter):
        for _ in run.batches([0]):
            make(letter)

    for _ in "12345":
        train("a")
        if not run.is_catching_up and run.step == 2:
            break
    for _ in "12":
        train("b")


def skips_its_named_phases(run, make):
    for letter in "ab"[run.step // 2 :]:
        for _ in run.batches([0, 1], name=letter):
            make(letter)


def skips_its_phases_by_word(run, make):
    for letter in "ab"[run.step // 2 :]:
        for _ in run.batches([0, 1]):
            make(letter)


def stops_its_named_epochs_early(run, make):
    for epoch in range(5):
        for _ in run.batches([0], name=f"epoch {epoch}"):
            make("a")
        if not run.is_catching_up and epoch == 1:
            break
    for letter in run.batches(["b"], 2, name="last"):
        make(letter)


def shares_an_iterator(run, make):
    letters = iter("aabbcc")
    for _ in range(2):
        for letter in run.batches(letters, steps=2):
            make(letter)


BODIES = (
    *(skips_its_phases_by_word, stops_its_named_epochs_early),
    *(stops_early_without_a_counter, skips_its_named_phases),
    *(stops_early_between_loops, skips_its_stages, replaces_between_loops),
    *(phases, endless_phases, guarded_phases, changes_between_epochs),
    *(skips_its_epochs, skips_its_epochs_of_batches, tracks_between_loops, shares_an_iterator),
)


@pytest.mark.slow
@pytest.mark.parametrize("body", BODIES)
def test_loops_resume_from_every_step_on_other_ranks(tmp_path, body):
    for step, ranks in enumerate((2, 1, 3, 1)):
        assert start(tmp_path, body, ranks, leave_at=step) == list("aabb")[: step + 1]


def with_a_budget(run, make):
    for made, step in enumerate(run.steps(9), 1):
        make(step)
        if made == 2:
            run.request_stop()


@pytest.mark.parametrize("scheme", ["", "memory:/"])
def test_stopped_steps_go_on_after_an_orderly_end(tmp_path, scheme):
    pytest.importorskip("fsspec")
    folder = f"{scheme}{tmp_path}/run"
    assert [len(start(folder, with_a_budget, ranks)) for ranks in (1, 2)] == [2, 4]
    assert start(tmp_path / "branch", with_a_budget, resume=folder) == [*range(6)]


@pytest.mark.parametrize(
    "error, steps", [(MemoryError(), 2), (SystemExit(85), 4), (SystemExit(), 4)]
)
def test_stopped_steps_stay_ended_if_the_start_was_cut_short(tmp_path, error, steps):
    def fails(run, make, error=error):
        with_a_budget(run, make)
        raise error

    with pytest.raises(type(error)):
        start(tmp_path, fails)
    assert len(start(tmp_path, with_a_budget)) == steps


@pytest.mark.parametrize(
    "body, leave_at, expected",
    [
        (shares_an_iterator, 2, list("aabb")),
        (phases, 2, list("aabb")),
        (stops_early_without_a_counter, 2, list("aabb")),
        (with_a_budget, None, [0, 1, 2, 3]),
    ],
)
def test_reads_the_loops_of_format_6(tmp_path, body, leave_at, expected):
    def as_format_6(meta):
        for loop in meta["state"]["loops"]:
            loop |= {"code": 7, "lines": [hash(loop.pop("place")) % 10**9]}
            if body is with_a_budget:  # this format leaves it stopped
                loop["end"] = 2
            del loop["name"], loop["labels"], loop["batch_index"]

    start(tmp_path, body, leave_at=leave_at)
    store = LocalStore(tmp_path / "checkpoints")
    Retention(store, None).amend(store.names()[-1], as_format_6)
    assert start(tmp_path, body) == expected


def test_stopped_batches_stay_ended(tmp_path, capsys):
    def body(run, make):
        for number in run.batches(range(9)):
            make(number)
            run.request_stop()

    assert [start(tmp_path, body) for _ in range(3)] == [[0]] * 3
    assert capsys.readouterr().err.count("No step was made") == 2


def loops_of(*calls):
    def body(run, make):
        for name, epochs in calls:
            for _ in run.batches([0, 1], epochs, name=name):
                make(name)

    return body


@pytest.mark.parametrize(
    "edited, words",
    [
        (loops_of(("a", 2), ("b", 2)), r"loop 1, batches\(epochs=1, name='a'\) as in the checkp"),
        (loops_of(("a", 1), ("c", 2)), r"got loop 2, batches\(epochs=2, name='c'\)"),
        (loops_of(("a", 1)), "got the end of the program"),
        (with_a_budget, r"got loop 1, steps\(total=9\); .* resume='never'"),
    ],
)
def test_loops_that_do_not_fit_the_checkpoint_are_refused(tmp_path, edited, words):
    body = loops_of(("a", 1), ("b", 2))
    start(tmp_path, body, leave_at=2)
    with pytest.raises(CheckpointError, match=words):
        start(tmp_path, edited, 2)
    assert start(tmp_path, body) == list("aabbbb")


def test_a_finished_loop_is_not_trained_again_after_a_new_one(tmp_path):
    start(tmp_path, loops_of(("a", 1), ("b", 1)))
    with pytest.raises(CheckpointError, match="expected loop 2.*'b'.* got loop 3"):
        start(tmp_path, loops_of(("a", 1), ("new", 1), ("b", 1)))


def test_an_early_stop_is_not_taken_for_an_epoch_of_the_next_phase(tmp_path):
    def body(run, make):
        for rate in (0.1, 0.2):
            for epoch in range(4):
                for _ in run.batches([0]):
                    make((rate, epoch))
                if not run.is_catching_up and rate == 0.1:
                    break

    start(tmp_path, body, leave_at=3)
    assert start(tmp_path, body) == start(None, body)


def test_loops_get_their_names_in_the_middle_of_a_run(tmp_path):
    start(tmp_path, loops_of((None, 1), (None, 1)), leave_at=2)
    assert start(tmp_path, loops_of(("a", 1), ("b", 1))) == [None, None, None, "b"]


def test_a_shuffle_that_the_program_replays_gets_a_warning(tmp_path, capsys):
    def body(run, make):
        order = (number for _ in "a" for number in np.random.permutation(9))
        for _, number in zip(run.steps(9), itertools.islice(order, run.step, None), strict=False):
            make(number)

    start(tmp_path, body, leave_at=3)
    start(tmp_path, body)
    assert capsys.readouterr().err.count("to skip finished batches") == 1


def test_a_restored_value_may_be_read_in_a_later_step(tmp_path):
    def body(run, make):
        run.track(best=(0, np.zeros(1)))
        for step in run.steps(8):
            if step % 4 == 3:
                run.track(best=(step, run["best"][1] + 1))
            make(step == 7 and run["best"][1].item())

    start(tmp_path, body, leave_at=3)
    assert start(tmp_path, body)[-1] == 2


def test_finished_batches_go_on_with_more_epochs(tmp_path, capsys):
    for epochs in (1, 1, 2, 1):

        def body(run, make, epochs=epochs):
            for number in run.batches(range(2), epochs):
                make((number, run.epoch, run.ends_epoch))

        made = start(tmp_path, body)
    assert made == [(0, 0, False), (1, 0, True), (0, 1, False), (1, 1, True)]
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    "ranks, step, words",
    [
        ((1, 2), 6, "ended before the loop"),
        ((1, 2), 2, "resumes in loop 2, steps(total=4)"),
        ((2, 1), 2, "was saved in loop 2"),
    ],
)
def test_totals_that_follow_the_ranks_get_a_warning(tmp_path, capsys, ranks, step, words):
    def body(run, make):
        for epoch in range(2):
            for _ in run.steps((epoch + 1) * 4 // run.comm.size):
                make(epoch)

    for size in ranks:
        start(tmp_path, body, size, step)
    assert capsys.readouterr().err.count(words) == 1


def test_a_variable_that_a_resume_would_change_twice_is_refused(tmp_path):
    def body(run, make, is_assigned=False):
        rate = run.track(rate=1.0)
        for total in (2, 4):
            if is_assigned:
                rate = run.track(rate=rate)
            for _ in run.steps(total):
                make(run.track(rate=rate))
            rate /= 2

    start(tmp_path, body, leave_at=2)
    with pytest.raises(UsageError, match=r"write `rate = run.track\(rate=rate\)`"):
        start(tmp_path, body)
    assert start(tmp_path, lambda *both: body(*both, is_assigned=True)) == [1, 1, 0.5, 0.5]


def test_a_restart_returns_to_the_given_path_only_after_the_end(tmp_path):
    first_steps = []

    def body(run, make):
        first_steps.append(run.step)
        run.track(placeholders=np.full(2, np.nan))
        for step in run.steps(8):
            make(step)

    start(tmp_path / "base", body, leave_at=1)
    for step in (3, 5, None, None):
        made = start(tmp_path / "branch", body, 2, step, resume=tmp_path / "base")
    assert (first_steps[1::2], made) == ([2, 4, 6, 2], [*range(8)])


def test_a_restart_needs_no_path_that_was_pruned(tmp_path):
    path = tmp_path / "checkpoints" / naming.name_of(1)
    start(tmp_path, phases, leave_at=0)
    start(tmp_path, phases, leave_at=2, resume=path)
    assert not path.exists()
    assert start(tmp_path, phases, resume=path) == list("aabb")


@pytest.mark.parametrize("ranks", [1, 2, 3])
@pytest.mark.parametrize("scheme", ["", "memory:/"])
def test_a_checkpoint_counts_before_the_next_step_ends(tmp_path, ranks, scheme):
    pytest.importorskip("fsspec")

    def body(run, make):
        run.track(weights=np.zeros(9))
        run.request_checkpoint()
        for step in run.steps(9):
            if step == 1:
                wait_for(run._job.saver.store.names)
                raise MemoryError
            make(step)

    with pytest.raises(MemoryError):
        start(f"{scheme}{tmp_path}", body, ranks)
    assert start(None, lambda run, make: None, resume=f"{scheme}{tmp_path}") == [0]


def test_a_checkpoint_is_read_while_its_run_goes_on(tmp_path):
    count(tmp_path, 2, 3)
    with (
        hpcai.Run(tmp_path, threads.alone()),
        hpcai.Run(None, threads.alone(), resume=tmp_path) as run,
    ):
        assert run.track(counts=np.zeros(20, np.int64)).tolist() == once(3)
    assert saved(tmp_path) == [3]
    with pytest.raises(CheckpointError, match="does not exist"):
        start(None, phases, resume=tmp_path / "absent")


def draws(run, make, seed=0):
    random.seed(seed)
    np.random.seed(seed)
    for _ in run.steps(3):
        make((random.gauss(), np.random.randn()))


def test_global_generators_continue_unless_a_branch_seeds_them_anew(tmp_path):
    expected = start(None, draws)
    start(tmp_path, draws, leave_at=0)
    assert start(tmp_path / "same", draws, resume=tmp_path) == expected
    reseeded = start(tmp_path / "other", lambda *both: draws(*both, seed=1), resume=tmp_path)
    assert reseeded[1][0] == random.Random(1).gauss()
    assert start(tmp_path, draws) == expected


@pytest.mark.mpi
@pytest.mark.parametrize("former", [1, 2])
def test_on_more_ranks_streams_stay_equal_or_different(comm, tmp_path, former):
    folder = comm.broadcast_object(tmp_path)
    drawn = []
    for total, ranks in enumerate((comm.split(0 if comm.rank < former else None), comm), 1):
        random.seed(0)
        np.random.seed(comm.rank)
        if ranks is not None:
            with hpcai.Run(folder, ranks, quiet=True) as run:
                drawn += [(random.random(), np.random.rand()) for _ in run.steps(total)]
    equal, different = zip(*sum(comm.allgather_object(drawn), []), strict=True)
    random.seed(0)
    assert set(equal) == {random.random(), random.random()}
    assert len(set(different)) == len(different)


def test_state_that_no_checkpoint_holds_is_named(tmp_path, capsys):
    def body(run, make):
        total, idle = 0, 0
        loader = hpcai.data.loader(tmp_path / "x.npy", 2, run.comm, workers=0)
        for _, batch in zip(run.steps(2), loader, strict=False):
            total += 2
            make(len(batch) + total + idle)

    np.save(tmp_path / "x.npy", np.arange(10))
    start(tmp_path / "run", body, 2)
    assert re.findall(r"No checkpoint holds (\w+),", capsys.readouterr().err) == ["loader", "total"]


def test_training_on_without_the_restored_arrays_gets_a_warning(tmp_path, capsys):
    def body(run, make):
        weights = np.zeros(2)
        run.track(view=np.broadcast_to(weights, 2), constant=np.broadcast_to(1, 2))
        for step in run.steps(4):
            weights += 1
            make(step)

    start(tmp_path, body, leave_at=1)
    capsys.readouterr()
    start(tmp_path, body)
    (warning,) = capsys.readouterr().err.splitlines()
    assert warning.endswith("write `view = run.track(view=view)`.")


def test_ranks_that_decide_differently_are_told_to_average():
    def body(run, make):
        for _ in run.steps(1):
            if run.comm.rank:
                run.comm.allreduce(np.zeros(1, np.float32))

    with pytest.raises(RankMismatch, match="L-BFGS"):
        start(None, body, 2)


@pytest.mark.parametrize(
    "arguments, words",
    [
        ((3,), "iterable of batches, got int"),
        (("data.csv",), "got str"),
        (([],), "got none from this list"),
        ((iter([1]), 2), "for several epochs no iterator"),
        (([1], -1), "epochs: expected an integer"),
        (([1], 1.5), "epochs: expected an integer"),
    ],
)
def test_batches_refuses(arguments, words):
    with pytest.raises(UsageError, match=words):
        start(None, lambda run, make: list(run.batches(*arguments)))


def test_hpcais_loader_gives_each_sample_once_an_epoch(tmp_path):
    np.save(tmp_path / "x.npy", np.arange(10))

    def body(run, make):
        loader = hpcai.data.loader(tmp_path / "x.npy", 4, run.comm, workers=0)
        for batch in run.batches(loader, epochs=2):
            make((run.epoch, run.ends_epoch, run.comm.allgatherv(batch["x"]).tolist()))

    for step in range(7):
        made = start(tmp_path / "run", body, 1 + step % 3, step)
    assert made == start(None, body)
    epochs, ends, batches = zip(*made, strict=True)
    assert (epochs, ends) == ((0, 0, 0, 1, 1, 1), (False, False, True) * 2)
    assert sorted(sum(batches[3:], [])) == [*range(10)]


def test_after_a_skipped_loop_nothing_is_printed_and_its_variables_get_advice(tmp_path, capsys):
    def body(run, make):
        for _ in range(2):
            for last in run.batches(["a", "b"]):
                make(last)
            run.print("an epoch has ended")
            run.print(last)

    start(tmp_path, body, leave_at=2)
    with pytest.raises(NameError, match="this resume has skipped a loop"):
        start(tmp_path, body)
    assert capsys.readouterr().out == "an epoch has ended\nb\n"


def test_an_epochs_shuffle_comes_again(tmp_path):
    def body(run, make):
        np.random.seed(0)
        for epoch in range(3):
            order = np.random.permutation(100).tolist()
            for step in run.steps(2 * (epoch + 1)):
                make(order[step] + np.random.rand())

    assert [start(tmp_path, body, leave_at=step) for step in range(6)][-1] == start(None, body)


def test_an_edit_that_moves_one_loop_to_the_line_of_another_repeats_nothing(tmp_path):
    text = "for x in run.batches(['a'], 2): make(x)\nfor x in run.batches(['b'], 2): make(x)"
    start(tmp_path, lambda run, make: exec(text), leave_at=2)
    edited = f"\n{text}"
    assert start(tmp_path, lambda run, make: exec(edited)) == list("aabb")


def test_batches_in_place_of_steps_get_a_warning(tmp_path, capsys):
    start(tmp_path, phases)
    start(tmp_path, lambda run, make: list(run.batches([1])))
    assert "was written without run.batches" in capsys.readouterr().err


def test_a_run_keeps_no_earlier_value_of_a_variable_alive(tmp_path):
    def body(run, make):
        weights = run.track(weights=np.zeros(1))
        references = []
        for _ in run.steps(3):
            references.append(weakref.ref(weights))
            weights = run.track(weights=weights + 1)
            make(sum(reference() is not None for reference in references))

    assert start(tmp_path, body) == [0, 0, 0]


def test_an_endless_loop_of_epochs_that_never_reaches_the_checkpoint_is_refused(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("hpcai.run.loops.loops.MAX_LEFT_OUT", 3)
    start(tmp_path, loops_of(("a", 1), ("b", 1)), leave_at=2)
    with pytest.raises(CheckpointError, match="got loop 6"):
        start(tmp_path, loops_of(*[("a", 1)] * 9))


def test_a_generator_that_the_code_between_loops_draws_from_is_rewound(tmp_path):
    def body(run, make):
        rng = run.track(rng=np.random.default_rng(0))
        for total in (2, 4, 6):
            drawn = rng.random() if total > 2 else 0
            for _ in run.steps(total):
                make(drawn + rng.random())

    assert [start(tmp_path, body, leave_at=step) for step in range(6)][-1] == start(None, body)


def test_a_loader_that_the_ranks_share_is_refused_as_their_own(tmp_path):
    np.save(tmp_path / "x.npy", np.arange(10))

    def body(run, make):
        run.batches(hpcai.data.loader(tmp_path / "x.npy", 4, run.comm, workers=0), data="own")

    with pytest.raises(UsageError, match="leave data= out"):
        start(None, body, 2)


OWN_COUNTER = """
def body(run, make):
    counter = run.track(counter=[0])

    def train(epoch):
        for _ in run.batches([0, 1]):
            make(epoch)
        if not run.is_catching_up:
            counter[0] = epoch + 1

    self = train
    {loop}
"""


def with_own_counter(loop):
    """Return a body that has no source file."""
    variables = {}
    exec(OWN_COUNTER.format(loop=loop), variables)
    return variables["body"]


@pytest.mark.parametrize(
    "loop",
    [
        "for epoch in range(counter[0], 3): train(epoch)",
        "[train(epoch) for epoch in range(counter[0], 3)]",
        "for epoch, _ in zip(range(counter[0], 3), 'abc'):\n"
        "        try: 1 / 0\n"
        "        except ZeroDivisionError: train(epoch)\n"
        "        len([])",
        # From Python 3.12 on, no instruction of the body comes after this handler.
        "for epoch in range(counter[0], 3):\n"
        "        try: 1 / 0\n"
        "        except ZeroDivisionError: train(epoch)",
    ],
)
def test_a_for_tells_its_rounds_however_it_is_written(tmp_path, capsys, loop):
    start(tmp_path, with_own_counter(loop), leave_at=2)
    assert start(tmp_path, with_own_counter(loop)) == [0, 0, 1, 1, 2, 2]
    assert "cannot tell" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "loop",
    [
        "for self.epoch in range(counter[0], 3): train(self.epoch)",
        "while counter[0] < 3 and (epoch := counter[0]) < 3: train(epoch)",
        "for rate in [0.0, 1.0, 2.0][counter[0] :]: train(int(rate))",
    ],
)
def test_rounds_that_look_alike_get_a_warning_in_both_starts(tmp_path, capsys, loop):
    for step in (2, 3):
        start(tmp_path, with_own_counter(loop), leave_at=step)
        warning = capsys.readouterr().err
        assert "run.epochs(N)" in warning
        assert "cannot tell the iterations" in warning


@pytest.mark.parametrize("kind", [str, Path])
@pytest.mark.parametrize("pattern", ["{root}/{name}.npy", "{root}/{name}/data.npy"])
@pytest.mark.parametrize("step", [2, 3])
def test_paths_tell_rounds_apart_also_in_a_moved_folder(tmp_path, kind, pattern, step):
    def body(run, make, root):
        done = run.track(done=[])
        paths = {kind(pattern.format(root=root, name=name)): name for name in "abc"}
        for path in paths:
            if paths[path] in done:
                continue
            for _ in run.batches([0, 1]):
                make(paths[path])
            if not run.is_catching_up:
                done.append(paths[path])

    start(tmp_path, functools.partial(body, root="/old"), leave_at=step)
    assert start(tmp_path, functools.partial(body, root="new/place")) == list("aabbcc")


def temporary_file(folder, text, starts):
    with tempfile.NamedTemporaryFile("w", dir=folder, delete=False) as file:
        file.write(text)
    return file.name


def empty_file(folder, text, starts):
    return temporary_file(folder, "", starts)


def temporary_folder(folder, text, starts):
    path = Path(tempfile.mkdtemp(dir=folder))
    (path / "data").write_text(text)
    return path


def empty_folder(folder, text, starts):
    return tempfile.mkdtemp(dir=folder)


def rotating_slot(folder, text, starts):
    path = folder / f"slot{(ord(text) + starts) % 3}"
    path.write_text(text)
    return path


@pytest.mark.parametrize(
    "stage", [temporary_file, empty_file, temporary_folder, empty_folder, rotating_slot]
)
@pytest.mark.parametrize("step", [2, 3])
def test_copies_under_other_names_are_trained_once(tmp_path, stage, step):
    def body(run, make, starts):
        paths = {stage(tmp_path, name, starts): name for name in "abc"}
        for path in paths:
            for _ in run.batches([0, 1]):
                make(paths[path])

    start(tmp_path / "run", functools.partial(body, starts=0), leave_at=step)
    for starts in (1, 2):
        assert start(tmp_path / "run", functools.partial(body, starts=starts)) == list("aabbcc")


def test_a_checkpoint_without_contents_is_compared_with_its_files(tmp_path, monkeypatch):
    def body(run, make):
        paths = {temporary_file(tmp_path, name, 0): name for name in "abc"}
        for path in paths:
            for _ in run.batches([0, 1]):
                make(paths[path])

    with monkeypatch.context() as patch:
        store_no_contents(patch)
        start(tmp_path / "run", body, leave_at=3)
    assert start(tmp_path / "run", body) == list("aabbcc")


def store(path):
    """Write a folder in which, as in Zarr, only the middle entries have the data."""
    for name in ".zattrs", ".zgroup", "data/0", "x/0", "y/0":
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_text(9 * path.name if "data" in name else "alike")


@pytest.mark.parametrize(
    "create",
    [
        lambda path: path.write_text(path.name),
        lambda path: None,
        Path.touch,
        functools.partial(Path.mkdir, exist_ok=True),
        store,
    ],
    ids=["file", "absent", "empty file", "empty folder", "store"],
)
def test_a_new_file_is_trained_if_the_finished_ones_are_left_out(tmp_path, capsys, create):
    def body(run, make, names):
        for path in [tmp_path / name for name in names]:
            create(path)
            for _ in run.batches([0, 1]):
                make(path.name)

    start(tmp_path / "run", functools.partial(body, names="ab"))
    assert start(tmp_path / "run", functools.partial(body, names="c")) == list("aabbcc")
    assert "it counts as a new one" in capsys.readouterr().err

    start(tmp_path / "inserted", functools.partial(body, names="ac"))
    assert start(tmp_path / "inserted", functools.partial(body, names="abc")) == list("aacc")
    assert "put new files last" in capsys.readouterr().err


def test_a_counter_matches_paths_by_order_as_the_warning_advises(tmp_path):
    def body(run, make):
        paths = [temporary_file(tmp_path, os.urandom(8).hex(), 0) for _ in range(3)]
        for number, _path in enumerate(paths):
            for _ in run.batches([0, 1]):
                make(number)

    start(tmp_path / "run", body, leave_at=3)
    assert start(tmp_path / "run", body) == [0, 0, 1, 1, 2, 2]


def test_a_loop_over_a_pipe_does_not_read_it(tmp_path):
    def body(run, make):
        for path in [f"/dev/fd/{reader}"]:
            for _ in run.batches([0]):
                make(Path(path).read_text())

    reader, writer = os.pipe()
    os.write(writer, b"data")
    os.close(writer)
    assert start(tmp_path, body) == ["data"]
    os.close(reader)


def test_a_loop_over_one_folder_resumes_when_that_is_renamed(tmp_path):
    def body(run, make, roots):
        for _root in roots:
            for batch in run.batches([0, 1, 2]):
                make(batch)

    start(tmp_path, functools.partial(body, roots=["/scratch/job1"]), leave_at=0)
    assert start(tmp_path, functools.partial(body, roots=["/scratch/job2"])) == [0, 1, 2]
