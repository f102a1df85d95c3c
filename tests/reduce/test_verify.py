"""Checks for silent corruption in a program's own loop: which rank each of them names."""

import itertools
import pickle
import socket
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.common.xp import bfloat16
from hpcai.errors import RankMismatch, SilentCorruption
from hpcai.reduce import verify
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.wire import flat_call
from hpcai.reduce.verify import Fault
from tests.support import device
from tests.support.collectives import in_place
from tests.support.nodes import on_nodes


def named(size, program):
    """Return (ranks, certain) of the error, which all ranks must have alike; None without an error."""

    def caught(comm):
        try:
            program(comm)
        except SilentCorruption as error:
            return pickle.loads(pickle.dumps(error))
        return None

    errors = threads.run(size, caught)
    assert len(set(map(str, errors))) == 1
    if errors[0] is None:
        return None
    assert errors[0].hosts == (socket.gethostname(),)
    return errors[0].ranks, errors[0].certain


@pytest.mark.parametrize(
    "values, expected",
    [
        ([1, 1, 1], None),
        ([np.nan, np.nan], None),
        ([-0.0, 0.0, 0.0], ((0,), True)),
        ([1, 2, 1, 3, 1], ((1, 3), True)),
        ([1, 2], ((0, 1), False)),
        ([1, 1, 2, 2], ((0, 1, 2, 3), False)),
    ],
)
def test_the_majority_decides_between_copies(values, expected):
    assert (
        named(
            len(values),
            lambda comm: verify.require_equal(comm, {"a": [1], "b": np.float32(values[comm.rank])}),
        )
        == expected
    )


@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize(
    "wrong_calls", [(), (0,), (1,), range(5)], ids=["none", "replay", "own", "always"]
)
def test_a_replay_names_the_rank_unless_two_ranks_keep_disagreeing(size, wrong_calls):
    def program(comm):
        calls = itertools.count()
        result = verify.replay(
            comm, lambda rank: {"g": rank + 0.5 * (next(calls) in wrong_calls and comm.rank == 1)}
        )
        assert result == {"g": comm.rank}

    expected = ((0, 1), False) if size == 2 and len(wrong_calls) > 1 else ((1,), True)
    assert named(size, program) == (expected if wrong_calls else None)


@pytest.mark.parametrize("dtype", [np.float32, np.float64, np.float16, bfloat16, np.int64])
@pytest.mark.parametrize("size, n", [(1, 5), (3, 0), (4, 2), (3, 7000)])
def test_a_verified_sum_is_the_sum(dtype, size, n, monkeypatch):
    monkeypatch.setattr(verify, "SEGMENT_BYTES", 1)
    x = np.random.default_rng(0).integers(-9, 9, (size, n))
    for op, expected in (("sum", x.sum(0)), ("max", x.max(0))):
        for result in threads.run(
            size,
            lambda comm, op=op: in_place(
                verify.Verified(comm).allreduce, x[comm.rank].astype(dtype), op
            ),
        ):
            np.testing.assert_array_equal(result.astype(np.int64), expected)


def test_a_rank_that_adds_wrongly_is_named(monkeypatch):
    fold = verify._fold_rows
    monkeypatch.setattr(
        verify,
        "_fold_rows",
        lambda rows, op: fold(rows, op) + (threading.current_thread().name == "rank 2"),
    )
    assert named(4, lambda comm: verify.Verified(comm).allreduce(np.ones(100))) == ((2,), True)


@pytest.mark.each_value
@pytest.mark.parametrize("codec", ["none", "dynamiq:4", "topk:0.1", "powersgd:2"])
@pytest.mark.parametrize(
    "senders, expected", [((), None), ((0,), ((0, 2), False)), ((0, 3), ((2,), True))]
)
def test_a_damaged_payload_names_its_ends_and_two_name_their_common_rank(
    monkeypatch, codec, senders, expected
):
    allgather = Communicator.allgather

    def damaging(comm, x):
        allgather(comm, x)
        for sender in senders if comm.rank == 2 and x.shape != (4, 16) else ():
            x.reshape(-1)[comm.chunk(x.size, sender)].view(np.uint8)[0] ^= 1
        return x

    def program(comm):
        reducer = by_name(codec, 4, places=[(0, (64, 64))])
        x = np.arange(4096, dtype=np.float32) + comm.rank
        reducer.reduce(x, verify.Verified(comm), reducer.init(x))

    monkeypatch.setattr(Communicator, "allgather", damaging)
    assert named(4, program) == expected


