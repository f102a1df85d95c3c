"""What the runner of collectives between nodes chooses, and what it measures."""

from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm.algorithms import compressed
from hpcai.comm.algorithms.schedule import FABRIC, Call
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.runner import call_of
from hpcai.comm.transport.threads import ThreadTransport
from tests.support.nodes import on_nodes


@pytest.fixture(autouse=True)
def untuned(monkeypatch, tmp_path):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))


def runner_of(hosts):
    return on_nodes(hosts, lambda comm: comm.runner)[0]


def test_16_bit_floats_are_widened_only_for_several_folds():
    for dtype, op, size in [("f2", "sum", 2), ("f2", "", 3), ("f4", "sum", 3)]:
        assert not call_of("allreduce", np.ones(5, dtype), op, 0, size).widens
    assert call_of("reduce", np.ones(5, "f2"), "mean", 1, 3) == Call("reduce", 5, 2, True, 3, 1)


@pytest.mark.parametrize(
    "library, hosts, halved",
    [("Open MPI", "ab", [4001, 8000]), ("Open MPI", "abc", []), ("", "ab", [])],
)
def test_two_ranks_send_halves_that_open_mpi_sends_eagerly(monkeypatch, library, hosts, halved):
    monkeypatch.setattr(ThreadTransport, "describe", lambda self: library)
    runner = runner_of(hosts)
    for nbytes in (2, 4000, 4001, 8000, 8001):
        chosen = runner.choose(Call("allreduce", nbytes, 1))
        assert chosen == ("hierarchical" if nbytes in halved else "short")
    assert runner.choose(Call("allreduce", 2000, 4)) == ("hierarchical" if halved else "short")


@pytest.mark.parametrize("ulfm, chosen", [("0", "mpi"), ("1", "short")])
def test_a_faster_library_is_never_used_in_a_schedule_or_under_ulfm(monkeypatch, ulfm, chosen):
    constants = cost_model.Constants(library_byte_s=1e-20)
    monkeypatch.setattr(cost_model, "load", lambda library, shape: (constants, "tuned"))
    monkeypatch.setenv(cost_model.ulfm.ENABLED, ulfm)
    runner = runner_of("ab")
    call = Call("allreduce", 2, 4)
    assert (runner.choose(call), runner._choose_f32(2)) == (chosen, "halving_doubling")
    assert runner.schedule(call, "auto", FABRIC) == runner.schedule(call, "short", FABRIC)


def test_the_library_gets_no_complex_products_bit_operations_or_empty_arrays(monkeypatch):
    def run_library(transport, x, op):
        transport.library_allreduce(x, op)

    monkeypatch.setattr("hpcai.comm.executors.runner.run_library", run_library)

    def program(comm):
        comm.transport.library_allreduce = library = Mock()
        for dtype, op in [("c8", "prod"), ("i4", "bor"), ("c8", "sum"), ("f4", "prod")]:
            for length in (0, 2):
                comm.allreduce(np.ones(length, dtype), op, algorithm="mpi")
        return [(call.args[0].dtype, call.args[1]) for call in library.mock_calls]

    assert on_nodes("ab", program) == [[("c8", "sum"), ("f4", "prod")]] * 2


@pytest.mark.parametrize(
    "hosts, form, lengths, asked",
    [
        ("ab", "int8", [8], []),
        ("ab", "int8", [2**20], [("u1", "hierarchical")]),
        ("abc", "int8", [2**20], [("u1", "halving_doubling")]),
        ("abc", compressed.EXACT, [2**20], [("f4", "hierarchical")]),
        ("abc", compressed.EXACT, [2**20, 8], [("f4", "halving_doubling")]),
    ],
)
def test_the_links_learn_whether_a_bucket_is_a_ring_of_floats(hosts, form, lengths, asked):
    runner = runner_of(hosts)
    runner.links = Mock(is_due=lambda call, dtype: False)
    runner._execute = Mock(return_value=0)
    bucket = compressed.CompressedCall(form, tuple(((0, length),) for length in lengths))
    assert runner.run_compressed((1,), bucket, (), 0) == 0
    assert [call.args[1:] for call in runner.links.way.mock_calls] == asked
    assert runner.links.count.call_count == len(asked)


def test_waits_between_nodes_and_on_the_node_are_limited_and_counted():
    comm, alone, _ = on_nodes("aba", lambda comm: comm)
    assert (alone.waiting_since, alone.runner.node_transport) == (0, None)
    runner = comm.runner
    runner.executor = Mock(waited_s=4, waiting_since=3)
    runner._coded_executor = Mock(waited_s=1)
    runner.memory = Mock(native=Mock(waiting_since=8))
    assert (comm.waited_s, comm.waiting_since) == (5, 8)
    comm.limit_waits(77)
    for part in (runner.executor.native, runner.memory.native, runner.node_transport):
        assert part.timeout_s == 77
    assert runner_of("aa").waited_s == 0
