"""Replays of schedules in SimGrid, on 16 nodes."""

import pytest

from bench.core import simulated, simulated_replay
from bench.core.simulated_replay import FOLD_BYTE_S, FatTree
from hpcai.comm.algorithms.schedule import Call

TREE = FatTree(nodes=16, nodes_per_leaf=4, uplinks=4)
SIZES = (4 << 10, 1 << 20, 32 << 20)

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def needs_simgrid():
    if simulated_replay.find_simgrid() is None:
        pytest.skip("no Python has SimGrid")


def test_auto_is_near_the_best_and_the_ring_takes_the_time_of_its_steps():
    times = simulated.allreduce_seconds(TREE, SIZES)
    assert (
        max(simulated.auto_ratio(16, nbytes, seconds) for nbytes, seconds in times.items())
        <= simulated.LIMIT
    )
    chunk = (1 << 20) // 16
    opening_s = 4 * (2e-6 + 8 / 25e9)
    assert times[1 << 20]["hierarchical"] == pytest.approx(
        opening_s + 30 * (2e-6 + chunk / 25e9) + 15 * chunk * FOLD_BYTE_S
    )


def test_extrapolated_lockstep_takes_as_long_as_all_ranks_own_schedules():
    program = simulated_replay.lockstep(16, Call("allreduce", 8 << 20, 4), "hierarchical")[
        "program"
    ]
    assert any(action[0] == "extrapolate" for action in program)
    assert max(simulated.lockstep_errors(TREE, SIZES)) < 0.03


def test_fewer_spines_slow_the_halving_but_not_the_ring():
    full, tapered = (
        simulated.allreduce_seconds(tree, (32 << 20,))[32 << 20]
        for tree in (TREE, TREE._replace(uplinks=2))
    )
    assert tapered["hierarchical"] == pytest.approx(full["hierarchical"])
    assert tapered["halving_doubling"] > 1.5 * full["halving_doubling"]