def verified_mean(comm, announced, n):
    x = np.full(n, comm.rank, np.float32)
    residual = np.zeros_like(x)
    assert (
        verify.Verified(comm).compressed_mean(flat_call("bf16", (), announced), [x], residual) >= 0
    )
    return x


@pytest.mark.parametrize(
    "call, error",
    [
        (lambda comm: verify.require_equal(comm, np.ones(3)), TypeError),
        (lambda comm: verify.require_equal(comm, {"a": {"b": 1}}), TypeError),
        (lambda comm: verify.replay(comm, lambda rank: None), TypeError),
        (lambda comm: verify.Verified(comm).allreduce(np.ones(8)[::2]), ValueError),
        (lambda comm: verify.Verified(comm).allreduce(np.ones(8), "prod"), ValueError),
        (lambda comm: verify.Verified(comm).allreduce(np.ones(7 + comm.rank)), RankMismatch),
        (lambda comm: verify.Verified(comm).allreduce([1.0]), ValueError),
        (lambda comm: verify.Verified(comm).allreduce(np.frombuffer(bytes(8))), ValueError),
        (lambda comm: verified_mean(comm, 7 + comm.rank, 7 + comm.rank), RankMismatch),
        (lambda comm: verified_mean(comm, 7, 7 + comm.rank), ValueError),
    ],
)
def test_a_wrong_call_is_no_corruption(call, error):
    with pytest.raises(error, match="expected"):
        threads.run(2, call)


def test_a_verified_mean_is_for_floats():
    means = threads.run(
        2,
        lambda comm: in_place(
            verify.Verified(comm).allreduce, np.float32([1, comm.rank]), "mean"
        ).tolist(),
    )
    assert means == [[1, 0.5]] * 2
    with pytest.raises(ValueError, match="the mean of floats; got 'mean' of int32"):
        verify.Verified(threads.alone()).allreduce(np.ones(2, np.int32), "mean")


@pytest.mark.parametrize(
    "per_node, senders, expected",
    [
        (4, (), None),
        (4, (0,), ((0, 2), False)),
        (4, (0, 3), ((2,), True)),
        (2, (0,), ((0, 2), False)),
    ],
)
def test_damaged_records_of_a_wire_format_name_their_ends(monkeypatch, per_node, senders, expected):
    send = ThreadTransport.send

    def damaging(transport, x, peer, lane):
        if transport.rank in senders and peer == 2 and x.nbytes in (4 * 260, 16 * 260):
            x = x.copy()
            x[9] ^= 1
        return send(transport, x, peer, lane)

    def program(comm):
        reducer = by_name("int8", 4)
        x = np.arange(4096, dtype=np.float32) + comm.rank
        reducer.reduce(x, verify.Verified(comm), reducer.init(x))

    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    monkeypatch.setattr(ThreadTransport, "send", damaging)
    assert named(4, program) == expected


def backward(size, program):
    """Return the set of results on ranks whose order is the reverse of the job's."""
    return set(threads.run(size, lambda world: program(world.split(0, size - world.rank))))


def test_a_fault_names_three_differing_arrays_and_the_rank_in_the_job():
    def program(comm):
        return verify.majority_fault(comm, {"same": 1} | dict.fromkeys("abcd", comm.rank == 0))

    assert backward(3, program) == {("the copies of a, b, c differ", (2,), True, False)}


