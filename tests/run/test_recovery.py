"""`Run.repeat` among the survivors, with ULFM simulated on thread ranks."""

import json
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.jobs import elastic, job
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.comm.watchdog import timeouts
from hpcai.errors import FolderTaken, RankFailed, RanksLost, StallError
from hpcai.run import recovery
from hpcai.run import steps as steps_module
from hpcai.run.exchange import StepExchange
from hpcai.run.lock import Locks
from tests.support.run.ranks import on_ranks
from tests.support.run.run import lines, saved


class Killed(BaseException):
    pass


@pytest.fixture(autouse=True)
def ulfm(monkeypatch):
    """The test raises RankFailed on all survivors, so nothing has to be revoked or agreed on."""
    monkeypatch.setattr(ThreadTransport, "why_not_elastic", lambda self, grows: "no" * grows)
    monkeypatch.setattr(ThreadTransport, "revoke", lambda self: None)
    monkeypatch.setattr(ThreadTransport, "all_agree", lambda self, is_fine: is_fine)
    monkeypatch.setattr(ThreadTransport, "shrink", lambda self: self.split(0, self.rank))
    monkeypatch.setattr(elastic, "adopt", mock.Mock())
    monkeypatch.setattr(timeouts, "start_watchdog", mock.Mock())
    monkeypatch.setattr(steps_module, "perf_counter", lambda: 7.0)


def survivors_of(ranks, program):
    def mortal(comm):
        try:
            return program(comm)
        except Killed:
            return comm.transport.split(None, 0)

    return [result for result in on_ranks(ranks, mortal) if result is not None]


def fail_after_sum(monkeypatch, number, rank):
    """Let a rank of the first communicator miss the outcome of this sum, counted from 1."""
    real = StepExchange.sum
    outcomes = []

    def failing(exchange, comm):
        outcome = real(exchange, comm)
        if comm.rank == rank:
            outcomes.append(outcome)
            if len(outcomes) == number:
                raise RankFailed("late")
        return outcome

    monkeypatch.setattr(StepExchange, "sum", failing)


@pytest.mark.parametrize("lost, late", [(0, 1), (1, 2), (2, None)])
def test_survivors_go_on_after_the_last_step_that_any_has_ended(
    tmp_path, monkeypatch, capsys, lost, late
):
    fail_after_sum(monkeypatch, 2, late)

    def program(comm):
        with hpcai.Run(tmp_path, comm) as run:
            sizes = run.track(sizes=[])

            def step(number, ranks):
                sizes.append(ranks.size)
                run.log(size=ranks.size)
                if number == 2 and ranks is comm:
                    raise Killed if comm.rank == lost else RankFailed("a rank is gone")

            run.repeat(step, 4, elastic=True)
            with pytest.raises(FolderTaken):
                Locks([tmp_path]).take(0.0)
        elastic.adopt.assert_any_call(comm)
        elastic.adopt.assert_any_call(run.comm)
        timeouts.start_watchdog.assert_any_call(run.comm)
        return sizes

    assert survivors_of(3, program) == [[3, 3, 2, 2]] * 2
    assert [line["size"] for line in lines(tmp_path / "metrics.jsonl")] == [3, 3, 2, 2]
    assert saved(tmp_path) == [4]
    (record,) = json.loads((tmp_path / "summary.json").read_text())["recoveries"]
    assert record.items() >= {"step": 2, "lost": [lost], "of": 3, "ranks": 2}.items()
    assert "recovery" in [line["kind"] for line in lines(tmp_path / "events.jsonl")]
    assert capsys.readouterr().err == f"rank {lost} of 3 failed; 2 go on after step 2, 0 ms later\n"


def test_survivors_that_lack_state_end_as_the_job():
    def step(number, comm):
        raise Killed if comm.rank else RankFailed("a rank is gone")

    def program(comm):
        with hpcai.Run(None, comm) as run:
            run.track(part=hpcai.sharded(np.zeros(1)))
            run.repeat(step)

    with pytest.raises(RanksLost):
        survivors_of(2, program)
    assert elastic.adopt.call_args.args[0].size == 1


@pytest.mark.parametrize(
    "elastic, error, attempts", [(None, StallError, [0, 1, 1, 2, 2]), (False, RankFailed, [0, 1])]
)
def test_each_step_may_stall_once(elastic, error, attempts):
    stall = RankFailed("a stall")
    step = mock.Mock(side_effect=[None, stall, None, stall, stall])
    with pytest.raises(error) as caught, hpcai.Run(None, threads.alone()) as run:
        run.repeat(step, elastic=elastic)
    assert [call.args[0] for call in step.call_args_list] == attempts
    assert not caught.value.everywhere


def test_a_stall_at_the_end_repeats_no_step(tmp_path, monkeypatch, capsys):
    fail_after_sum(monkeypatch, 3, rank=0)
    step = mock.Mock()
    with hpcai.Run(tmp_path, threads.alone()) as run:
        run.repeat(step, 2)
    assert step.call_count == json.loads((tmp_path / "summary.json").read_text())["steps"] == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line == "some ranks stalled, but none failed; 1 goes on after step 2, 0 ms later"


def test_a_checkpoint_that_a_failure_interrupted_is_written_again(tmp_path, monkeypatch):
    with hpcai.Run(tmp_path, threads.alone(), checkpoint_steps=1) as run:
        monkeypatch.setattr(run._job.saver, "save", mock.Mock(side_effect=RankFailed("a stall")))
        run.repeat(mock.Mock(), 2)
    assert saved(tmp_path) == [1, 2]


def test_the_error_of_a_failed_wait_is_kept_alive():
    membership = SimpleNamespace(given_up=[])
    error = RankFailed("a rank is gone")
    assert recovery.survive(membership, mock.Mock(side_effect=[error, 5]), mock.Mock()) == 5
    assert membership.given_up == [error]


def test_a_part_of_the_job_cannot_survive(monkeypatch):
    monkeypatch.setattr(job, "has_all", lambda comm: False)
    assert "expected all ranks of the job" in recovery.why_impossible(threads.alone())
