"""What NCCL carries, its errors, and which library is loaded."""

import subprocess
import sys
import threading

import numpy as np
import pytest

import hpcai
from hpcai.comm.gpu import nccl
from hpcai.core.xp import bfloat16
from hpcai.reduce.reducers.wire import flat_call
from tests.standin.simulated import wheel
from tests.support import device
from tests.support.comm.executor import called, run_on_gpus, values_of
from tests.support.command import needs_mpirun, run

pytestmark = [pytest.mark.slow, device.only_standin]


def assert_by_nccl(calls, may_wait=False):
    own = [call for call in calls if call.thread == threading.get_ident()]
    assert any(call.name.startswith("nccl") for call in own)
    assert may_wait or not {call.kind for call in own} & {"wait", "to host"}


@pytest.mark.parametrize("algorithm, variable", [("nccl", ""), ("auto", "nccl")])
def test_even_and_uneven_chunks_equal_those_of_cpus(monkeypatch, algorithm, variable):
    monkeypatch.setenv("HPCAI_ALGORITHM", variable)
    xp = device.library("cupy")
    reductions = ("f4", "mean"), (bfloat16, "sum"), ("f2", "max"), ("u1", "sum"), ("c8", "sum")

    def program(comm):
        comm.allreduce(xp.zeros(1), algorithm="nccl")
        for n in (2, 12, 100):
            for kind in ("reduce_scatter", "allgather"):
                for dtype, op in reductions:
                    values = np.random.default_rng(comm.rank).integers(50, size=n).astype(dtype)
                    x = xp.asarray(values)
                    with device.calls() as calls:
                        result = called(comm, kind, x, op, algorithm)
                    assert_by_nccl(calls)
                    assert result.get().tobytes() == called(comm, kind, values, op).tobytes()

    run_on_gpus(3, program)


@pytest.mark.parametrize("size, per_node, reach", [(5, 5, ""), (5, 2, ""), (4, 2, "0")])
def test_records_have_the_bytes_of_cpus(monkeypatch, size, per_node, reach):
    monkeypatch.setenv("HPCAI_ALGORITHM", "nccl")
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    monkeypatch.setenv("HPCAI_REACH", reach)
    monkeypatch.setattr("hpcai.comm.algorithms.compressed.MIN_SHARE", 512)
    xp = device.library("cupy")

    def program(comm):
        values = values_of(comm, 6001, np.float32)
        residual = np.zeros_like(values)
        x = comm.adopt(xp.asarray(values))
        gpu_residual = xp.asarray(residual)
        call = flat_call("fp8", (77,), x.size)
        for _ in range(2):
            comm.compressed_mean(call, [values], residual)
            with device.calls() as calls:
                comm.compressed_mean(call, [x], gpu_residual)
        if comm.rank % 2 == 0:  # the others may be on no rail
            assert_by_nccl(calls, may_wait=reach == "0")
        assert x.get().tobytes() == values.tobytes()

    run_on_gpus(size, program)


def lose_a_link():
    xp = device.library("cupy")
    comm = hpcai.init()
    xp.cuda.Device(comm.rank).use()
    comm.allreduce(xp.empty(4), algorithm="nccl").get()


@needs_mpirun
def test_an_asynchronous_error_ends_a_job_that_waits_in_cupy():
    program = "-c", f"from {__name__} import lose_a_link; lose_a_link()"
    code, _, stderr = run(2, program=program, STANDIN_DEVICES="2", STANDIN_FAULTS="nccl_link")
    assert code != 0
    assert ": NCCL_ERROR_REMOTE_ERROR" in stderr


@pytest.mark.parametrize(
    "variable, folder", [("NCCL_HOME", "site"), ("LD_LIBRARY_PATH", "site/lib")]
)
@pytest.mark.parametrize("function, expected", [("ncclCommSplit", "site"), ("ncclOld", "nccl")])
def test_cupys_loader_takes_the_sites_library_before_pypis_unless_it_is_too_old(
    tmp_path, monkeypatch, variable, folder, function, expected
):
    for root in ("site", "nvidia/nccl"):
        (tmp_path / root / "lib").mkdir(parents=True)
        flags = f"-shared -xc - -Wl,-soname,{nccl.LIBRARY} -o {root}/lib/{nccl.LIBRARY}".split()
        subprocess.run(["cc", *flags], input=f"int {function};".encode(), cwd=tmp_path, check=True)
    monkeypatch.setenv(variable, str(tmp_path / folder))
    program = f"""
import site, sys
sys.path.append({str(wheel.folder())!r})
site.getsitepackages = lambda: [{str(tmp_path)!r}]
from cuda import pathfinder
from hpcai.comm.gpu import nccl
nccl.load_site_library()
print(pathfinder.load_nvidia_dynamic_lib("nccl").abs_path)"""
    assert f"/{expected}/lib/" in subprocess.check_output(
        [sys.executable, "-c", program], text=True
    )


def test_slingshot_without_a_plugin_gets_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(nccl, "SLINGSHOT", tmp_path / "cxi0")
    assert not nccl.network_warning()
    nccl.SLINGSHOT.touch()
    assert "takes TCP" in nccl.network_warning()
    monkeypatch.setattr(nccl.host, "mapped_files", lambda: ["/opt/lib/libnccl-net-ofi.so"])
    assert not nccl.network_warning()