@pytest.mark.parametrize(
    "error_of, expected",
    [
        (lambda rank, call: rank == 1, None),
        (lambda rank, call: rank == 3, ((0,), True, False)),
        (lambda rank, call: rank, ((0, 1, 3), False, False)),
        (lambda rank, call: (rank, call), ((0, 1, 3), False, True)),
    ],
    ids=["no member", "one member", "each member", "random"],
)
def test_a_cross_check_among_some_ranks(error_of, expected):
    def program(comm):
        calls = itertools.count()
        part = max(0, comm.rank - 1)

        def digest_at(shift):
            return (part - shift) % 3, error_of(comm.rank, next(calls))

        if not expected:
            comm.allgather_object = None  # equal results are not gathered
        fault = verify.cross_check(comm, digest_at(0), digest_at(1), digest_at, "x", [0, 2, 3])
        assert next(calls) == (5 if expected else 2)
        return fault and fault[1:]

    assert backward(4, program) == {expected}


def test_a_sound_group_repeats_its_computation_with_a_faulty_one():
    def program(world):
        shifts = []
        pair = world.split(world.rank % 2)
        own = "wrong" if world.rank == 3 else None
        fault = verify.cross_check(pair, own, None, shifts.append, "x", world=world)
        assert shifts == [2, 0, 1]
        return fault and fault.ranks

    assert threads.run(4, program) == [None, (3,), None, (3,)]


@pytest.mark.parametrize(
    "last, merged", [(None, ((5,), True)), (Fault("b", (2,), True), ((2, 5), False))]
)
def test_faults_of_several_groups_are_not_certain(last, merged):
    faults = [None, Fault("a", (5,), True), last]
    assert backward(3, lambda comm: verify.merge_faults(comm, faults[comm.rank])) == {
        Fault("a", *merged)
    }


@pytest.mark.parametrize(
    "ranks, certain, cores, who",
    [
        ((2,), False, {7}, "rank 2 (host 2, core 7)"),
        ((0,), True, {6, 7}, "rank 0 (host 0)"),
        ((0, 1), True, {7}, "ranks 0, 1 (hosts 0, 1)"),
        ((0, 1, 2), False, {7}, "one of ranks 0, 1, 2 (hosts 0, 1 and more)"),
    ],
)
def test_an_error_says_where_the_ranks_run(monkeypatch, ranks, certain, cores, who):
    def program(comm):
        return str(verify.as_error(comm, Fault("x", ranks, certain)))

    host = SimpleNamespace(gethostname=lambda: threading.current_thread().name[-1])
    monkeypatch.setattr(verify, "socket", host)
    monkeypatch.setattr(verify.topology, "own_cpus", lambda: cores)
    monkeypatch.setattr(verify, "MAX_NAMED_HOSTS", 2)
    assert backward(3, program) == {f"silent corruption on {who}: x"}


@pytest.mark.parametrize(
    "senders, ranks, more", [({0: 1}, (2, 3), ""), ({0: 1, 2: 3}, (0, 1, 2, 3), ", and 1 more")]
)
def test_the_first_damaged_link_is_named_and_the_others_are_counted(senders, ranks, more):
    def program(comm):
        rows = np.zeros((4, 1))

        def damaging(x):
            Communicator.alltoall(comm, x)
            if x is rows and comm.rank in senders:
                x[senders[comm.rank]] = 1

        comm.alltoall = damaging
        with pytest.raises(SilentCorruption, match=f"rank 2 to rank 3 .* digest{more}$") as error:
            verify.Verified(comm).alltoall(rows)
        return error.value.ranks

    assert backward(4, program) == {ranks}


@pytest.mark.parametrize("library", ["numpy", pytest.param("cupy", marks=pytest.mark.slow)])
def test_verified_collectives_return_their_results(library):
    xp = device.library(library)

    def program(comm):
        verified = verify.Verified(comm)
        assert verified.reduce_scatter(xp.asarray([1.0, 2.0])).tolist() == [2 + 2 * comm.rank]
        assert verified.broadcast(np.array([comm.rank])).tolist() == [0]
        for collective in (verified.alltoall, verified.allgather):
            assert in_place(collective, np.full((2, 1), comm.rank)).tolist() == [[0], [1]]

    threads.run(2, program)


@pytest.mark.parametrize("n", [5, 40_001])
def test_a_verified_wire_format_reaches_all_ranks_of_a_node(n):
    np.testing.assert_array_equal(on_nodes("abab", lambda comm: verified_mean(comm, n, n)), 1.5)
