"""Which `Pack`s become one kernel, and for which work the host waits."""

from collections import Counter

import pytest

from hpcai.comm.algorithms import table
from hpcai.comm.algorithms.schedule import (
    Await,
    Call,
    ChunkPieces,
    Copy,
    Fold,
    OnNode,
    Pack,
    Receive,
    Send,
    Slots,
    Span,
)
from hpcai.comm.executors import cost_model
from hpcai.comm.gpu.plan import Copies, plan
from hpcai.comm.gpu.schedules import DEVICE_PACING
from tests.comm.algorithms.steps import lengths_of, steps_of

FIRST, SECOND, THIRD = Span(0, 0, 24).cut(3, 1)


def names(steps, staged=()):
    return " ".join(type(action).__name__ for action in plan(steps, staged))


def pack(out, source):
    n = source.nbytes // 2
    return Pack(ChunkPieces(source, 2, 1, range(1), 0, n), Slots(out, out.nbytes // n, n, n), False)


@pytest.mark.parametrize(
    "out, source",
    [
        (Span(1, 16, 24), FIRST),
        (THIRD, Span(1, 0, 8)),
        (THIRD, FIRST.at(0, 4)),
        (THIRD, SECOND),
        (FIRST, THIRD),
    ],
)
def test_packs_of_other_buffers_or_casts_and_dependent_ones_stay_apart(out, source):
    assert names([pack(SECOND, FIRST), pack(out, source)]) == "Copy Copy"


def test_packs_are_joined_across_waits():
    steps = [pack(Span(1, 40, 56), FIRST), Await(3), pack(Span(1, 8, 16), THIRD.at(0, 4))]
    wait, copies = plan(steps, staged=())
    assert wait == Await(3)
    assert copies.spans.tolist() == [[40, 0, 8], [8, 16, 4]]
    assert copies._replace(spans=None) == Copies(Span(1, 8, 56), Span(0, 0, 20), None, 8, "widen")


@pytest.mark.parametrize(
    "work, reads",
    [
        (Fold(FIRST, FIRST, SECOND, 1), [SECOND]),
        (Copy(FIRST, SECOND), [SECOND]),
        (OnNode("allreduce", FIRST, 1, 2, 0), []),
    ],
)
def test_a_message_waits_for_the_last_work_in_its_way(work, reads):
    name = names([work])
    for span in (FIRST, SECOND, THIRD):
        for kind, in_the_way in ((Send, [FIRST]), (Receive, [FIRST, *reads])):
            queued = f"{name} Record" if span in in_the_way else f"Record {name}"
            steps = [work, kind(0, 1, span), kind(1, 1, span)]
            assert names(steps) == f"{queued} AwaitGpu {kind.__name__} {kind.__name__}"


def test_a_staged_receive_waits_for_nothing_and_is_uploaded_before_it_is_forwarded():
    steps = [Receive(0, 1, FIRST), Await(0), Send(0, 2, FIRST), Await(0)]
    assert names(steps, staged=range(9)) == "Receive Await Upload Record Download Send Await"


@pytest.mark.parametrize("algorithm", ["hierarchical", "halving_doubling"])
@pytest.mark.parametrize(
    "kind", ["allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall"]
)
def test_the_work_of_the_host_grows_only_with_the_messages(kind, algorithm):
    for nodes in (4, 128):
        hosts = [rank // 4 for rank in range(4 * nodes)]
        steps = steps_of(hosts, 5, Call(kind, 6 << 20, 4), algorithm, DEVICE_PACING)
        actions = Counter(names(steps).split())
        assert actions.total() <= 12 + 5 * (actions["Send"] + actions["Receive"])
        if "reduce" not in kind and algorithm == "hierarchical":
            assert actions["Copies"] <= 3
            assert actions["AwaitGpu"] <= 2


def test_an_alltoall_along_a_rail_takes_one_copy_and_one_wait():
    steps = steps_of(range(100), 5, Call("alltoall", 1_600_000), "ring", DEVICE_PACING)
    expected = Counter(Copy=1, Record=1, AwaitGpu=1, Send=99, Receive=99, Await=198)
    assert Counter(names(steps).split()) == expected


def test_the_messages_of_a_long_array_are_longer_than_on_cpus():
    steps = steps_of("aaaabbbbcccc", 0, Call("allreduce", 24 << 20, 4), pacing=DEVICE_PACING)
    assert lengths_of(steps) == [8 << 20] * 4


@pytest.mark.parametrize("nodes", [12, 128, 1000])
@pytest.mark.parametrize("kind", ["allreduce", "reduce_scatter"])
def test_the_waits_of_auto_grow_with_the_logarithm_of_the_nodes(nodes, kind):
    shape = table.WorldShape(nodes, 4, 4 * nodes)
    call = Call(kind, 25 << 18, 4)
    constants = cost_model.on_gpus(cost_model.Constants(), cost_model.GpuCosts(), 4)
    algorithm = cost_model.choose_for(call, shape, constants)
    for rank in (0, shape.ranks - 3):
        built = table.build(shape.layout(), rank, call, algorithm, DEVICE_PACING, opens=False)
        assert names(built.steps).count("AwaitGpu") <= nodes.bit_length() + 3
