"""Every kind of loop names its slow rank, and no other. All times are synthetic."""

import json
import socket
import threading
from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from hpcai.comm import Communicator, stragglers, threads, timeouts
from hpcai.errors import Preempted
from hpcai.run.queue import signals
from tests.support import command

HOST = socket.gethostname()


class RankClock(threading.local):
    now = 0.0
    waited_s = 0.0

    def step(self, rank, work_s):
        self.now += max(work_s)
        self.waited_s += max(work_s) - work_s[rank]


@pytest.fixture
def clock(monkeypatch):
    clock = RankClock()
    monkeypatch.setattr(stragglers, "perf_counter", lambda: clock.now)
    waited_s = property(lambda comm: 0.0 if comm.path else clock.waited_s)
    monkeypatch.setattr(Communicator, "waited_s", waited_s)
    return clock


@pytest.fixture
def named(monkeypatch):
    ranks = []
    monkeypatch.setattr(stragglers, "announce", lambda found, *_: ranks.append(found["late_rank"]))
    return ranks


def loop(folder, clock, work_s, loops="steps", leaves_at=None):
    def program(comm):
        with hpcai.Run(folder, comm=comm) as run:
            run.track(weights=np.zeros(1))
            for step in getattr(run, loops)(len(work_s)):
                clock.step(comm.rank, work_s[step])
                if step == leaves_at:
                    run._program.steps.exchange.request(signals.LEAVE)

    threads.run(len(work_s[0]), program)
    return json.loads((folder / "summary.json").read_text())


@pytest.mark.parametrize("loops", ["steps", "epochs"])
def test_run_names_the_slow_rank_and_its_host(tmp_path, clock, named, loops):
    summary = loop(tmp_path, clock, [[0.25, 1.0, 0.25]] * 17, loops)
    assert summary["waiting"] == {
        "waited_s": [12.0, 0.0, 12.0],
        "late_rank": 1,
        "cost_s": 12.0,
        "share": 0.75,
        "host": HOST,
        "significant": True,
    }
    assert named == [1]


def test_a_long_run_compares_whenever_its_time_has_doubled(tmp_path, clock, named):
    loop(tmp_path, clock, [[0.25, 1.0]] * 300)
    assert named == [1] * 4  # after 1, 2 and 4 minutes, and at the end


def test_a_preempted_run_names_the_slow_rank(tmp_path, clock, named):
    with pytest.raises(Preempted):
        loop(tmp_path, clock, [[0.25, 1.0]] * 40, leaves_at=20)
    assert named == [1]


def test_no_rank_is_named_beside_nccl(tmp_path, clock, named, monkeypatch):
    monkeypatch.setattr(
        "hpcai.run.steps.torch_groups", SimpleNamespace(longest_timeout_s=lambda: 600)
    )
    assert "waiting" not in loop(tmp_path, clock, [[0.25, 1.0]] * 20)
    assert not named


EQUAL = {
    "exactly": [[1.0, 1.0]] * 40,
    "but for one pause": [[1.0, 1.0]] * 20 + [[500.0, 1.0]] + [[1.0, 1.0]] * 20,
    "but for noise": np.random.default_rng(0).exponential(size=(40, 4)).tolist(),
    "but for rank 0's metrics": [[9e-4, 1e-4]] * 300,
    "within 5%": [[1.0, 1.04]] * 40,
}


@pytest.mark.parametrize("how", EQUAL)
def test_equal_ranks_are_not_blamed(tmp_path, clock, named, how):
    assert "waiting" not in loop(tmp_path, clock, EQUAL[how])
    compare_at_exit(np.array(EQUAL[how]))
    assert not named


@pytest.mark.parametrize("pause_s", [[15.0, 0.0], [0.0, 20.0]])
def test_one_pause_does_not_hide_the_slow_rank(tmp_path, clock, named, pause_s):
    work_s = np.array([[0.05, 0.15]] * 200)
    work_s[100] += pause_s
    assert loop(tmp_path, clock, work_s.tolist())["waiting"]["late_rank"] == 1
    compare_at_exit(work_s)
    assert named == [1, 1]


def compare_at_exit(work_s, untimed=None):
    steps_s = work_s.max(axis=1).tolist()
    ranks = [stragglers.ExitComparison(rank, work_s.shape[1]) for rank in range(work_s.shape[1])]
    for rank, comparison in enumerate(ranks):
        if rank != untimed:
            comparison.timer = stragglers.WaitTimer(None)
            for own_s, step_s in zip(work_s[:, rank].tolist(), steps_s, strict=True):
                comparison.timer.add_step(step_s - own_s, step_s)
    summed, minimized = zip(*(comparison.operands() for comparison in ranks), strict=True)
    reduced = np.sum(summed, axis=0), np.min(minimized, axis=0)
    for comparison in ranks:
        comparison.report(*reduced)


@pytest.mark.parametrize(
    "slow, untimed, expected", [([], None, []), ([9000, 9001], None, [9000]), ([9000], 5, [])]
)
def test_one_of_16384_ranks_speaks_at_the_exit(named, slow, untimed, expected):
    work_s = np.random.default_rng(0).uniform(0.5, 1.0, (20, 16384))
    work_s[:, slow] = 2.0
    compare_at_exit(work_s, untimed)
    assert named == expected


def test_waits_for_messages_count_outside_of_collectives(monkeypatch):
    comm = threads.alone()
    time = SimpleNamespace(now=1.0, monotonic=lambda: time.now)
    monkeypatch.setattr(timeouts, "time", time)

    def wait_for(seconds, **kind):
        with timeouts.TimedWait(comm.transport, **kind) as wait:
            time.now += seconds
            wait.seconds()

    timer = stragglers.WaitTimer(comm)
    timer.end_step()
    with timer.timing_step():
        wait_for(0.125)
        wait_for(0.25, for_gpu=True)
        with comm.guard.closed_for("allreduce"):
            wait_for(0.5)
    assert timer.waited_s == 0.125


TORCH_PROGRAM = """
import sys, torch
from hpcai.comm import Communicator, stragglers

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
stragglers.perf_counter = lambda: float(step)
Communicator.waited_s = property(lambda comm: 0.5 * step * (rank == 0 and not comm.path))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters())
for step in range(41):
    model(torch.ones(2)).sum().backward()
    optimizer.step()

torch.compile(lambda: optimizer.step(), backend="eager")()
reasons = torch._dynamo.utils.counters["graph_break"]
print(sum("graph_break()" not in reason for reason in reasons))
torch.distributed.destroy_process_group()
sys.exit(85 * rank)
"""


@pytest.mark.slow
@command.needs_mpirun
def test_hpcai_torch_names_the_slow_rank_when_ranks_end_differently(tmp_path):
    pytest.importorskip("torch")
    path = tmp_path / "train.py"
    path.write_text(TORCH_PROGRAM)
    code, out, err = command.run(2, program=("-m", "hpcai.torch", path))
    assert (code, out.split()) == (85, ["0", "0"]), err
    assert err.count(f"ranks waited 20.0 s (50% of the steps' time) for rank 1 on {HOST}.") == 1
