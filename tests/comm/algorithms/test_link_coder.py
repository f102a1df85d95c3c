"""The frames in which lossless coding sends a schedule's messages, and when it does."""

import itertools
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.executors.lossless import LinkCoder
from hpcai.comm.executors.lossless_choice import CodingChoice, Trial


@pytest.mark.parametrize("offset", [0, 1], ids=["aligned", "unaligned"])
@pytest.mark.parametrize("nbytes, itemsize", [(400, 4), (402, 4), (402, 2)])
def test_bytes_arrive_unchanged_whatever_the_guess_of_their_itemsize(nbytes, itemsize, offset):
    sent = np.random.default_rng(0).integers(0, 256, offset + nbytes, np.uint8)[offset:]
    received = np.zeros(offset + nbytes, np.uint8)[offset:]

    def program(comm):
        coder = LinkCoder(comm.transport)
        if comm.rank == 0:
            comm.barrier()
            coder.send(0, sent, 1, 0, itemsize).wait()
            comm.barrier()
            return
        pending = coder.receive(0, received, 0, 0)
        assert not pending.done()
        comm.barrier()
        comm.barrier()
        assert pending.done()
        pending.wait()

    threads.run(2, program)
    np.testing.assert_array_equal(received, sent)


@pytest.mark.parametrize("is_automatic, text", [(False, "on (HPCAI_LOSSLESS=1)"), (True, "off")])
def test_before_a_trial_coding_is_on_only_if_the_user_asks_for_it(is_automatic, text):
    choice = CodingChoice(LinkCoder(threads.alone().transport), 64, is_automatic)
    assert str(choice) == text
    assert choice.codes(64) != is_automatic
    assert not choice.codes(63)


def test_the_coder_counts_whole_frames_and_reuses_their_memory():
    coder = LinkCoder(SimpleNamespace(send=lambda frame, to, lane: frame))
    frames = [coder.send(0, np.ones(n, np.uint8), 1, 0, 4) for n in (400, 800, 800)]
    assert (coder.plain_bytes, coder.hidden_bytes) == (2000, 0)
    assert coder.coded_bytes == sum(map(len, frames))
    assert np.shares_memory(*frames[1:])


def choices(calls, trial=0.5, coded=500, hidden=0):
    """Return the lengths of the coded and plain phases in turn, and the calls with a trial.

    A call sends 1,000 bytes as `coded`, and a trial as 500.
    """
    coder = LinkCoder(threads.alone().transport)
    choice = CodingChoice(coder, 64, is_automatic=True)
    were_coded = []
    trials = []

    def send(coded, hidden):
        coder.plain_bytes += 1000
        coder.coded_bytes += coded
        coder.hidden_bytes += hidden

    def run_trial():
        trials.append(len(were_coded))
        send(500, 0)
        return Trial(1000, plain_s=2.0, coded_s=2 * trial)

    for _ in range(calls):
        if choice.is_due:
            choice.update(coder.transport, run_trial)
        were_coded.append(choice.codes(1000))
        if were_coded[-1]:
            send(coded, hidden)
        choice.count(1000)
    return [len(list(phase)) for _, phase in itertools.groupby(were_coded)], trials


@pytest.mark.parametrize("trial, trials", [(0.94, [0, 8192]), (0.95, [0, 256, 2048, 8192])])
def test_a_declined_codec_is_tried_again_sooner(trial, trials):
    assert choices(8200, trial) == ([8200], trials)


@pytest.mark.parametrize(
    "named, phases",
    [
        ({"coded": 949}, [300]),
        ({"coded": 951}, [1, 61, 1, 61]),
        ({"trial": 0.75, "coded": 750}, [1, 61, 1]),
        ({"hidden": 749}, [300]),  # a gain of 0.45 on a quarter pays for 0.15 on the rest
        ({"hidden": 751}, [129, 2039, 129, 1]),
    ],
)
def test_coding_pauses_unless_it_saves_more_than_it_costs(named, phases):
    assert choices(sum(phases), **named) == (phases, [0])
