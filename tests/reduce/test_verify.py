"""Checks for silent corruption in a program's own loop: which rank each of them names."""

import itertools
import pickle
import socket
import threading

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.core.xp import bfloat16
from hpcai.errors import RankMismatch, SilentCorruption
from hpcai.reduce import verify
from hpcai.reduce.named import by_name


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
            lambda comm, op=op: verify.Verified(comm).allreduce(x[comm.rank].astype(dtype), op),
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


@pytest.mark.parametrize(
    "call, error",
    [
        (lambda comm: verify.require_equal(comm, np.ones(3)), TypeError),
        (lambda comm: verify.require_equal(comm, {"a": {"b": 1}}), TypeError),
        (lambda comm: verify.replay(comm, lambda rank: None), TypeError),
        (lambda comm: verify.Verified(comm).allreduce(np.ones(8)[::2]), ValueError),
        (lambda comm: verify.Verified(comm).allreduce(np.ones(8), "prod"), ValueError),
        (lambda comm: verify.Verified(comm).allreduce(np.ones(7 + comm.rank)), RankMismatch),
    ],
)
def test_a_wrong_call_is_no_corruption(call, error):
    with pytest.raises(error, match="expected"):
        threads.run(2, call)


def test_a_verified_mean_is_for_floats():
    means = threads.run(
        2, lambda comm: verify.Verified(comm).allreduce(np.float32([1, comm.rank]), "mean").tolist()
    )
    assert means == [[1, 0.5]] * 2
    with pytest.raises(ValueError, match="the mean of floats; got 'mean' of int32"):
        verify.Verified(threads.alone()).allreduce(np.ones(2, np.int32), "mean")


def test_a_verified_gather_of_no_arrays_yields_nothing():
    assert list(verify.Verified(threads.alone()).allgather_each([])) == []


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
