"""`Run` around a program's own loop, on thread ranks."""

import json
import os
import signal
import sys
import time
from unittest import mock

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import format, naming
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.worker import WriteTask
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm import threads
from hpcai.errors import CheckpointError, FolderTaken, HpcaiError, Preempted, UsageError
from hpcai.run import lock
from hpcai.run import steps as steps_module
from hpcai.run.queue import signals
from tests.support.command import wait_for
from tests.support.run.ranks import on_ranks
from tests.support.run.run import count, lines, once, saved


def errors_of(ranks, program):
    """Return the one error that all ranks raise."""

    def caught(comm):
        with pytest.raises(HpcaiError) as raised:
            program(comm)
        return raised.value

    errors = on_ranks(ranks, caught)
    assert len({(type(error), str(error)) for error in errors}) == 1
    assert "\n" not in str(errors[0])
    return errors[0]


def test_a_run_continues_on_other_ranks(tmp_path, capsys):
    assert count(tmp_path, 2, 3) == once(3)
    assert count(tmp_path, 3, 8) == once(8)
    assert count(tmp_path, 1, 8) == once(8)
    assert [line["step"] for line in lines(tmp_path / "metrics.jsonl")] == [*range(1, 9)]
    assert capsys.readouterr().err.splitlines() == [
        "continuing after step 3 of 8",
        "continuing after step 8 of 8",
    ]
    assert json.loads((tmp_path / "summary.json").read_text())["ranks"] == 3, (
        "the start that made no step keeps the summary"
    )


def test_each_event_has_its_kind_its_unix_time_and_its_step(tmp_path):
    began = time.time()
    count(tmp_path, 3, 11, checkpoint_steps=4)
    events = lines(tmp_path / "events.jsonl")
    assert {"begin", "checkpoint"} <= {event["kind"] for event in events}
    assert all(began <= event["at"] <= time.time() for event in events)
    assert all(0 <= event["step"] <= 11 for event in events)


def test_checkpoints_come_by_steps_and_at_the_end(tmp_path):
    count(tmp_path, 3, 11, checkpoint_steps=4, keep_checkpoints=9)
    assert saved(tmp_path) == [4, 8, 11]
    assert [
        line["saved"] for line in lines(tmp_path / "events.jsonl") if line["kind"] == "checkpoint"
    ][-1] == 11


@pytest.mark.parametrize(
    "settings, steps",
    [
        ({"checkpoint_minutes": 2.5}, [3, 6, 9, 11]),
        ({"checkpoint_minutes": None}, [11]),
        ({}, [10, 11]),
    ],
)
def test_checkpoints_come_by_minutes(tmp_path, monkeypatch, settings, steps):
    clock = [0.0]
    monkeypatch.setattr(steps_module, "monotonic", lambda: clock[0])

    def a_minute_passes(run, step):
        clock[0] += 60

    count(tmp_path, 1, 11, a_minute_passes, keep_checkpoints=9, **settings)
    assert saved(tmp_path) == steps


def test_any_rank_may_ask_for_a_checkpoint_or_the_end(tmp_path):
    def asks(run, step):
        if run.comm.rank == 2 and step == 1:
            run.request_checkpoint()
        if run.comm.rank == 1 and step == 5:
            run.request_stop()

    assert count(tmp_path, 3, None, asks) == once(6)
    assert saved(tmp_path) == [2, 6]


@pytest.mark.parametrize("vote, code", [(signals.LEAVE, 85), (signals.INTERRUPT, 130)])
def test_one_ranks_signal_ends_all_with_a_checkpoint(tmp_path, vote, code):
    def program(comm):
        with hpcai.Run(tmp_path, comm) as run:
            counts = run.track(counts=np.zeros(20, np.int64))
            for step in run.steps(9):
                counts[step] += 1
                run._job.votes[vote] = comm.rank == 1 and step == 3

    error = errors_of(3, program)
    assert (type(error), error.exit_code) == (Preempted, code)
    assert "a checkpoint at step 4." in str(error)
    assert "resume='auto'" in str(error)
    assert lines(tmp_path / "events.jsonl")[-1]["saved"] == 4
    assert count(tmp_path, 2, 9) == once(9)


