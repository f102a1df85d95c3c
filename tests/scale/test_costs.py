"""One real rank among 16,384: what a start, a step, an epoch and the end cost it, against the same
among 16.
"""

import functools
import math

import pytest

from hpcai.comm.communicator import Communicator
from hpcai.ops import native
from hpcai.train import loop
from tests.scale import costs
from tests.support.scale.stub_job import wrapping

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not native.is_native(), reason="needs the native executor"),
]

MANY = 16_384

OUTSIDE_THE_TRAINER = ("comm", "data")


@functools.cache
def among_16(training):
    """Return the cost for rank 0 and for the first rank of the last node, on 2 nodes: the cheapest
    layout that has messages.
    """
    costs.measure(16, 8, costs.TRAININGS[training])
    return list(costs.measure(16, 8, costs.TRAININGS[training], others=[8]).values())


def of_trainer(by_package):
    return sum(count for package, count in by_package.items() if package not in OUTSIDE_THE_TRAINER)


@pytest.mark.parametrize(
    "training, per_node", [("plain", 128), ("plain", 4), ("ZeRO", 128), ("int8", 128)]
)
def test_a_rank_among_16384_pays_little_more_than_among_16(training, per_node):
    few = among_16(training)
    many = costs.measure(MANY, per_node, costs.TRAININGS[training], others=[MANY - per_node])
    nodes = MANY // per_node
    rounds = math.log2(MANY)
    for before, (rank, cost) in zip(few, many.items(), strict=True):
        step = cost.phases["step"]
        assert 0 < step.lines.total() <= 2 * before.phases["step"].lines.total()
        assert 0 < step.messages <= 8 * rounds + nodes * (training == "int8")
        assert cost.descriptors == before.descriptors
        assert of_trainer(cost.kept_bytes) < 1.5 * of_trainer(before.kept_bytes)
        assert not cost.object_gathers, "take a vote instead (hpcai/comm/base/votes.py)"
        if training != "int8":  # its rows grow with the part of the array that a rail encodes
            assert step.peak_bytes < 2 * before.phases["step"].peak_bytes
        for name, phase in cost.phases.items():
            if name != "step":
                assert phase.messages <= 2 * rounds * before.phases[name].messages + nodes, name
            if (name, rank) != ("end", 0):  # rank 0 lists each rank's waiting time
                assert of_trainer(phase.lines) <= 2 * of_trainer(before.phases[name].lines), name


def test_int8_takes_the_same_python_work_on_any_number_of_nodes():
    among_16("int8")
    on_16, on_256 = (
        costs.measure(4 * nodes, 4, costs.TRAININGS["int8"])[0].phases["step"]
        for nodes in (16, 256)
    )
    assert on_256.lines["reduce"] <= on_16.lines["reduce"]


@pytest.mark.smoke
def test_a_rank_that_is_not_the_first_of_its_node_sends_nothing_in_a_short_call():
    among_16("plain")
    tiny = costs.measure(256, 128, {"hidden": (4,)}, others=[255])
    assert (tiny[0].phases["step"].messages, tiny[255].phases["step"].messages) == (1, 0)


@pytest.mark.parametrize("module, function", [(loop.resume, "replica_for"), (loop, "after_step")])
def test_a_new_all_gather_of_objects_is_found(module, function):
    def with_gather(original, *arguments):
        comm = arguments[-1] if isinstance(arguments[-1], Communicator) else arguments[-1].comm
        assert len(comm.allgather_object(None)) == 16
        return original(*arguments)

    with wrapping(module, function, with_gather):
        cost = costs.measure(16, 8, {"hidden": (4,)})[0]
    assert set(cost.object_gathers) == {__name__}
