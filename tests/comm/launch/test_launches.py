"""Ranks as users start them, with no number of threads set: which threads work, and whose stay."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from hpcai.comm.launch import topology
from hpcai.ops import native
from hpcai.submit import allocation
from tests.support import command
from tests.support.submit.slurm_cluster import Cluster, refused

CORES = len(topology.physical_cores(topology.own_cpus()))

pytestmark = [
    pytest.mark.slow,
    command.needs_mpirun,
    pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
    pytest.mark.skipif(allocation.processors() != (2, 2, 2, 2), reason="needs a node of 2 cores"),
]

WORKING_THREADS = Path(__file__).with_name("working_threads.py")
OPENMP = {"free": {}, "spread": {"OMP_PROC_BIND": "spread", "OMP_PLACES": "cores"}}

# The ranks, the cores that each should use, and the options of MPICH, Open MPI and srun.
BINDINGS = {
    "unbound": (1, 2, "-bind-to none", "--bind-to none", "-c 2 --cpu-bind=none"),
    "to 2 cores": (1, 2, "-bind-to core:2", "--map-by slot:PE=2", "-c 2 --cpu-bind=cores"),
    "to 1 core": (1, 1, "-bind-to core", "--bind-to core", "-c 1 --cpu-bind=cores"),
    "2 unbound": (2, 1, "-bind-to none", "--bind-to none", "--cpu-bind=none"),
}


def variables(**more):
    kept = command.environment()
    return {
        name: kept[name] for name in kept if "_NUM_THREADS" not in name and name[:4] != "OMP_"
    } | more


def finished(words, **more):
    done = subprocess.run(words, env=variables(**more), capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    return done


def launched(program, *arguments, ranks=1, **more):
    launcher = [command.MPIRUN, "-n", str(ranks), "--bind-to", "none"]
    return finished([*launcher, sys.executable, "-c", program, *arguments], **more)


@pytest.fixture(scope="module")
def slurm():
    if why := refused():
        pytest.skip(why)
    cluster = Cluster(nodes=1, cpus=CORES, binds=True)
    yield cluster
    cluster.close()


def check_launch(request, launcher, binding, openmp, library):
    if library in ("before", "after"):
        pytest.importorskip("torch")
    ranks, cores, of_mpich, of_open_mpi, of_srun = BINDINGS[binding]
    more = dict(OPENMP[openmp])
    if launcher == "srun":
        more |= request.getfixturevalue("slurm").environment
        plugin = "--mpi=pmix" if command.OPEN_MPI else "--mpi=pmi2"
        words = ["srun", plugin, *of_srun.split()]
    else:
        words = [command.MPIRUN, *(of_open_mpi if command.OPEN_MPI else of_mpich).split()]
    words += ["-n", str(ranks), sys.executable, WORKING_THREADS, library, str(cores)]
    found = json.loads(finished(words, **more).stdout)
    assert found == dict.fromkeys(found, cores)


@pytest.mark.parametrize("library", ["before", "after", "openmp", "never"])
@pytest.mark.parametrize("openmp", OPENMP)
@pytest.mark.parametrize("binding", BINDINGS)
@pytest.mark.parametrize("launcher", ["mpirun", "srun"])
def test_a_rank_works_on_all_its_cores(request, launcher, binding, openmp, library):
    check_launch(request, launcher, binding, openmp, library)


@pytest.mark.parametrize(
    "openmp, library",
    [("free", "before"), ("free", "after"), ("spread", "before"), ("spread", "late openmp")],
)
def test_the_order_of_imports_takes_no_core_away(request, openmp, library):
    check_launch(request, "mpirun", "unbound", openmp, library)


@pytest.mark.open_mpi
@pytest.mark.parametrize(
    "binding, openmp, library",
    [
        ("unbound", "spread", "openmp"),
        ("to 2 cores", "free", "never"),
        ("to 1 core", "free", "never"),
    ],
)
def test_a_rank_of_open_mpi_works_on_all_its_cores(request, binding, openmp, library):
    check_launch(request, "mpirun", binding, openmp, library)


FITS_A_MODULE = """
import sys, tempfile, hpcai, numpy as np, threadpoolctl, torch
if own := int(sys.argv[1]):
    torch.set_num_threads(own)
    threadpoolctl.threadpool_limits(1, "blas")

def note(_=None):
    blas = [pool for pool in threadpoolctl.threadpool_info() if pool["user_api"] == "blas"]
    assert f"mkl_get_max_threads() : {torch.get_num_threads()}" in torch.__config__.parallel_info()
    seen.append((torch.get_num_threads(), blas[0]["num_threads"]))

seen = []
x = np.random.default_rng(0).normal(size=(200, 8))
data = x, (x[:, 0] > 0).astype(int)
comm = hpcai.init()
folder = comm.on_root(lambda: tempfile.mkdtemp())
hpcai.fit(torch.nn.Linear(8, 2), data, steps=1, run_dir=f"{folder}/a", after_step=note)
hpcai.fit("mlp", data, steps=1, run_dir=f"{folder}/b", compress="reproducible")
hpcai.fit(torch.nn.Linear(8, 2), data, steps=1, run_dir=f"{folder}/c", compress="reproducible")
note()
if comm.rank == 0:
    print(seen)
