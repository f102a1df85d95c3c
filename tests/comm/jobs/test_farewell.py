"""The job waits for a rank that saves while another ends, and not for one that just goes on."""

import pytest

from tests.support import command, saving

pytestmark = [command.needs_mpirun, pytest.mark.slow]

JOBS = {
    "handler in a collective": (2, "exit 85", "all", "handler", 85),
    "handler beside a rank that waits": (3, "exit 85", "all", "handler", 85),
    "handler in a receive": (2, "exit 0", "recv", "handler", 0),
    "handler beside a request": (2, "exit 85", "request", "handler", 85),
    "handler in no call": (2, "exit 143", "none", "handler", 143),
    "Ctrl-C that is handled": (2, "return", "all", "except", 0),
    "finally after a collective": (3, "exit 85", "all", "finally", 85),
    "finally after a request": (2, "exit 0", "async", "finally", 1),
    "finally after a receive": (2, "return", "recv", "finally", 1),
    "finally after a group's call": (3, "exit 85", "group", "finally", 85),
    "exit function": (3, "Ctrl-C", "all", "exit function", 130),
    "exit function in no call": (2, "exit 85", "none", "exit function", 85),
    "thread": (2, "exit 1", "all", "thread", 1),
}


def run(ranks, *arguments, **variables):
    return command.run(ranks, "hpcai", *arguments, program=[saving.__file__], **variables)


@pytest.mark.long_except("handler in a collective-1", "finally after a group's call-3")
@pytest.mark.parametrize("ranks_per_node", ["3", "1"])
@pytest.mark.parametrize("how", JOBS)
def test_the_job_waits_for_a_rank_that_saves(how, ranks_per_node):
    ranks, *arguments, expected_code = JOBS[how]
    code, out, err = run(ranks, *arguments, HPCAI_RANKS_PER_NODE=ranks_per_node)
    assert (code, out) == (expected_code, "saved\n"), err


@pytest.mark.long_except("Ctrl-C-130-no rank is saving")
@pytest.mark.parametrize(
    "end, expected_code, phrase",
    [("Ctrl-C", 130, "no rank is saving"), ("crash", 1, "ZeroDivisionError")],
)
def test_a_failure_does_not_wait_for_a_rank_that_goes_on(end, expected_code, phrase):
    code, out, err = run(2, end, "for ever", "finally")
    assert (code, out) == (expected_code, ""), err
    assert phrase in err


@pytest.mark.long
def test_the_timeout_ends_a_save_that_hangs():
    code, out, err = run(2, "return", "all", "finally", SAVE_S="1000", HPCAI_TIMEOUT_S="5")
    assert (code, out) == (1, ""), err
    assert "rank 1 has ended and waited 5 s for rank 0" in err
    assert "save" in err.partition("in MainThread")[2]
