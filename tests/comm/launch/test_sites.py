"""Starts under the libraries, shells and settings that sites have."""

import os
import pty
import shlex
import subprocess
import sys

import pytest

from tests.support.command import HAS_ULFM, OPEN_MPI, environment, needs_mpirun, run

pytestmark = [pytest.mark.slow, needs_mpirun]

SIZE = shlex.join([sys.executable, "-c", "import hpcai; print('size', hpcai.init().size)"])
STEP = {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "3", "SLURM_PTY_PORT": "1"}

WINDOW = """
import hpcai
comm = hpcai.init()
from mpi4py import MPI
memory = bytearray(b"?")
window = MPI.Win.Create(memory, comm=MPI.COMM_WORLD)
window.Fence()
window.Put(b"!", 1 - comm.rank)
window.Fence()
window.Free()
assert memory == b"!"
"""


@pytest.mark.parametrize("pmi", [{}, {"PMIX_RANK": "0", "PMIX_NAMESPACE": "slurm.pmix.1.0"}])
def test_a_program_in_the_shell_of_srun_has_one_rank(pmi):
    leader, terminal = pty.openpty()
    with open(leader, "wb", buffering=0) as keyboard, open(terminal, "rb") as stdin:
        keyboard.write(f"{SIZE} <{os.devnull}; exit\n".encode())
        variables = environment(**STEP, **pmi)
        out = subprocess.check_output(["sh"], stdin=stdin, env=variables, timeout=100)
    assert out == b"size 1\n"


@pytest.mark.skipif(HAS_ULFM or not OPEN_MPI, reason="needs Open MPI 4.1 with UCX")
def test_windows_use_the_component_of_the_sites_file(tmp_path):
    if environment().get("OMPI_MCA_pml") != "ucx":
        pytest.skip("needs UCX")
    (tmp_path / ".openmpi").mkdir()
    (tmp_path / ".openmpi/mca-params.conf").write_text("btl=self\nosc=ucx\n")
    code, _, err = run(2, program=("-c", WINDOW), HOME=str(tmp_path))
    assert code == 0, err
