"""A program and its libraries see the world that torchrun would show them."""

import json
import re
import subprocess
import sys

import pytest

from hpcai.comm.jobs import ase_world
from tests.support import command

pytest.importorskip("torch")
pytest.importorskip("ase")
pytestmark = command.needs_mpirun

TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
TORCHRUN += ["--local-addr=127.0.0.1"]

HOSTLIST = """
def get_host_names():
    from mpi4py import MPI
    return "host", MPI.COMM_WORLD.allgather("host")
"""
"""A stand-in. The zoo has DeePMD-kit itself."""

LOOKS = f"""#!{sys.executable}
import importlib.util, json, multiprocessing, os, subprocess, sys
import torch.distributed as dist

def atoms():
    import ase.io
    return len(ase.io.read(f"{{dist.get_rank()}}.xyz"))

dist.init_process_group("gloo")
seen = {{"origin": importlib.util.find_spec("mpi4py").origin, "argv": sys.argv}}
seen["imported"] = "mpi4py" in sys.modules
seen["variables"] = "PMI_SIZE" in os.environ or "OMPI_COMM_WORLD_SIZE" in os.environ
import mpi4py.MPI
from mpi4py.MPI import COMM_WORLD
seen["world"] = [COMM_WORLD.allreduce(1), mpi4py.MPI.COMM_WORLD.size]
if sys.argv[1:] == ["children"]:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        seen["atoms of a worker"] = pool.apply(atoms)
    child = [sys.executable, "-c", "from mpi4py import MPI; print(MPI.COMM_WORLD.size)"]
    seen["world of a child"] = int(subprocess.check_output(child))
seen["atoms"] = atoms()
sys.path.insert(0, "")
from deepmd.utils.hostlist import get_host_names
seen["hosts"] = len(get_host_names()[1])
dist.barrier(dist.new_group())
if dist.get_rank() == 1:
    print(json.dumps(seen))
dist.destroy_process_group()
"""


