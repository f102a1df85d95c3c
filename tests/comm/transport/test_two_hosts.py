"""Across a real link: two network namespaces with a slow link between them, under Open MPI.

Needs root and iproute2.
"""

import signal
import subprocess
from pathlib import Path

import pytest

from hpcai.checkpoint import format
from hpcai.comm.algorithms import table
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import cost_model
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.comm import counter
from tests.support.comm.two_hosts import SCRIPT, across, namespaces, refused, started
from tests.support.command import (
    descendants,
    environment,
    run,
    wait_for,
)

pytestmark = pytest.mark.open_mpi


PROGRAM = """
import sys, numpy as np, hpcai
from hpcai.comm.watchdog.background import Background
from hpcai.comm.executors import links
links.MIN_SPEEDUP = links.MIN_LONG_SPEED_RATIO = float(sys.argv[1])
comm = hpcai.init()
assert not comm.shares_memory and comm.selection().shape.nodes == 2
carrier = Background()
for algorithm in ("auto", "ring", "halving_doubling", "hierarchical"):
    for name in ("float32", "float16"):
        for n in (1, 1000, 300_001):
            x = ((np.arange(n) % 61) * (comm.rank + 1)).astype(name)
            carrier.start(lambda: comm.allreduce(x, algorithm=algorithm))
            carrier.wait()
            assert (x == ((np.arange(n) % 61) * (comm.size * (comm.size + 1) // 2)).astype(name)).all(), (algorithm, name, n)
x = (np.arange(1 << 22) % 61 * (comm.rank + 1)).astype(np.float32)  # long enough to be sent without a copy
assert (comm.allreduce(x, out=x) == np.arange(1 << 22) % 61 * (comm.size * (comm.size + 1) // 2)).all()
assert (comm.runner.links.connections is not None) == (links.MIN_SPEEDUP == 0)
sys.stdout.write(f"fine {comm.rank}\\n")
"""


@pytest.mark.parametrize("speedup", ["0", "inf"], ids=["connections", "messages"])
@pytest.mark.parametrize("per_host", [1, 2])
@pytest.mark.slow
def test_every_algorithm_across_a_link(per_host, speedup, tmp_path):
    if why := refused():
        pytest.skip(why)
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    lines = across(per_host, program, speedup).splitlines()
    assert sorted(line for line in lines if line.startswith("fine")) == [
        f"fine {rank}" for rank in range(2 * per_host)
    ]


COUNTING = """
import pathlib, sys, numpy as np, hpcai
from hpcai.comm.executors import links
links.MIN_SPEEDUP = links.MIN_LONG_SPEED_RATIO = float(sys.argv[1])
comm = hpcai.init()
x = np.ones(25 << 18, np.float32)
def sent():
    comm.barrier()
    count = int(pathlib.Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())
    comm.barrier()
    return count
comm.allreduce(x)  # with the trials
before = sent()
comm.allreduce(x)
sys.stdout.write(f"sent {comm.layout.node_of(comm.rank)} {sent() - before}\\n")
"""


@pytest.mark.promise
@pytest.mark.parametrize("speedup", ["0", "inf"], ids=["connections", "messages"])
@pytest.mark.slow
def test_the_interfaces_count_the_bytes_that_the_counter_predicts(speedup, tmp_path):
    """Headers and acknowledgments add up to 7 % if packets are cut at the interface's MTU."""
    if why := refused():
        pytest.skip(why)
    layout = NodeLayout.of_sizes([2, 2])
    call = Call("allreduce", 25 << 18, 4)
    algorithm = cost_model.choose_for(call, table.WorldShape.of(layout), cost_model.Constants())
    program = tmp_path / "program.py"
    program.write_text(COUNTING)
    lines = [
        line.split() for line in across(2, program, speedup).splitlines() if line.startswith("sent")
    ]
    assert len(lines) == 4
    for _, node, sent in lines:
        counted = counter.bytes_leaving(
            layout, int(node), lambda rank: table.build(layout, rank, call, algorithm)
        )
        assert counted <= int(sent) <= 1.07 * counted


@pytest.mark.slow
def test_reproducible_training_gives_the_same_bits_across_a_link_as_on_one_rank(tmp_path):
    if why := refused():
        pytest.skip(why)
    train = (
        "-m",
        "hpcai.train",
        "--compress",
        "reproducible",
        "--steps",
        "100",
        "--hidden",
        "64,32",
    )
    assert run(1, *train[2:], "--run-dir", tmp_path / "0")[0] == 0
    for per_host in (1, 2):
        across(per_host, *train, "--run-dir", tmp_path / str(per_host))
    first, *others = (
        format.read(newest_checkpoint(tmp_path / name))[1].arrays for name in ("0", "1", "2")
    )
    for other in others:
        assert all(array.tobytes() == other[name].tobytes() for name, array in first.items())


