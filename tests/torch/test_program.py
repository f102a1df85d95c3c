"""A program starts and ends under hpcai's commands as under torchrun."""

import json
import os
import py_compile
import subprocess
import sys
import zipapp

import pytest

from hpcai.common import torch_options
from tests.support import command

pytest.importorskip("torch")
pytestmark = [command.needs_mpirun, pytest.mark.slow]

from hpcai.torch.backend.backends import has_gpu  # noqa: E402
from hpcai.torch.launcher.program import UserProgram  # noqa: E402

BEGIN = "import atexit, json, os, sys, threading, time, torch, torch.distributed as dist\n"
COMMAND = ("-m", "hpcai.torch")


def run_source(ranks, source, tmp_path, *arguments, program=COMMAND, **more):
    (tmp_path / "train.py").write_text(BEGIN + source)
    return command.run(
        ranks, tmp_path / "train.py", *arguments, program=program, GLOO_SOCKET_IFNAME="lo", **more
    )


OBSERVER = """
import argparse, pickle
parser = argparse.ArgumentParser()
parser.add_subparsers().add_parser("fit").add_argument("--local_rank", type=int, default=1)

class Settings:
    pass

def note(when):
    time.sleep(0.2)
    seen[when] = type(pickle.loads(pickle.dumps(Settings()))).__name__

seen = {"argv": sys.argv, "path": sys.path[0], "options": vars(parser.parse_args()), "variables": dict(os.environ)}
seen["main"] = [__name__, __file__, __package__, __spec__, type(__loader__).__name__, sys.modules["__mp_main__"].__file__]
dist.init_process_group("gloo")
dist.barrier()
threading.Thread(target=lambda: 1 / 0).start()
if dist.get_rank() == 1:
    atexit.register(lambda: print(json.dumps(seen)))
    atexit.register(note, "atexit")
    threading.Thread(target=note, args=("thread",)).start()
dist.destroy_process_group()
"""

OF_THE_JOB = {
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_ERROR_FILE",
    "TORCHELASTIC_USE_AGENT_STORE",
}
"""Variables whose values differ: they name a job's own resources, or torchrun's agent."""


