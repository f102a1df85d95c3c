"""The memory that the ranks of a node map, and what is left of it after a refusal."""

import ctypes
import gc
from unittest.mock import MagicMock, call

import numpy as np
import pytest

from hpcai.comm.gpu import node, peers
from hpcai.comm.gpu.actions import ActionList, Buffer, array_buffers
from hpcai.comm.gpu.direct import NodeCall
from hpcai.comm.watchdog import streams
from tests.support.comm.actions import decoded

OWN = 1 << 30


@pytest.fixture
def xp(transport):
    """Of a process between two others, whose memory it maps at 100 and 300."""
    transport.exchange.side_effect = lambda value: [100, value, 300]
    transport.allreduce_object = lambda value, combine: value
    xp = MagicMock()
    xp.cuda.Event.return_value.ptr = None
    xp.cuda.runtime.malloc.return_value = OWN
    xp.cuda.runtime.ipcOpenMemHandle = xp.cuda.runtime.ipcOpenEventHandle = int
    return xp


def peers_of(transport, xp, board):
    return peers.Peers(transport, xp, board, MagicMock(ptr=None))


def test_arrays_are_symmetric_only_at_one_offset_within_a_block(xp, transport):
    board = np.zeros((3, 3), np.int64)
    gpus = peers_of(transport, xp, board)
    assert gpus.segments().addresses == [100, OWN, 300]
    for offset in (-1, 0, (32 << 20) - 1, 32 << 20):
        for alike in (2, 3):
            board[:] = 0
            gpus.locator.publish([OWN + offset])
            board[1:, :alike] = board[1:, 1:2]
            (x,) = array_buffers(gpus.locator.placement())
            assert bool(x.bases) == (alike == 3 and offset in range(32 << 20))
            assert x.misalignment == offset % 16
            assert not board[0].any()


@pytest.mark.parametrize("end", ["refused", "given back", "dropped"])
def test_a_block_is_unmapped_and_freed_once(xp, transport, end):
    cuda = xp.cuda.runtime
    xp.asarray.side_effect = MemoryError if end == "refused" else None
    gpus = peers_of(transport, xp, np.array([[1, 0, 1], [0, 0, 0], [0, 0, 0]]))
    assert gpus.segments() is gpus.segments()
    assert gpus.refusal == ("rank 7: MemoryError" if end == "refused" else "")
    if end == "given back":
        gpus._give_back([1])
        del gpus.pool.blocks[1]  # as the pool does
    assert cuda.free.called == (end != "dropped")
    del gpus
    gc.collect()
    streams.run_cleanups()
    assert sorted(cuda.ipcCloseMemHandle.call_args_list) == [call(100), call(300)]
    assert cuda.free.mock_calls == [call(OWN)]
    assert cuda.eventDestroy.call_count == 4


@pytest.mark.parametrize("last, why", [(3, ""), (0, "rank 7: what other ranks wrote does not")])
def test_peer_access_is_used_only_if_the_bytes_of_all_ranks_arrive(xp, transport, last, why):
    cuda = xp.cuda.runtime
    written = {100: 1, 300: last}
    cuda.memsetAsync = lambda at, value, n, stream: written.update({at: value * n})
    cuda.memcpy = lambda to, source, *_: ctypes.memset(to, written[source], 1)
    transport.shared.return_value = np.zeros(96, np.uint8)
    gpus, reason = peers.attach(transport, xp, MagicMock())
    assert reason.removesuffix(" arrive in mapped memory") == why
    if not why:
        assert gpus.pool.dropped == {1}
        assert cuda.eventQuery.call_count == 4
        assert xp.cuda.Event().record.call_count == 2


@pytest.mark.parametrize(
    "kind, root, copies",
    [
        ("allreduce", 0, [(OWN, 0, 24), (0, OWN, 24)]),
        ("reduce_scatter", 0, [(OWN, 0, 24), (8, OWN + 8, 8)]),
        ("allgather", 0, [(OWN + 8, 8, 8), (0, OWN, 24)]),
        ("broadcast", 1, [(OWN, 0, 24)]),
        ("broadcast", 2, [(0, OWN, 24)]),
    ],
)
def test_a_segment_gets_only_what_others_read(xp, transport, monkeypatch, kind, root, copies):
    gpus = peers_of(transport, xp, np.ones((3, 3), np.int64))
    gpus.ready = MagicMock(own=MagicMock(ptr=1), others=[2, 3])
    gpus.finished = MagicMock(own=MagicMock(ptr=4), others=[5, 6])
    monkeypatch.setattr(ActionList, "launch", lambda actions, _: actions.add("LAUNCH", 0))
    actions = ActionList(xp)
    call = NodeCall(kind, 4, range(3), root, np.dtype("f4"), "sum")
    node.NodeGpus(gpus, 0).add(actions, Buffer(0), 6, call)
    listed = list(decoded(actions.words))
    assert [tuple(operands[:3]) for name, operands in listed if name == "COPY"] == copies
    assert [(name, *operands[:1]) for name, operands in listed if name != "COPY"] == [
        *[("RECORD", 1), ("MEET",), ("STREAM_WAIT", 2), ("STREAM_WAIT", 3), ("LAUNCH", 0)],
        *[("RECORD", 4), ("MEET",), ("STREAM_WAIT", 5), ("STREAM_WAIT", 6)],
    ]
