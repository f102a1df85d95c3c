"""What NCCL carries, its errors, and which library is loaded."""

import gc
import os
import subprocess
import sys
import threading
from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from hpcai.comm.gpu import nccl
from hpcai.comm.watchdog import streams
from hpcai.common.xp import bfloat16
from hpcai.ops.gpu import libraries
from hpcai.reduce.reducers.wire import flat_call
from tests.standin.simulated import nccl as simulated_nccl
from tests.standin.simulated import wheel
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.executor import called, run_on_gpus, values_of
from tests.support.command import needs_mpirun, run
from tests.support.logs import lines_of_log

pytestmark = [pytest.mark.slow, device.only_standin]


def assert_by_nccl(calls):
    own = [call for call in calls if call.thread == threading.get_ident()]
    assert any(call.name.startswith("nccl") for call in own)
    assert not {call.kind for call in own} & {"wait", "to host"}


def test_the_log_names_nccl():
    xp = device.library("cupy")
    with lines_of_log() as lines:
        run_on_gpus(2, lambda comm: in_place(comm.allreduce, xp.zeros(1), algorithm="nccl").size)
    assert sum("CUDA IPC on a node" in line for line in lines) == 1
    assert sum("8 B float64: algorithm nccl" in line for line in lines) == 1


@pytest.mark.parametrize("algorithm, variable", [("nccl", ""), ("auto", "nccl")])
def test_even_and_uneven_chunks_equal_those_of_cpus(monkeypatch, algorithm, variable):
    monkeypatch.setenv("HPCAI_ALGORITHM", variable)
    xp = device.library("cupy")
    gc.collect()
    for _ in range(3):  # else a first call frees the memory of earlier tests, which waits
        xp.cuda.machine.drain()
        streams.run_cleanups()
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
            assert_by_nccl(calls)
        assert x.get().tobytes() == values.tobytes()

    run_on_gpus(size, program)


def watch_nccl(monkeypatch, name, look):
    """Call `look` with the arguments of each call of a method of the library's communicators."""
    original = getattr(simulated_nccl.NcclCommunicator, name)

    def watched(*arguments):
        look(*arguments)
        return original(*arguments)

    monkeypatch.setattr(simulated_nccl.NcclCommunicator, name, watched)


def test_the_library_gets_only_addresses_and_chunks_of_16_bytes(monkeypatch):
    monkeypatch.setenv("HPCAI_ALGORITHM", "nccl")
    xp = device.library("cupy")
    seen = {name: [] for name in ("allReduce", "reduceScatter", "allGather", "send", "recv")}

    def chunks(name):
        def look(comm, sent, received, count, dtype, *_):
            seen[name] += sent, received, count * np.dtype(simulated_nccl.TYPES[dtype]).itemsize

        return look

    watch_nccl(monkeypatch, "allReduce", lambda _, *both: seen["allReduce"].extend(both[:2]))
    for name in ("reduceScatter", "allGather"):
        watch_nccl(monkeypatch, name, chunks(name))
    for name in ("send", "recv"):
        watch_nccl(monkeypatch, name, lambda _, at, *rest, name=name: seen[name].append(at))

    def program(comm):
        for kind in ("allreduce", "reduce_scatter", "allgather", "alltoall"):
            for dtype, n in (("f4", 9), (bfloat16, 100), ("f4", 24), ("f8", 5)):
                first = comm.rank  # only rank 0's address is always aligned
                values = np.random.default_rng(comm.rank).integers(50, size=n + first).astype(dtype)
                result = called(comm, kind, xp.asarray(values)[first:], "sum")
                assert result.get().tobytes() == called(comm, kind, values[first:], "sum").tobytes()
        comm.compressed_mean(flat_call("fp8", (), 1300), [xp.ones(1300, "f4")], None)

    run_on_gpus(3, program)
    assert all(seen.values())
    assert {name: [n % 16 for n in numbers if n % 16] for name, numbers in seen.items()} == {
        name: [] for name in seen
    }


@pytest.mark.parametrize("is_compressed", [False, True])
def test_gpus_run_the_calls_of_two_communicators_in_the_programs_order(monkeypatch, is_compressed):
    monkeypatch.setenv("HPCAI_ALGORITHM", "nccl")
    xp = device.library("cupy")
    machine = xp.cuda.machine

    def program(comm):
        first, second = comm.split(0), comm.split(0)
        x, y = xp.ones(512, "f4"), xp.ones(512, "f4")

        def mean(on, array):
            if is_compressed:
                on.compressed_mean(flat_call("fp8", (), 512), [array], None)
            else:
                on.allreduce(array, "mean")

        mean(first, x)
        mean(second, y)
        xp.cuda.Device().synchronize()
        is_open = threading.Event()
        with xp.cuda.Stream(non_blocking=True):
            machine.launch_queue().give(is_open.is_set)  # as long work before the first call
            mean(first, x)
        with xp.cuda.Stream(non_blocking=True) as stream:
            mean(second, y)
        comm.barrier()
        for _ in range(6):  # the ranks' GPUs take turns
            machine.drain()
            comm.barrier()
        has_overtaken = stream.done
        comm.barrier()
        is_open.set()
        xp.cuda.Device().synchronize()
        return has_overtaken

    assert run_on_gpus(2, program) == [False, False]