@pytest.mark.promise
def test_a_program_observes_what_it_does_under_torchrun(tmp_path):
    code, out, err = run_source(2, OBSERVER, tmp_path, "fit", OMP_NUM_THREADS="1")
    assert code == 0, err
    seen = json.loads(out)
    torchrun = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--nproc-per-node=2",
        "--rdzv-backend=c10d",
    ]
    torchrun += [
        "--rdzv-endpoint=127.0.0.1:0",
        "--local-addr=127.0.0.1",
        tmp_path / "train.py",
        "fit",
    ]
    environment = command.environment(GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1")
    done = subprocess.run(torchrun, env=environment, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    expected = json.loads(done.stdout)

    variables = seen.pop("variables")
    assert "PL_TRAINER_DEVICES" not in variables  # a subprocess would wait for other ranks
    # without this, each rank of accelerate would train alone
    if not has_gpu():
        assert variables["ACCELERATE_USE_CPU"] == "true"
    for name, setting in expected.pop("variables").items():
        if name not in environment:
            assert name in variables
            assert variables[name] == setting or name in OF_THE_JOB, name
    assert seen == expected
    assert (seen["thread"], seen["atexit"]) == ("Settings", "Settings")


SHOW_MAIN = (
    "import sys\n"
    "seen = [sys.argv, sys.path[0], __name__, __file__, __package__, __spec__ and __spec__.name]\n"
)


@pytest.mark.parametrize(
    "words", ["pack/__main__.py", "pack", "pack.pyz", "compiled.pyc", "-m pack", "-m pack.__main__"]
)
def test_every_form_of_a_program_starts_as_under_python(words, tmp_path, monkeypatch):
    (tmp_path / "pack").mkdir()
    (tmp_path / "pack" / "__main__.py").write_text(SHOW_MAIN + "print(seen)")
    zipapp.create_archive(tmp_path / "pack")
    py_compile.compile(tmp_path / "pack" / "__main__.py", tmp_path / "compiled.pyc")
    monkeypatch.chdir(tmp_path)
    expected = subprocess.run(
        [sys.executable, *words.split(), "-x"],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )

    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr(sys, "argv", [])
    for name in ("__main__", "__mp_main__"):
        monkeypatch.setitem(sys.modules, name, sys.modules["__main__"])
    program = UserProgram.of(torch_options.parse([*words.split(), "-x"], None, prints_help=False))
    assert program.local_rank_option() == ""
    try:
        program.run()
    finally:
        sys.modules.pop("pack", None)
    assert str(sys.modules["__main__"].seen) == expected.stdout.strip()


ENDING = """
dist.init_process_group("gloo")
group = dist.new_group()
if dist.get_rank() == 1:
    atexit.register(print, "exit function")
    threading.Thread(target=lambda: (time.sleep(0.5), print("thread"))).start()
    {end}
{wait}
"""
RECEIVE = "dist.recv(torch.zeros(1), 1)"
REDUCE = "dist.all_reduce(torch.zeros(1), group=group)"
COMPUTE = "time.sleep(1000)"
SOON = "os.environ['HPCAI_TIMEOUT_S'] = '3'; "
FAILURES = {
    "exit(3) while a rank computes": (
        SOON + "sys.exit(3)",
        COMPUTE,
        3,
        "rank 1 has ended with exit code 3",
    ),
    "exit(text)": (SOON + "sys.exit('a reason')", COMPUTE, 1, "a reason"),
    "exception": ("1 / 0", COMPUTE, 1, "[rank 1] ZeroDivisionError"),
    "exception with the program's hook": (
        "sys.excepthook = sys.__excepthook__; 1 / 0",
        COMPUTE,
        1,
        "ZeroDivisionError",
    ),
    "exit(0) while a rank receives": ("sys.exit(0)", RECEIVE, 1, "its program ended"),
    "exit() while a rank reduces": ("sys.exit()", REDUCE, 1, "its program ended"),
}


@pytest.mark.parametrize("how", FAILURES)
def test_a_rank_that_ends_early_cleans_up_and_ends_the_job(how, tmp_path):
    end, wait, expected_code, phrase = FAILURES[how]
    code, out, err = run_source(
        2, ENDING.format(end=end, wait=wait), tmp_path, HPCAI_RANKS_PER_NODE="1"
    )
    assert (code, out.splitlines()) == (expected_code, ["thread", "exit function"]), err
    assert phrase in err


def test_after_the_import_alone_no_rank_waits_for_one_that_has_ended(tmp_path):
    source = """import hpcai.torch
hpcai.comm.ended_peers.ASK_AFTER_S = 0.5
dist.init_process_group()
group = dist.new_group([0, 2])
if dist.get_rank() == 2:
    sys.exit(3)
if dist.get_rank() == 0:
    dist.all_reduce(torch.zeros(1), group=group)
"""
    code, _, err = run_source(3, source, tmp_path, program=(), HPCAI_RANKS_PER_NODE="2")
    assert code != 0
    assert "its program ended" in err


def test_horovods_command_ends_the_job_too_and_takes_a_module(tmp_path, monkeypatch):
    source = """import horovod.torch as hvd
hvd.init()
os.environ["HPCAI_TIMEOUT_S"] = "2"
if hvd.rank() == 0:
    time.sleep(1000)
atexit.register(print, "exit function")
threading.Thread(target=lambda: (time.sleep(0.5), print("thread"))).start()
sys.exit(3)
"""
    (tmp_path / "training.py").write_text(BEGIN + source)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    code, out, err = command.run(2, "-m", "training", program=("-m", "hpcai.torch.horovod"))
    assert (code, out.splitlines()) == (3, ["thread", "exit function"]), err
    assert "rank 1 has ended with exit code 3" in err


OWN_MPI = """
import mpi4py
mpi4py.rc(initialize=False, finalize=False)
from mpi4py import MPI
MPI.Init()
assert MPI.Init_thread() == MPI.Query_thread()
rank = MPI.COMM_WORLD.rank

def total(**position):
    dist.init_process_group("gloo", **position)
    dist.all_gather_object(ranks := [None] * dist.get_world_size(), rank, dist.new_group())
    carrier = type(dist.group.WORLD).__name__
    dist.destroy_process_group()
    return ranks, carrier

assert total(rank=2 - rank, world_size=3) == ([2, 1, 0], "ProcessGroup")
assert total() == ([0, 1, 2], "ProcessGroupHpcai")
MPI.Finalize()
if rank == 2:
    os.environ["MASTER_PORT"] = "0"
    assert total(rank=0, world_size=1) == ([2], "ProcessGroup")
else:
    assert total(rank=rank, world_size=2) == ([0, 1], "ProcessGroup")
if rank == 0:
    time.sleep(1)
    print("saved")
    sys.exit(3)
os._exit(0)
"""


def test_a_program_may_start_mpi_number_its_ranks_and_exit_at_once(tmp_path):
    code, out, err = run_source(3, OWN_MPI, tmp_path, HPCAI_RANKS_PER_NODE="2")
    assert (code, out) == (3, "saved\n"), err


@pytest.mark.parametrize("module", ["hpcai.torch", "hpcai.torch.horovod"])
def test_without_pytorch_there_is_one_line(module, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['torch'] = None")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    missing = (
        "expected PyTorch, which this Python does not have: pip install torch, or beside CUDA 12 "
        "pip install 'torch<2.11'\n"
    )
    code, _, err = command.run(2, "train.py", program=("-m", module))
    assert (code, err) == (1, f"{module}: error: {missing}")
    imported = subprocess.run(
        [sys.executable, "-c", f"import {module}"], capture_output=True, text=True, timeout=60
    )
    assert imported.stderr.endswith(f"ModuleNotFoundError: hpcai.torch {missing}")