@pytest.mark.parametrize("when", ["before the steps", "in a step"])
def test_a_real_signal_counts_and_handlers_are_restored(tmp_path, when):
    before = [
        signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGTERM, signal.SIGINT)
    ]

    def program():
        with hpcai.Run(tmp_path, threads.alone()) as run:
            if when == "before the steps":
                os.kill(os.getpid(), signal.SIGTERM)
            for _ in run.steps(9):
                if when == "in a step":
                    os.kill(os.getpid(), signal.SIGUSR1)

    cause = "SIGUSR1" if when == "in a step" else "SIGTERM"
    with pytest.raises(Preempted, match=rf"^{cause} stopped the run.* at step 1\."):
        program()
    assert [
        signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGTERM, signal.SIGINT)
    ] == before
    with hpcai.Run(tmp_path, threads.alone()) as run:
        assert list(run.steps(3)) == [1, 2], "the next run of the process does not see the signal"


def test_a_chosen_signal_stops_the_run(tmp_path):
    run = hpcai.Run(tmp_path, threads.alone(), signals=["WINCH"])
    with pytest.raises(Preempted, match=r"^SIGWINCH stopped the run.* at step 1\."), run:
        for _ in run.steps(9):
            signal.raise_signal(signal.SIGWINCH)  # without a handler it does not end pytest


