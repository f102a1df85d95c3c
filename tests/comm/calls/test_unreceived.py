"""`send` warns when its copies pile up, and its messages end before MPI does."""

import pytest

from tests.support import command

pytestmark = [command.needs_mpirun, pytest.mark.slow]

OVER_TCP = {
    "HPCAI_RANKS_PER_NODE": "1",
    "MPIR_CVAR_NOLOCAL": "1",
    "MPIR_CVAR_CH4_NETMOD": "ofi",
    "FI_PROVIDER": "tcp",
    "FI_TCP_IFACE": "lo",
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "tcp,self",
    "OMPI_MCA_btl_tcp_if_include": "lo",
}

PRODUCER = """
import sys, numpy as np, hpcai
comm = hpcai.init()
frame = np.ones(1 << 19)
for burst in map(int, sys.argv[1:]):
    for frame[0] in range(burst * (comm.rank == 0)):
        comm.send(frame, 1)
    comm.barrier()
    for number in range(burst * (comm.rank == 1)):
        comm.recv(frame, 0)
        assert frame[0] == number
    comm.barrier()
"""


@pytest.mark.parametrize("bursts, warnings", [((25, 25, 25), 0), ((45, 45), 1)])
def test_copies_above_the_budget_are_warned_of_once(bursts, warnings):
    code, _, err = command.run(2, *bursts, program=("-c", PRODUCER))
    assert code == 0, err
    assert err.count("that rank 1 did not receive") == warnings
    assert err.count("comm.isend(x, to).wait()") == warnings


RESULT = """
import time, numpy as np, hpcai
from mpi4py import MPI
comm = hpcai.init({start})
x = np.full(1_000_000, float(comm.rank))
if comm.rank == 1:
    comm.send(x, 0)
else:
    time.sleep(1)
    comm.recv(x, 1)
    print(int(x.sum()))
{end}
"""
STARTS = ["", "MPI.COMM_WORLD"]
ENDS = ["MPI.Finalize()", "comm.rank and MPI.Finalize()", ""]


@pytest.mark.parametrize("variables", [{}, OVER_TCP], ids=["node", "tcp"])
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("start", STARTS)
def test_a_late_receiver_gets_the_last_message(start, end, variables):
    program = RESULT.format(start=start, end=end)
    code, out, err = command.run(2, program=("-c", program), **variables)
    assert (code, out) == (0, "1000000\n"), err


@pytest.mark.parametrize("senders", [1, 4])
@pytest.mark.parametrize("start", STARTS)
def test_a_message_that_nobody_receives_does_not_keep_the_job(start, senders):
    program = (
        f"import hpcai, numpy; from mpi4py import MPI; comm = hpcai.init({start})\n"
        f"for to in range(4 * (comm.rank < {senders})): comm.send(numpy.ones(1 << 20), to)\n"
        "MPI.Finalize()"
    )
    code, _, err = command.run(4, program=("-c", program))
    assert code == 0, err


@pytest.mark.skipif(command.OPEN_MPI, reason="its launcher ends all ranks")
def test_an_error_after_finalize_lets_another_rank_save():
    program = RESULT.format(
        start="", end="MPI.Finalize(); time.sleep(2 / (1 - comm.rank)); print(0)"
    )
    assert command.run(2, program=("-c", program))[:2] == (1, "1000000\n0\n")


@pytest.mark.parametrize(
    "lines, expected",
    [
        ("comm.rank or comm.barrier()\nMPI.Finalize()", "RankMismatch"),
        ("MPI.Finalize()\ncomm.barrier()", "after MPI.Finalize()"),
        ("try:\n 1 / comm.rank\n comm.barrier()\nfinally:\n MPI.Finalize()", "ZeroDivisionError"),
        ("try:\n 1 / (1 - comm.rank)\n comm.barrier()\nfinally:\n MPI.Finalize()", "ZeroDivision"),
    ],
)
def test_errors_around_finalize_are_reported(lines, expected):
    program = f"import hpcai\nfrom mpi4py import MPI\ncomm = hpcai.init()\n{lines}"
    code, _, err = command.run(2, program=("-c", program))
    assert code != 0
    assert expected in err