@pytest.fixture(autouse=True)
def files(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    command.pretend(monkeypatch, tmp_path / "bin", looks=LOOKS)
    for rank in range(2):
        (tmp_path / f"{rank}.xyz").write_text(f"{rank + 1}\n\n" + "H 0 0 0\n" * (rank + 1))
    (tmp_path / "deepmd/utils").mkdir(parents=True)
    (tmp_path / "deepmd/utils/hostlist.py").write_text(HOSTLIST)


def under_hpcai(*words, ranks=2, **variables):
    code, out, err = command.run(ranks, *words, program=("-m", "hpcai.torch"), **variables)
    assert code == 0, err
    return json.loads(out)


def under_torchrun(*words):
    variables = command.environment(GLOO_SOCKET_IFNAME="lo")
    words = command.tied([*TORCHRUN, *words])
    done = subprocess.run(words, env=variables, capture_output=True, text=True, timeout=150)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.promise
def test_only_a_program_that_asks_for_mpi_gets_all_ranks():
    seen = under_hpcai("looks", "children")
    assert not seen["imported"]
    assert seen["world"] == [2, 2]
    assert seen["atoms"] == seen["atoms of a worker"] == 2
    assert seen["hosts"] == seen["world of a child"] == 1


def test_a_world_of_one_equals_torchrun():
    words = ("--no-python", "looks", "children")
    seen = under_hpcai("--mpi-world", "self", *words, HPCAI_RANKS_PER_NODE="1")
    assert seen == json.loads(under_torchrun(*words).stdout)


def test_all_libraries_get_all_ranks_on_request():
    seen = under_hpcai("--mpi-world", "all", "looks")
    assert (seen["imported"], seen["atoms"], seen["hosts"]) == (True, 1, 2)


def test_ases_own_hook_is_kept():
    assert under_hpcai("looks", ASE_PARALLEL_WORLD_HOOK="ase.hook_mpi4py")["atoms"] == 1


@pytest.mark.parametrize("module", ["hpcai.torch", "hpcai.torch.horovod"])
def test_hpcai_takes_communicators_while_mpi4py_is_hidden(tmp_path, module):
    (tmp_path / "own.py").write_text(
        "import sys, hpcai, ase.io\n"
        "comm = hpcai.init(hpcai.init().mpi.Dup())\n"
        "assert comm.allreduce(len(ase.io.read(f'{comm.rank}.xyz'))) == 3\n"
        "assert 'mpi4py' not in sys.modules\n"
    )
    code, _, err = command.run(2, "own.py", program=("-m", module))
    assert code == 0, err
    assert "ASE" not in err


(CURE,) = re.findall("`(.*)`", ase_world.UNDECIDED_ERROR)
HOOK = "import os; os.environ['ASE_PARALLEL_WORLD_HOOK'] = 'ase.hook_mpi4py'"
MPI4PY = "from mpi4py import MPI"


@pytest.mark.parametrize(
    "start, atoms",
    [
        ("import ase.io; comm = hpcai.init()", [1, 2]),
        ("comm = hpcai.Run(None).comm", [1, 2]),
        (f"{CURE}; {MPI4PY}; comm = hpcai.init(MPI.COMM_WORLD)", [1, 2]),
        (f"{HOOK}; comm = hpcai.init()", [1, 1]),
        (f"{MPI4PY}; comm = hpcai.init()", None),
        (f"{MPI4PY}; import ase.io; ase.io.read('0.xyz'); comm = hpcai.init()", None),
    ],
    ids=["before", "after", "cure", "hook", "mpi4py", "used"],
)
def test_beside_init_ase_is_serial_unless_the_program_chooses(start, atoms):
    reads = "comm.allgather_object(len(ase.io.read(f'{comm.rank}.xyz')))"
    program = f"import hpcai; {start}; import ase.io; assert {reads} == {atoms}"
    code, _, err = command.run(2, program=("-c", program))
    assert (code != 0, "uses both MPI and ASE" in err) == (atoms is None,) * 2, err


ALONE = """
import subprocess, sys, pytest, torch, hpcai
import hpcai.torch.data as data, hpcai.torch.horovod as hvd
from mpi4py import MPI

starts = [hpcai.init, hpcai.GradientReducer, hvd.init, lambda: hpcai.Run(None)]
starts += [lambda: hpcai.init(MPI.COMM_WORLD), lambda: hpcai.fit(data="digits")]
for start in starts:
    with pytest.raises(hpcai.errors.LaunchError, match="mpirun -n RANKS"):
        start()
subprocess.run([sys.executable, "-c", "import hpcai; hpcai.init()"], check=True)
torch.distributed.init_process_group("gloo")
list(data.StatefulDataLoader(range(8), 2))
hpcai.init(MPI.COMM_SELF)
hpcai.GradientReducer().mean(torch.ones(2))
hvd.init()
torch.distributed.destroy_process_group()
"""


def test_under_torchrun_only_a_process_that_is_meant_to_be_alone_runs(tmp_path):
    (tmp_path / "alone.py").write_text(ALONE)
    under_torchrun("alone.py")


@pytest.mark.parametrize(
    "first, options, notices",
    [
        ("from mpi4py import MPI", (), 1),
        ("from mpi4py import MPI", ("--mpi-world", "self"), 0),
        ("", (), 0),
    ],
)
def test_a_program_that_imports_mpi4py_is_told_that_ase_is_serial(
    tmp_path, first, options, notices
):
    write = "import ase.io\nase.io.write('all.xyz', ase.Atoms('H'), append=True)"
    (tmp_path / "write.py").write_text(f"{first}\n{write}")
    code, _, err = command.run(2, *options, "write.py", program=("-m", "hpcai.torch"))
    assert (code, err.count("ASE stays serial")) == (0, notices), err
    assert (tmp_path / "all.xyz").read_text().count("H ") == 2