def test_a_sweep_reuses_the_communicators_of_its_first_run(tmp_path, monkeypatch):
    monkeypatch.setenv("HPCAI_ALGORITHM", "nccl")
    monkeypatch.setattr(nccl, "_idle", {})
    (tmp_path / "text.txt").write_text("to be or not to be " * 100)
    made = []
    one_at_a_time = threading.Lock()  # a collection does nothing while another thread's runs

    def collect():
        with one_at_a_time:
            gc.collect()

    monkeypatch.setattr(nccl, "gc", SimpleNamespace(collect=collect))
    watch_nccl(monkeypatch, "__init__", lambda *_: made.append(None))

    def program(comm):
        sizes = {"layers": 1, "width": 16, "heads": 2, "context": 8, "batch": 4, "steps": 1}
        results = []
        counts = []
        for number in range(3):
            options = {"mesh": "tp=2", "sample_bytes": 0, "run_dir": tmp_path / str(number)}
            data = f"text:{tmp_path}/text.txt"
            results.append(hpcai.fit("gpt", data, comm=comm, device="cuda", **options, **sizes))
            counts.append(len(made))
            comm.barrier()
        return counts

    for counts in run_on_gpus(4, program):
        assert counts == [12, 12, 12]  # on each rank for all, for tp and for dp


def sweep(folder):
    xp = device.library("cupy")
    comm = hpcai.init()
    gc.disable()
    used = []
    for number in range(4):
        options = {"hidden": (8,), "mesh": "tp=2", "steps": 1, "run_dir": f"{folder}/{number}"}
        hpcai.fit("mlp", "digits", device="cuda", **options)
        free, total = xp.cuda.Device().mem_info
        used.append(total - free)
    assert used[3] <= used[1], (used, len(comm.family))


@needs_mpirun
def test_a_sweep_does_not_fill_the_gpu(tmp_path):
    program = "-c", f"from {__name__} import sweep; sweep({str(tmp_path)!r})"
    code, _, stderr = run(4, program=program, STANDIN_DEVICES="4", STANDIN_DRY="1")
    assert code == 0, stderr


def test_a_communicator_is_reused_only_if_all_ranks_have_dropped_it(monkeypatch):
    monkeypatch.setattr(nccl, "_idle", {})
    xp = device.library("cupy")

    def program(comm):
        carrier = nccl.OwnCarrier(comm.transport, xp)
        first = carrier.comm
        kept = [carrier] * comm.rank
        del carrier
        second = nccl.OwnCarrier(comm.transport, xp)
        kept.clear()
        return second.comm is first, nccl.OwnCarrier(comm.transport, xp).comm is first

    assert run_on_gpus(2, program) == [(False, True)] * 2


def hang_on_rank_2(by_messages):
    xp = device.library("cupy")
    comm = hpcai.init()
    xp.cuda.Device(comm.rank).use()
    gradient = xp.zeros(1000, "f4")
    in_place(comm.allreduce, gradient).get()
    comm.barrier()
    comm.set_timeout(3)
    if comm.rank == 2:
        xp.cuda.machine.launch_queue().give(lambda: False)
    for _ in range(3):  # the hosts run ahead
        if by_messages:  # a pipeline from rank 2 to rank 0
            if comm.rank < 2:
                comm.recv(gradient, comm.rank + 1)
            if comm.rank > 0:
                comm.send(gradient, comm.rank - 1)
        else:
            comm.allreduce(gradient)
    gradient.get()


@needs_mpirun
@pytest.mark.parametrize(
    "by_messages, variables",
    [
        (False, {"HPCAI_ALGORITHM": "nccl"}),
        (True, {}),
        (False, {}),
        (False, {"HPCAI_RANKS_PER_NODE": "1"}),
        (True, {"HPCAI_RANKS_PER_NODE": "1"}),
    ],
)
def test_a_hung_gpu_is_named(by_messages, variables):
    program = "-c", f"from {__name__} import hang_on_rank_2; hang_on_rank_2({by_messages})"
    code, _, stderr = run(3, program=program, STANDIN_DEVICES="3", **variables)
    assert code != 0
    assert "the GPU of rank 2 has not reached the call" in stderr
    assert "HPCAI_REACH" not in stderr


def lose_a_link():
    xp = device.library("cupy")
    comm = hpcai.init()
    xp.cuda.Device(comm.rank).use()
    in_place(comm.allreduce, xp.empty(4), algorithm="nccl").get()
    os.environ["STANDIN_FAULTS"] = "nccl_link"
    in_place(comm.allreduce, xp.empty(4), algorithm="nccl").get()


@needs_mpirun
def test_an_asynchronous_error_ends_a_job_that_waits_in_cupy():
    program = "-c", f"from {__name__} import lose_a_link; lose_a_link()"
    code, _, stderr = run(2, program=program, STANDIN_DEVICES="2")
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
        flags = f"-shared -xc - -Wl,-soname,{libraries.NCCL} -o {root}/lib/{libraries.NCCL}".split()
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