"""


@pytest.mark.parametrize(
    "ranks, own, expected, notices", [(1, 0, (2, 2), 1), (1, 1, (1, 1), 0), (2, 2, (2, 1), 0)]
)
def test_only_a_count_that_the_launcher_explains_is_raised(ranks, own, expected, notices):
    if not pytest.importorskip("torch").backends.mkl.is_available():
        pytest.skip("PyTorch has no MKL")
    done = launched(FITS_A_MODULE, str(own), ranks=ranks)
    assert done.stdout.splitlines()[-1] == str([expected] * 2)
    assert done.stderr.count("PyTorch takes one core under a launcher") == notices
    assert f"{ranks} rank{'s' * (ranks > 1)} x {expected[0]} thread" in done.stdout


FORKS = """
import multiprocessing, sys, hpcai, numpy as np, torch
from hpcai import ops

def prepare(x):
    if multiprocessing.parent_process():
        torch.set_num_threads(2)
    return float(torch.from_numpy(x).exp().sum())

hpcai.init()
x = np.zeros(1 << 20, np.float32)
ops.fold_into(x, x, "sum")
if sys.argv[1] == "computes":
    prepare(x)
with multiprocessing.get_context("fork").Pool(1) as pool:
    print(pool.apply_async(prepare, [x]).get(100))
"""


@pytest.mark.parametrize("rank_does, more", [("waits", {"OMP_NUM_THREADS": "2"}), ("computes", {})])
def test_forked_workers_do_not_wait_for_threads_that_the_program_has_not_asked_for(rank_does, more):
    pytest.importorskip("torch")
    assert float(launched(FORKS, rank_does, **more).stdout) == 1 << 20


PRETENDS_A_NODE = """
import os, sys
from mpi4py import MPI
from hpcai.comm.launch import host
os.cpu_count = host.node_cores = lambda: 32
os.sched_getaffinity = lambda _: set(range(int(sys.argv[1])))
import hpcai
from hpcai.ops import threads
comm = hpcai.init(*[MPI.COMM_WORLD][: sys.argv[2] == "guest"])
if comm.rank == 0:
    print(threads.team.threads, comm.dispatch.memory.threads)
"""


@pytest.mark.parametrize(
    "cpus, start, more, threads, notice",
    [
        (32, "world", {}, 16, ""),
        (4, "guest", {}, 2, "uses 4 of a node's 32 cores; to use all, start with `mpi"),
        (32, "world", {"OMP_NUM_THREADS": "3"}, 3, "to use all, set OMP_NUM_THREADS=16"),
    ],
)
def test_the_first_communicator_has_threads_and_idle_cores_are_named_once(
    cpus, start, more, threads, notice
):
    done = launched(PRETENDS_A_NODE, str(cpus), start, ranks=2, **more)
    assert done.stdout.split() == [str(threads)] * 2
    if not os.path.exists("/dev/nvidiactl"):
        assert done.stderr.count("to use all") == bool(notice)
        assert notice in done.stderr


BESIDE_A_SOLVER = """
import os, sys
from mpi4py import MPI
from hpcai.comm.launch import host, placement
import hpcai
host.node_cores = lambda: 8
own = MPI.COMM_WORLD.Split(MPI.COMM_WORLD.rank)
if MPI.COMM_WORLD.rank and sys.argv[1] == "apart":
    os.sched_setaffinity(0, {0})
MPI.COMM_WORLD.Barrier()
if MPI.COMM_WORLD.rank == 0:
    hpcai.init(own)
    print(placement.current().threads)
MPI.COMM_WORLD.Barrier()
"""


@pytest.mark.parametrize("solver, threads", [("apart", 2), ("on the same cores", 1)])
def test_a_learner_shares_its_cores_only_with_ranks_that_are_bound_to_them(solver, threads):
    assert int(launched(BESIDE_A_SOLVER, solver, ranks=5).stdout) == threads


PINS_ITSELF = """
import os, numpy, hpcai
from hpcai.ops import blas
os.sched_setaffinity(0, {0})
hpcai.init()
print(blas.pools()[0]["num_threads"])
"""

BINDS_FIRST = """
import ctypes
ctypes.CDLL("libgomp.so.1")
import hpcai
from hpcai.ops import blas, threads
hpcai.init()
print(min(blas.pools()[0]["num_threads"], threads.team.threads))
"""

IMPORTS_IN_A_WORKER = """
import multiprocessing, sys, types, hpcai

def threads():
    import torch
    return torch.get_num_threads()

sys.meta_path.insert(0, types.SimpleNamespace(find_module=lambda *_: None))  # an old kind of finder
hpcai.init()
with multiprocessing.get_context("fork").Pool(1) as pool:
    print(pool.apply(threads), threads())
"""


def test_blas_follows_a_binding_that_came_after_its_import():
    assert launched(PINS_ITSELF).stdout == "1\n"


@pytest.mark.parametrize("variable", ["OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"])
def test_blas_gets_the_threads_of_a_variable_although_it_saw_one_core(variable):
    assert launched(BINDS_FIRST, OMP_PROC_BIND="spread", **{variable: "2"}).stdout == "2\n"


def test_a_worker_that_imports_pytorch_does_not_take_the_cores_of_its_rank():
    pytest.importorskip("torch")
    assert launched(IMPORTS_IN_A_WORKER).stdout == "1 2\n"