@pytest.mark.slow
def test_the_lossless_codec_changes_no_bit_of_a_training_across_a_link(tmp_path):
    if why := refused():
        pytest.skip(why)
    settings = ("0", "1", "auto")
    for setting in settings:
        flags = ("--steps", "5", "--hidden", "1024,768", "--run-dir", tmp_path / setting)
        across(1, "-m", "hpcai.train", *flags, HPCAI_LOSSLESS=setting)
    first, *others = (
        format.read(newest_checkpoint(tmp_path / name))[1].arrays for name in settings
    )
    for other in others:
        assert all(array.tobytes() == other[name].tobytes() for name, array in first.items())


def struck(tmp_path, epochs, stall_s=4, **how):
    """Training across two hosts, struck after its first checkpoint; returns exit code and stderr."""
    if why := refused():
        pytest.skip(why)
    sign = tmp_path / "now"
    run_folder = tmp_path / "run"
    flags = [
        "--hidden",
        "64",
        "--checkpoint-steps",
        "20",
        "--stall-timeout",
        stall_s,
        "--epochs",
        epochs,
        "--run-dir",
        run_folder,
    ]
    process = started(1, "-m", "hpcai.train", *flags, LIMIT_S="280", STRIKE=str(sign), **how)
    wait_for(
        lambda: (
            process.poll() is not None or (run_folder.exists() and newest_checkpoint(run_folder))
        )
    )
    sign.touch()
    try:
        _, err = process.communicate(timeout=120)  # hangs if it takes longer
    finally:
        process.terminate()
    return process.returncode, err


@pytest.mark.slow
def test_a_link_that_comes_back_costs_the_time_it_was_away(tmp_path):
    code, err = struck(tmp_path, 20, stall_s=60, CUT_S="2")
    assert code == 0, err
    assert newest_checkpoint(tmp_path / "run").name == "step-000000240"


def test_a_link_that_stays_cut_ends_the_job_and_names_the_missing_ranks(tmp_path):
    code, err = struck(tmp_path, 5000)
    assert code != 0  # 137: mpirun was ended, since it could not end itself
    assert "waited 4 s in" in err
    assert "for rank 1, which did not come" in err or "for rank 0, which did not come" in err


@pytest.mark.promise
def test_a_lost_host_ends_the_job_and_the_run_goes_on_elsewhere(tmp_path):
    """Open MPI's launcher ends with 0 then, which is why the batch script looks whether all nodes
    are there (slurm/).
    """
    struck(tmp_path, 5000, KILL="1")
    step = int(newest_checkpoint(tmp_path / "run").name.split("-")[1])
    flags = [
        "--hidden",
        "64",
        "--steps",
        step + 5,
        "--resume",
        "auto",
        "--run-dir",
        tmp_path / "run",
    ]
    code, _, err = run(2, "--checkpoint-steps", "0", *flags)
    assert code == 0, err
    assert int(newest_checkpoint(tmp_path / "run").name.split("-")[1]) == step + 5


WAITING = """
import time, pathlib, sys, hpcai
comm = hpcai.init()
pathlib.Path(sys.argv[1], str(comm.rank)).touch()
time.sleep(1000)
"""


@pytest.mark.parametrize("name", ["TERM", "INT", "HUP", "KILL"])
@pytest.mark.parametrize("early", [True, False])
@pytest.mark.slow
def test_a_signal_at_any_time_leaves_nothing_behind(tmp_path, name, early):
    """While namespaces are made, or while ranks are at work.

    After SIGKILL processes end, and the next start removes the rest.
    """
    if why := refused():
        pytest.skip(why)
    folder = tmp_path / "temporary"
    folder.mkdir()
    process = started(1, "-c", WAITING, tmp_path, LIMIT_S="200", TMPDIR=str(folder))
    wait_for(
        lambda: (
            namespaces(process)
            if early
            else (tmp_path / "0").exists() and (tmp_path / "1").exists()
        )
    )
    below = descendants(process.pid)
    process.send_signal(signal.Signals[f"SIG{name}"])
    process.communicate(timeout=100)
    assert process.returncode in (128 + signal.Signals[f"SIG{name}"], -signal.Signals[f"SIG{name}"])
    wait_for(lambda: not [pid for pid in below if Path(f"/proc/{pid}").exists()])
    if name == "KILL":
        assert namespaces(process)
        subprocess.run(
            ["bash", SCRIPT, "no rate", "1", "true"],
            capture_output=True,
            timeout=100,
            env=environment(TMPDIR=str(folder)),
        )
    assert not namespaces(process)
    assert not list(folder.iterdir())
