"""Signals become votes."""

import signal

import pytest

from hpcai.comm import threads
from hpcai.run.queue import signals
from hpcai.run.run import Run


def test_the_first_ctrl_c_votes_and_the_second_leaves(tmp_path, capsys):
    job = Run(tmp_path, threads.alone())._job
    with job.voting():
        signal.raise_signal(signal.SIGINT)
        assert (job.votes[signals.INTERRUPT], job.votes.sum()) == (1, 1)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
    assert capsys.readouterr().err.count("Ctrl-C again exits at once") == 1


def votes_at_start(name):
    votes = signals.no_votes()
    with signals.recording([name]), signals.voting(votes, [name], speaks=False):
        return votes[signals.LEAVE]


def test_a_signal_that_a_command_has_recorded_counts_for_its_run():
    with signals.recording(["USR1"]):
        signal.raise_signal(signal.SIGUSR1)
        assert votes_at_start("USR1") == 1
    assert votes_at_start("USR1") == 0


@pytest.mark.parametrize("name, first", [("USR1", 1), ("TERM", 0)])
def test_a_late_signal_counts_once_if_the_next_run_listens_to_it(name, first):
    signals.pass_on(signals.no_votes() + 1, ["USR1"])
    assert [votes_at_start(name), votes_at_start("USR1")] == [first, 0]