def test_steps_may_be_taken_in_parts(tmp_path):
    def program(comm, epochs):
        with hpcai.Run(tmp_path, comm) as run:
            made = run.track(made=[])
            for epoch in range(epochs):
                for step in run.steps(3 * (epoch + 1)):
                    made.append([epoch, step])
        return made

    on_ranks(2, lambda comm: program(comm, 2))
    assert on_ranks(1, lambda comm: program(comm, 3)) == [[[step // 3, step] for step in range(9)]]


def test_epochs_that_each_count_from_0_are_refused(tmp_path):
    def program(comm):
        with hpcai.Run(tmp_path, comm) as run:
            for _ in range(3):
                list(run.steps(5))

    for _ in ("fresh", "resumed"):
        assert "more than the 5 of the call before, got 5" in str(errors_of(2, program))


def test_state_that_drifts_apart_is_refused_after_the_first_step(tmp_path):
    made = []

    def program(comm):
        with hpcai.Run(tmp_path, comm) as run:
            statistics = run.track(statistics=np.zeros(2))
            for step in run.steps(100):
                statistics += comm.rank
                made.append(step)

    assert str(errors_of(2, program)).startswith("statistics: expected the same")
    assert made == [0, 0]


@pytest.mark.slow
def test_a_module_to_be_averaged_must_begin_alike(tmp_path):
    torch = pytest.importorskip("torch")

    def program(comm):
        model = torch.nn.BatchNorm1d(2)
        model.bias.data += comm.rank
        with hpcai.Run(tmp_path, comm) as run:
            run.track(count=0, model=hpcai.per_rank(model, merge="mean"))

    assert str(errors_of(2, program)).startswith("model.bias: expected the same")


def test_repeat_calls_the_function_with_the_communicator(tmp_path):
    def program(comm):
        with hpcai.Run(tmp_path, comm) as run:
            run.track(total=0.0)
            run.repeat(lambda step, ranks: run.track(total=run["total"] + step * ranks.size), 4)
            return run["total"]

    assert on_ranks(2, program) == [12.0, 12.0]


def test_a_restored_value_that_the_program_does_not_take_is_an_error(tmp_path):
    def program(comm, steps):
        with hpcai.Run(tmp_path, comm) as run:
            total = 0.5
            run.track(total=total)
            for _ in run.steps(steps):
                total += 1
                run.track(total=total)

    on_ranks(2, lambda comm: program(comm, 3))
    assert "write `total = run.track(total=total)`" in str(
        errors_of(2, lambda comm: program(comm, 6))
    )
    with hpcai.Run(tmp_path, threads.alone()) as run:
        run.track(total=0.5)
        run.repeat(lambda step, comm: run.track(total=run["total"] + 1), 6)
        assert run["total"] == 6.5


def test_logged_values_are_means_over_the_ranks_that_log_them(tmp_path):
    def program(comm):
        with hpcai.Run(tmp_path, comm) as run:
            for step in run.steps(4):
                run.log(loss=np.float32(comm.rank + step))
                if comm.rank == 2 and step % 2:
                    run.log(**{"test/accuracy": np.array([0.5])})
                    run.log(**{"test/accuracy": 1})
                if step == 3:
                    run.log(norm=float("nan"))
            run.log(final=comm.rank)

    on_ranks(3, program)
    records = lines(tmp_path / "metrics.jsonl")
    assert [record["loss"] for record in records] == [1, 2, 3, 4]
    assert [record.get("test/accuracy") for record in records] == [None, 0.75, None, 0.75]
    assert records[-1]["not_finite"] == {"norm": "nan"}
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["metrics"] == {"loss": 4, "test/accuracy": 0.75, "norm": None, "final": 1}


@pytest.mark.parametrize(
    "values, message",
    [
        ({"loss": "0.5"}, "a number for loss, got '0.5'"),
        ({"loss": None}, "a number for loss, got None"),
        ({"loss": 1j}, "a number for loss"),
        ({"loss": np.zeros(3)}, r"a number for loss, got an array \(3,\)"),
        ({"step": 1}, "other than step"),
        ({'a"}, {"b': 1}, "letters, digits"),
    ],
)
def test_log_refuses_what_is_no_number_or_no_name(values, message):
    with hpcai.Run(None, threads.alone()) as run, pytest.raises(UsageError, match=message):
        run.log(**values)


def test_a_name_for_each_step_is_refused():
    def program(comm):
        with hpcai.Run(None, comm) as run:
            for step in run.steps(200):
                run.log(**{f"loss_{step}": 1.0})

    assert "at most 100 names in a run, got 101" in str(errors_of(2, program))


@pytest.mark.parametrize("per_node", [1, 3, 4])
def test_a_step_costs_one_collective(tmp_path, monkeypatch, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))

    def program(comm):
        calls = []
        with hpcai.Run(tmp_path, comm) as run:
            run.track(x=np.zeros(3))
            for _ in run.steps(8):
                calls.append(comm.calls)
                run.track(x=np.ones(3))
                run.log(loss=1.0, lr=0.1)
        return set(np.diff(calls[1:]).tolist())

    assert on_ranks(4, program) == [{1}] * 4


def test_sinks_get_the_events_on_rank_0(tmp_path):
    class Kept:
        events = []

        def open(self, about):
            self.events.append("open")

        def event(self, event):
            self.events.append((event.kind, event.step, event.values.get("loss")))

        def close(self):
            self.events.append("close")

    count(tmp_path, 3, 2, lambda run, step: run.log(loss=step), sinks=[Kept()])
    assert Kept.events == [
        "open",
        ("step", 1, 0),
        ("step", 2, 1),
        ("checkpoint", 2, None),
        ("end", 2, None),
        "close",
    ]


def test_an_error_of_the_program_is_an_event_and_frees_the_folder(tmp_path):
    def fails(run, step):
        if step == 5:
            raise ZeroDivisionError("mine")

    with pytest.raises(ZeroDivisionError):
        count(tmp_path, 1, 9, fails, checkpoint_steps=2)
    assert lines(tmp_path / "events.jsonl")[-1]["error"] == "ZeroDivisionError"
    assert count(tmp_path, 2, 9) == once(9)
    assert [line["step"] for line in lines(tmp_path / "metrics.jsonl")] == [*range(1, 10)]


def test_never_moves_an_earlier_run_aside_and_leaves_other_files(tmp_path, capsys):
    count(tmp_path, 1, 5)
    (tmp_path / "config.json").write_text("mine")
    assert count(tmp_path, 2, 2, resume="never") == once(2)
    assert (saved(tmp_path), saved(tmp_path / "previous-1")) == ([2], [5])
    assert (tmp_path / "config.json").read_text() == "mine"
    assert "start it with resume='auto'" in capsys.readouterr().err


def test_an_older_checkpoint_is_resumed_by_its_path(tmp_path, capsys):
    count(tmp_path, 1, 6, checkpoint_steps=3)
    made = []
    count(
        tmp_path,
        1,
        5,
        lambda run, step: made.append(step),
        resume=tmp_path / "checkpoints" / naming.name_of(3),
    )
    assert made == [3, 4]
    assert "1 later checkpoint was moved" in capsys.readouterr().err
    assert saved(tmp_path) == [3, 5]


def test_a_url_gets_only_checkpoints(tmp_path, monkeypatch, capsys):
    pytest.importorskip("fsspec")
    monkeypatch.chdir(tmp_path)
    url = f"memory://{tmp_path.name}/run"
    count(url, 2, 3)
    assert count(url, 3, 5) == once(5)
    assert count(url, 1, 2, resume="never") == once(2)
    assert capsys.readouterr().err.count(" moved ") == 1
    assert not list(tmp_path.iterdir())


def test_no_folder_writes_nothing_and_leaves_signals_alone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = signal.getsignal(signal.SIGTERM)
    with hpcai.Run(None, threads.alone()) as run:
        assert [signal.getsignal(signal.SIGTERM) for _ in run.steps(2)] == [before] * 2
    assert not list(tmp_path.iterdir())


def steps_on_one_rank(run):
    if run.comm.rank == 0:
        list(run.steps(9))


def track_in_a_step(run):
    for _ in run.steps(9):
        run.track(late=np.zeros(1))


def steps_within_steps(run):
    for _ in run.steps(9):
        for _ in run.steps(9):
            pass


WRONG_USES = {
    "steps on one rank": (
        steps_on_one_rank,
        "'steps(9)' on rank 0 and 'the end of its with block' on rank 1",
    ),
    "other totals": (
        lambda run: run.steps(9 + run.comm.rank),
        "'steps(9)' on rank 0 and 'steps(10)' on rank 1",
    ),
    "other names": (
        lambda run: run.track(**{f"x{run.comm.rank}": np.zeros(1)}),
        "'track(x0)' on rank 0 and 'track(x1)'",
    ),
    "a late name": (track_in_a_step, "new names before a loop, got late"),
    "no name": (lambda run: run.track(), "state by name"),
    "a total that is no integer": (lambda run: run.steps(1e4), "total: expected an integer"),
    "a bad total on one rank": (
        lambda run: run.steps(9 if run.comm.rank else -1),
        "'steps(-1)' on rank 0",
    ),
    "no function": (lambda run: run.repeat(9), "expected a function"),
    "elastic without ULFM": (lambda run: run.repeat(print, 9, elastic=True), "elastic: "),
    "elastic on one rank": (
        lambda run: run.repeat(print, 9, elastic=False if run.comm.rank else None),
        "elastic: expected the same",
    ),
    "steps within steps": (steps_within_steps, "within a step"),
}


@pytest.mark.parametrize("use", WRONG_USES)
def test_wrong_use_is_one_line_on_all_ranks_and_leaves_the_checkpoints(tmp_path, use):
    count(tmp_path, 1, 3)
    wrong, message = WRONG_USES[use]

    def program(comm):
        with hpcai.Run(tmp_path, comm) as run:
            run.track(counts=np.zeros(20, np.int64))
            wrong(run)

    error = errors_of(2, program)
    assert isinstance(error, UsageError)
    assert message in str(error)
    assert saved(tmp_path) == [3]
    format.open_checkpoint(LocalStore(tmp_path / "checkpoints"), naming.name_of(3)).check()


def test_a_second_run_in_the_folder_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(lock, "PATIENCE_S", 0.0)
    with hpcai.Run(tmp_path, threads.alone()) as run:
        error = errors_of(2, lambda comm: hpcai.Run(tmp_path, comm).__enter__())
        assert list(run.steps(2)) == [0, 1]
    assert isinstance(error, FolderTaken)
    assert str(error).endswith("give another run_dir")


def test_a_run_of_the_trainer_is_not_taken_for_ones_own(tmp_path):
    hpcai.fit("softmax", "digits", steps=1, run_dir=tmp_path, comm=threads.alone())
    with pytest.raises(CheckpointError, match="got a run of hpcai.train"):
        count(tmp_path, 1, 3)
    assert saved(tmp_path) == [1]


@pytest.mark.parametrize(
    "settings, message",
    [
        ({"run_dir": ""}, "run_dir: expected a folder"),
        ({"run_dir": 3}, "run_dir: expected a folder"),
        ({"run_dir": "a/checkpoints/step-000000003"}, "the folder above"),
        ({"run_dir": "a\0"}, "run_dir: expected a folder"),
        ({"run_dir": None, "checkpoint_dir": "a"}, "run_dir: expected a folder"),
        ({"checkpoint_dir": 3}, "checkpoint_dir: expected a path"),
        ({"metrics_file": ""}, "metrics_file: expected a path"),
        ({"quiet": "no"}, "quiet: expected"),
        ({"signals": ["TERM", "NONE"]}, "signals: expected a list"),
        ({"resume": True}, "resume: expected 'requeue'"),
        ({"checkpoint_steps": 0}, "checkpoint_steps: expected an integer from 1"),
        ({"checkpoint_minutes": float("nan")}, "checkpoint_minutes: expected a number above 0"),
        ({"keep_checkpoints": 0}, "keep_checkpoints"),
        ({"signals": "TERM"}, "signals: expected a list"),
        ({"signals": [signal.SIGKILL]}, "signals: expected a list"),
        ({"metrics_port": 70000}, "metrics_port: expected a port"),
        ({"metrics_textfile": "a.txt"}, "ends in .prom"),
        ({"sinks": print}, "sinks"),
    ],
)
def test_bad_settings_are_refused_by_name(settings, message):
    with pytest.raises(UsageError, match=message):
        hpcai.Run(**{"run_dir": "unused", "comm": threads.alone(), **settings})


def test_ranks_must_name_the_same_folder(tmp_path):
    error = errors_of(2, lambda comm: hpcai.Run(tmp_path / str(comm.rank), comm).__enter__())
    assert "run_dir: expected the same on all ranks" in str(error)


def test_calls_need_an_open_run(tmp_path):
    run = hpcai.Run(tmp_path, threads.alone())
    for call in (lambda: run.steps(1), lambda: run.track(x=1), lambda: run.log(x=1)):
        with pytest.raises(UsageError, match="outside its block"):
            call()
    with run:
        pass
    with pytest.raises(UsageError, match="entered before"):
        run.__enter__()


def test_nan_does_not_push_out_the_last_good_checkpoint(tmp_path, capsys):
    def program(comm, total):
        with hpcai.Run(tmp_path, comm, checkpoint_steps=2) as run:
            weights = run.track(weights=np.ones(3))
            for step in run.steps(total):
                weights[-1] *= np.nan if step == 4 else 2

    on_ranks(3, program, 10)
    assert saved(tmp_path) == [4, 8, 10]
    on_ranks(1, program, 14)
    assert saved(tmp_path) == [4, 12, 14]
    assert capsys.readouterr().err.count("weights has a NaN after step") == 1


def test_a_batch_before_its_step_is_refused(tmp_path):
    np.save(tmp_path / "x.npy", np.arange(10))

    def program(comm, order):
        loader = hpcai.data.loader(tmp_path / "x.npy", 4, comm, workers=0)
        with hpcai.Run(tmp_path / "run", comm) as run:
            run.track(loader=loader)
            return len(list(zip(*[run.steps(4), loader.endless()][::order], strict=False)))

    assert "zip(run.steps(...), loader.endless())" in str(
        errors_of(2, lambda comm: program(comm, -1))
    )
    assert on_ranks(2, program, 1) == [4, 4]


def test_a_signal_in_a_last_step_ends_the_next_steps(tmp_path):
    def program():
        with hpcai.Run(tmp_path, threads.alone()) as run:
            for epoch in range(5):
                for step in run.steps(epoch + 1):
                    if step == 1:
                        os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(Preempted, match=r"a checkpoint at step 2\."):
        program()


@pytest.mark.parametrize("when", ["in the last step", "after the steps"])
def test_a_late_signal_ends_the_next_run(tmp_path, when):
    with hpcai.Run(tmp_path / "first", threads.alone()) as run:
        for _ in run.steps(1):
            if when == "in the last step":
                os.kill(os.getpid(), signal.SIGTERM)
        if when == "after the steps":
            os.kill(os.getpid(), signal.SIGTERM)
    with (
        pytest.raises(Preempted, match=r"^SIGTERM stopped the run.* at step 1\."),
        hpcai.Run(tmp_path / "second", threads.alone()) as run,
    ):
        list(run.steps(9))


@pytest.mark.parametrize("code, steps", [(None, [6]), (3, [])])
def test_only_a_clean_exit_in_a_step_saves(tmp_path, code, steps):
    with pytest.raises(SystemExit):
        count(tmp_path, 1, 9, lambda run, step: step == 5 and sys.exit(code))
    assert saved(tmp_path) == steps


@pytest.mark.slow
def test_one_rank_may_work_beyond_the_timeout_after_the_steps(tmp_path):
    def program(comm):
        with hpcai.Run(tmp_path, comm) as run:
            list(run.steps(1))
            comm.limit_waits(1.0)
            if comm.rank == 0:
                time.sleep(1.5)
        return comm.transport.timeout_s

    assert on_ranks(2, program) == [1.0, 1.0]


def test_only_rank_0_prints(capsys):
    count(None, 3, 1, lambda run, step: run.print("rank", run.comm.rank))
    assert capsys.readouterr().out == "rank 0\n"


def test_the_least_settings_and_signals_in_any_spelling_are_taken():
    least = {"checkpoint_steps": 1, "checkpoint_minutes": 0.01, "keep_checkpoints": 1}
    run = hpcai.Run(None, threads.alone(), signals=[signal.SIGHUP, "sigusr2", "TERM"], **least)
    assert run._job.settings.signals == ("HUP", "USR2", "TERM")


def test_a_commands_errors_name_flags_and_are_those_of_all_ranks():
    with pytest.raises(UsageError, match="^--metrics-port") as caught:
        hpcai.Run(None, threads.alone(), metrics_port=-1, as_command=True)
    assert caught.value.everywhere


def test_a_known_name_gets_a_new_value_before_the_steps():
    with hpcai.Run(None, threads.alone()) as run:
        assert [run.track(a=1), run.track(a=2), run.track(b=3, a=4)] == [1, 2, (3, 4)]


def test_stopped_steps_go_on_to_the_same_total(tmp_path):
    with hpcai.Run(tmp_path, threads.alone(), keep_checkpoints=9) as run:
        assert list(run.steps(0)) == []
        run.request_stop()
        assert [list(run.steps(total)) for total in (3, 3, 4)] == [[0], [1, 2], [3]]
        assert len(lines(tmp_path / "metrics.jsonl")) == 4
    events = lines(tmp_path / "events.jsonl")
    assert [line["saved"] for line in events if "saved" in line] == saved(tmp_path) == [1, 3, 4]


def test_a_checkpoint_is_completed_and_reported_while_the_steps_go_on(tmp_path):
    sink = mock.Mock(["open", "event", "close"])
    with hpcai.Run(tmp_path, threads.alone(), sinks=[sink]) as run:
        run.request_checkpoint()
        for step in run.steps(4):
            if step in (1, 2):  # the shard is written, and then the manifest
                wait_for(run._job.votes.any)
    events = [call.args[0] for call in sink.event.call_args_list]
    reports = [(event.step, event.values) for event in events if event.kind == "checkpoint"]
    assert reports == [(3, {"saved": 1}), (4, {"saved": 4})]


def test_room_for_checkpoints_is_checked_once_and_only_if_steps_are_left(tmp_path):
    with mock.patch.object(CheckpointWriter, "require_possible") as require:
        for _ in ("fresh", "resumed"):
            with hpcai.Run(tmp_path, threads.alone()) as run:
                list(run.steps(1))
                list(run.steps(2))
    require.assert_called_once_with(mock.ANY, 3)


def test_a_failing_run_waits_for_its_writer_and_restores_the_handlers(tmp_path, monkeypatch):
    before = signal.getsignal(signal.SIGINT)
    ends_within = mock.Mock()

    def fails(step):
        if step == 1:
            monkeypatch.setattr(WriteTask, "ends_within", ends_within)
            raise ZeroDivisionError

    run = hpcai.Run(tmp_path, threads.alone(), checkpoint_steps=1)
    with pytest.raises(ZeroDivisionError), run:
        list(map(fails, run.steps()))
    assert ends_within.call_count == 3  # for the shard, the manifest and the thread's end
    assert signal.getsignal(signal.SIGINT) is before
