"""Programs that use communicators beside what Python and mpi4py offer: each ends well, or with
words that help.
"""

import pytest

from tests.support.command import needs_mpirun, run

pytestmark = [needs_mpirun, pytest.mark.slow]

ENDS_WELL = {
    "communicators are dropped": """
import hpcai, numpy as np
comm = hpcai.init()
for i in range(2100):  # MPICH has 2,048 at a time
    assert comm.split(comm.rank).size == 1
for i in range(30):
    outer = comm.split(0)
    group = outer.group([1, 0]) if i % 2 else outer.split(0)
    assert group.allreduce(np.ones(3), out='new')[0] == 2
""",
    "MPI is left for us to start": """
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
import hpcai
assert hpcai.init().allgather_object(1) == [1, 1]
""",
    "the program ends MPI": """
from mpi4py import MPI
import hpcai
hpcai.init().barrier()
MPI.Finalize()
""",
    "a daemon thread made the calls": """
import hpcai, threading, time
def work():
    hpcai.init().barrier()
    done.set()
    time.sleep(1000)
done = threading.Event()
threading.Thread(target=work, daemon=True).start()
done.wait()
""",
}

ENDS_WITH_WORDS = {
    "a signal handler ends a call": (
        """
import hpcai, signal, time
def late(*signal):
    raise TimeoutError("late")
comm = hpcai.init()
if comm.rank:
    time.sleep(1)
    comm.allgather_object(1)
    comm.barrier()
else:
    signal.signal(signal.SIGALRM, late)
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    try:
        comm.allgather_object(1)
    except TimeoutError:
        comm.barrier()
""",
        2,
        "UsageError: barrier after TimeoutError: late; that ended allgather_object half-way",
    ),
    "a call comes after the end": (
        """
import atexit, hpcai
atexit.register(lambda: hpcai.init().split(0))
hpcai.init().barrier()
""",
        0,
        "UsageError: split after this rank has told the others that its program ends",
    ),
    "MPI has ended": (
        """
from mpi4py import MPI
MPI.Finalize()
import hpcai
hpcai.init()
""",
        1,
        "LaunchError: MPI has ended in this process and cannot start again",
    ),
    "some ranks train with a wrong option": (
        """
import hpcai, numpy as np
comm = hpcai.init()
alone = comm.split(comm.rank)
if comm.rank:
    hpcai.fit("mlp", (np.ones((9, 2)), np.arange(9) % 2), alone, lr=-1)
comm.barrier()
""",
        2,
        "UsageError: lr: expected a number above 0",
    ),
}


@pytest.mark.parametrize("shared", ["0", "1"])
@pytest.mark.parametrize("name", ENDS_WELL)
def test_where(name, shared):
    code, out, err = run(2, program=("-c", ENDS_WELL[name]), HPCAI_NODE=shared, PYTHONPATH="")
    assert (code, out, err) == (0, "", "")


@pytest.mark.parametrize("shared", ["0", "1"])
@pytest.mark.parametrize("name", ENDS_WITH_WORDS)
def test_the_error_names_its_location(name, shared):
    program, expected_code, words = ENDS_WITH_WORDS[name]
    code, _, err = run(2, program=("-c", program), HPCAI_NODE=shared, PYTHONPATH="")
    assert code == expected_code, err
    assert words in err
