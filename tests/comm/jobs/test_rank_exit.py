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


@pytest.mark.parametrize("ranks_per_node", ["3", "1"])
@pytest.mark.parametrize("how", JOBS)
def test_the_job_waits_for_a_rank_that_saves(how, ranks_per_node):
    ranks, *arguments, expected_code = JOBS[how]
    code, out, err = run(ranks, *arguments, HPCAI_RANKS_PER_NODE=ranks_per_node)
    assert (code, out) == (expected_code, "saved\n"), err


@pytest.mark.parametrize(
    "end, expected_code, phrase",
    [("Ctrl-C", 130, "no rank is saving"), ("crash", 1, "ZeroDivisionError")],
)
def test_a_failure_does_not_wait_for_a_rank_that_goes_on(end, expected_code, phrase):
    code, out, err = run(2, end, "for ever", "finally")
    assert (code, out) == (expected_code, ""), err
    assert phrase in err


def test_the_timeout_ends_a_save_that_hangs():
    code, out, err = run(2, "return", "all", "finally", SAVE_S="1000", HPCAI_TIMEOUT_S="5")
    assert (code, out) == (1, ""), err
    assert "rank 1 has ended and waited 5 s for rank 0" in err
    assert "save" in err.partition("in MainThread")[2]


CALLS_COMMANDS = """
import contextlib, runpy, sys
import hpcai, hpcai.__main__
from hpcai.comm import ended_peers
from hpcai.tools.predict.cli import main as predict
from hpcai.train.__main__ import main as train

def check(way):
    if ended_peers.state.is_impatient:
        print("the timeout runs after", way)

comm = hpcai.init()
run = sys.argv[1]
arguments = ["--hidden", "4", "--steps", "1", "--run-dir", run]
assert train(arguments) == 0
check("a return")
assert train(["--no-such-option"]) == 2
check("an error")
alone = comm.split(comm.rank)
if comm.rank == 0:
    assert predict([run, "--data", "digits", "--output", f"{run}.csv"], alone) == 0
    check("a command on one rank")
sys.argv[1:] = ["--no-such-option"]
with contextlib.suppress(SystemExit):
    runpy.run_module("hpcai.train", run_name="__main__")
check("runpy")
with contextlib.suppress(SystemExit):
    hpcai.__main__.main(["train", "--no-such-option"])
check("hpcai's main")
assert comm.allreduce(1) == 2
"""

TELLS_AT_EXIT = """
import atexit, sys
atexit.register(lambda: print(sys.modules["hpcai.comm.watchdog.ended_peers"].state.is_impatient))
"""


def test_a_command_that_returns_to_a_script_starts_no_timeout(tmp_path):
    code, out, err = command.run(2, tmp_path / "run", program=["-c", CALLS_COMMANDS])
    assert code == 0, err
    assert "the timeout runs" not in out


@pytest.mark.parametrize("start", ["script", "hpcai train", "hpcai.train"])
def test_a_command_that_is_the_whole_program_ends_within_the_timeout(tmp_path, start):
    (tmp_path / "sitecustomize.py").write_text(TELLS_AT_EXIT)
    program = [command.console_script(), "train"] if start == "script" else ["-m", *start.split()]
    code, out, err = command.run(2, "--no-such-option", program=program, PYTHONPATH=str(tmp_path))
    assert (code, out.count("True")) == (2, 2), err
