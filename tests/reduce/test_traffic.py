"""The stated bytes of a reduction are those that the schedules of all ranks of a node send."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from hpcai.comm.algorithms import compressed
from hpcai.comm.algorithms.schedule import Send
from hpcai.comm.base.layout import NodeLayout
from hpcai.reduce.buckets.traffic import scheduled_bytes
from hpcai.reduce.reducers.wire import flat_call


@pytest.mark.parametrize("kind", ["allreduce", "reduce_scatter"])
@pytest.mark.parametrize(
    "nodes, per_node, length", [(2, 8, 85_002), (16, 8, 170_000), (4, 128, 2_200_000)]
)
def test_rails_that_do_not_divide_a_node(kind, nodes, per_node, length):
    layout = NodeLayout.of_sizes([per_node] * nodes)
    call = replace(flat_call("fp8", (), length), kind=kind)
    sent = sum(
        step.span.nbytes
        for rank in range(per_node)
        for step in compressed.build(layout, rank, call, opens=False).steps
        if isinstance(step, Send) and step.peer >= per_node
    )
    comm = SimpleNamespace(size=layout.size, layout=layout)
    assert scheduled_bytes(comm, call) == pytest.approx(sent, rel=0.05)
