"""MPI gets GPU addresses by HPCAI_GPU_MPI=1, after the doctor's trial, or if the library says on
all ranks that it is CUDA-aware and then passes a proof.
"""

import json
import os
import subprocess
from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from hpcai.comm.gpu import mpi_aware
from hpcai.comm.transport.mpi import abi
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.gpu_ranks import needs_kernels
from tests.support.command import needs_mpirun, run

QUERY = b"""
#include <stdlib.h>
int MPIX_Query_cuda_support(void) { return !getenv("SAYS_NO"); }
"""

DIRECT = {"allreduce": "direct", "message": "direct"}
STAGED = {"allreduce": "staged", "message": "staged"}


@pytest.mark.parametrize(
    "setting, expected", [("", [True, True, False]), ("0", [False] * 3), ("1", [True] * 3)]
)
def test_the_variable_overrules_the_trials(monkeypatch, tmp_path, transport, setting, expected):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setenv("HPCAI_GPU_MPI", setting)
    monkeypatch.setattr(mpi_aware, "is_encrypted", lambda transport: False)
    transport.describe.return_value = "MPICH"
    transport.allreduce_object = lambda value, combine: value

    def answers():
        collectives = [mpi_aware.collectives_take_gpus(transport, nodes) for nodes in (1, 2)]
        return [mpi_aware.takes_gpus(transport), *collectives]

    assert answers() == [setting == "1"] * 3
    assert mpi_aware.keep("MPICH", mpi_aware.Support(messages=True)).exists()
    mpi_aware.keep("MPICH", mpi_aware.Support(collectives=True), between_nodes=False)
    assert answers() == expected
    del transport.library_allreduce
    assert answers() == [False] * 3


@pytest.mark.parametrize("setting, expected", [("", False), ("0", False), ("1", True)])
def test_cray_mpich_answers_by_its_variable(monkeypatch, setting, expected):
    monkeypatch.setenv("MPICH_GPU_SUPPORT_ENABLED", setting)
    cray = SimpleNamespace(Get_library_version=lambda: "MPI VERSION    : CRAY MPICH version 8.1.28")
    assert abi.says_cuda_aware(cray) is expected


def print_routes(saying_no=(), has_passed_trial=False):
    """Print whether an all-reduce and a message copy to the host. saying_no: ranks."""
    comm = hpcai.init()
    xp = device.library("cupy")
    if comm.rank in saying_no:
        os.environ["SAYS_NO"] = "1"
    if has_passed_trial and comm.rank == 0:
        mpi_aware.keep(comm.transport.describe(), mpi_aware.Support(messages=True))
    comm.barrier()
    x = xp.asarray(np.full(5000, comm.rank + 1, np.float32))
    comm.allreduce(x)  # a proof copies to the host, so the first call does not count
    calls = {
        "allreduce": lambda: in_place(comm.allreduce, x),
        "message": lambda: comm.recv(x, 0) if comm.rank else comm.send(x, 1),
    }
    routes = {}
    for name, call in calls.items():
        with device.calls() as made:
            call()
            xp.cuda.Device().synchronize()
        routes[name] = "staged" if any(one.kind == "to host" for one in made) else "direct"
    assert (x.get() == 6).all()
    if comm.rank == 0:
        print(json.dumps(routes))


@pytest.fixture
def start(tmp_path):
    """Run `print_routes` on two nodes whose MPI says that it is CUDA-aware. Starts share a cache."""
    library = tmp_path / "libquery.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=QUERY, check=True)
    settings = {
        "LD_PRELOAD": f"{os.environ.get('LD_PRELOAD', '')} {library}",
        "HPCAI_CACHE": str(tmp_path),
        "HPCAI_RANKS_PER_NODE": "1",
    }
    device.library("cupy")  # skips where the ranks could not import it

    def start(arguments="", **variables):
        program = f"from {__name__} import print_routes; print_routes({arguments})"
        return run(2, program=("-c", program), **settings, **variables)

    return start


@pytest.mark.slow
@needs_mpirun
@needs_kernels
@device.only_standin
@pytest.mark.parametrize(
    "arguments, setting, expected",
    [
        pytest.param("", "", DIRECT, id="all say yes"),
        pytest.param("saying_no=[1]", "", STAGED, id="one says no"),
        pytest.param("", "0", STAGED, id="the user says no"),
        pytest.param("saying_no=[0, 1], has_passed_trial=True", "", DIRECT, id="a passed trial"),
    ],
)
def test_who_decides_whether_a_capable_library_gets_gpu_addresses(
    start, arguments, setting, expected
):
    code, stdout, stderr = start(arguments, HPCAI_GPU_MPI=setting, STANDIN_FAULTS="aware")
    assert code == 0, stderr
    assert json.loads(stdout) == expected


@pytest.mark.slow
@needs_mpirun
@needs_kernels
@device.only_standin
def test_a_passed_proof_is_not_cached_as_a_trial(start, tmp_path):
    assert start(STANDIN_FAULTS="aware")[0] == 0
    assert list(json.loads((tmp_path / "gpu_mpi.json").read_text()).values()) == [{}]


@pytest.mark.slow
@needs_mpirun
@needs_kernels
@device.only_standin
def test_after_a_proof_has_crashed_the_next_start_goes_through_the_host(start):
    code, _, stderr = start()
    assert code != 0
    # The launcher may add lines of its own.
    last_line = [line for line in stderr.splitlines() if "hpcai" in line][-1]
    assert last_line.endswith("failed on GPU memory; the next start goes through host memory")
    code, stdout, stderr = start()
    assert code == 0, stderr
    assert json.loads(stdout) == STAGED
