"""Messages of GPU arrays, on each way: values, order, streams, copies through the host, and errors."""

import itertools
import sys
import threading
from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.calls import message
from hpcai.comm.gpu import messages, slots
from hpcai.common.xp import bfloat16, to_host
from hpcai.errors import RankFailed, RankMismatch, StallError
from tests.support import device
from tests.support.command import needs_mpirun, run

LENGTHS = (0, 1, 2048, 2049, 9000)
"""Of f32 arrays: empty, short, the longest that travels with a header, and several pieces."""

PIECE_BYTES = 10_000


def values(n, seed):
    return np.random.default_rng(seed).random(n, np.float32)


def written_late(xp, host):
    """Return an array that the GPU has yet to write."""
    return host.copy() if xp is np else xp.asarray(host).copy()


def arrays_arrive_in_order(comm, xp):
    """Both ranks send before they receive, between all kinds of memory, and overwrite what they
    have sent at once.
    """
    other = 1 - comm.rank
    cases = list(itertools.product(LENGTHS, (xp, np), (xp, np)))
    for i, (n, sender, _) in enumerate(cases):
        x = written_late(sender, values(n, [comm.rank, i]))
        comm.send(x, other, i // 2 % 2)
        x.fill(0)
    received = [receiver.empty(n, np.float32) for n, _, receiver in cases]
    for x in received:
        x.fill(0)  # must not overtake the message
    for request in [comm.irecv(x, other, i // 2 % 2) for i, x in enumerate(received)][::-1]:
        request.wait()
    for i, x in enumerate(received):
        assert np.array_equal(to_host(x), values(x.size, [other, i])), cases[i]
    comm.barrier()


def memory_is_reused_in_stream_order(comm, xp):
    """Each rank has one array and a stream of its own; the hosts never wait for the values."""
    other = 1 - comm.rank
    copies = []
    with xp.cuda.Stream(non_blocking=True):
        sources = [xp.asarray(values(5000, [comm.rank, i])) for i in range(8)]
        x = xp.empty(5000, np.float32)
        y = xp.empty(5000, np.float32)
        for i, source in enumerate(sources):
            x[...] = source
            send, receive = (
                (message.send_bare, message.receive_bare)
                if i % 2
                else (type(comm).isend, type(comm).irecv)
            )
            requests = [receive(comm, y, other, 0), send(comm, x, other, 0)]
            for request in requests:
                request.wait()
            copies.append(y.copy())
        for i, copy in enumerate(copies):
            assert np.array_equal(copy.get(), values(5000, [other, i]))


def a_slot_is_refilled_only_after_it_was_read(comm, xp):
    """The sender's GPU hurries, and the receiver's lags.

    A slot of this size has no neighbors, so it is taken again at once.
    """
    n = slots.BLOCK_BYTES // 4
    with xp.cuda.Stream(non_blocking=True) as stream:
        arrays = [xp.asarray(values(n, [comm.rank, i])) for i in range(4)]
        for x in arrays:
            if comm.rank == 0:
                comm.isend(x, 1).wait()
                stream.synchronize()
            else:
                comm.recv(x, 0)
            comm.barrier()
        for i, x in enumerate(arrays):
            assert np.array_equal(x.get(), values(n, [0, i]))


def layouts_are_checked_as_on_the_host(comm, xp):
    matrix = values(6000, 0).reshape(60, 100)
    sent = [matrix.T, matrix.T, matrix, matrix[:2], matrix.astype(bfloat16), matrix]
    if comm.rank == 0:
        for host in sent:
            comm.isend(xp.asarray(host.T).T if host.flags.fnc else xp.asarray(host), 1).wait()
        return
    assert np.array_equal(comm.recv(xp.empty((100, 60), np.float32, order="F"), 0).get(), matrix.T)
    untouched = xp.asarray(np.ones((100, 60), np.float32))
    for words in (
        "which sent 24,000 bytes, Fortran-ordered float32",
        "dtype and shape must be",
        "which sent 800 bytes",
    ):
        with pytest.raises(RankMismatch, match=words):
            comm.recv(untouched, 0)
    assert untouched.get().all()
    assert comm.recv(xp.empty((60, 100), bfloat16), 0).get().tobytes() == sent[4].tobytes()
    as_bytes = xp.empty(matrix.nbytes, np.uint8)
    request = comm.receive(as_bytes, 0)
    while not request.done():
        pass
    assert as_bytes.get().tobytes() == matrix.tobytes()


def a_rank_sends_to_itself(comm, xp):
    comm.send(written_late(xp, values(5000, 1)), comm.rank)
    x = xp.empty(5000, np.float32)
    comm.receive(x, comm.rank).wait()
    assert np.array_equal(x.get(), values(5000, 1))


def calls_of_repeated_messages(comm, xp):
    """Return the kinds of this rank's calls of CUDA in an exchange, after the same exchange has run
    before.
    """
    other = 1 - comm.rank
    x = xp.asarray(values(9000, 0))
    y = xp.empty(9000, np.float32)
    for _ in range(2):
        xp.cuda.Device().synchronize()
        comm.barrier()
        with device.calls() as calls:
            for request in (comm.irecv(y, other), comm.isend(x, other)):
                request.wait()
    own = [call for call in calls if call.thread == threading.get_ident()]
    return {call.kind for call in own if call.name != "polling"} - {"poll", "memset"}


LAWS = (
    arrays_arrive_in_order,
    memory_is_reused_in_stream_order,
    a_slot_is_refilled_only_after_it_was_read,
    layouts_are_checked_as_on_the_host,
    a_rank_sends_to_itself,
)

THROUGH_HOST = {"to host", "to device"}


@pytest.fixture
def xp(monkeypatch):
    monkeypatch.setattr(messages, "PIECE_BYTES", PIECE_BYTES)
    return device.library("cupy")


@pytest.mark.slow
@pytest.mark.parametrize("ranks_per_node", ["2", "1"])
@pytest.mark.parametrize("law", LAWS)
def test_between_threads(xp, monkeypatch, law, ranks_per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", ranks_per_node)
    threads.run(2, lambda comm: law(comm, xp))


@pytest.mark.slow
@device.only_standin
def test_threads_copy_on_the_gpu_and_neither_wait_nor_allocate(xp):
    assert threads.run(2, lambda comm: calls_of_repeated_messages(comm, xp)) == [{"on device"}] * 2


@pytest.mark.slow
def test_a_receive_ends_with_the_timeout_or_the_failure_of_the_sender(xp):
    def waits_in_vain(comm):
        comm.limit_waits(0.05)
        if comm.rank == 1:
            with pytest.raises(StallError, match="rank 1 waited 0.05 s"):
                comm.recv(xp.empty(3, np.float32), 0)

    def loses_the_sender(comm):
        if comm.rank == 0:
            raise KeyError("lost")
        with pytest.raises(RankFailed):
            comm.recv(xp.empty(3, np.float32), 0)

    threads.run(2, waits_in_vain)
    with pytest.raises(KeyError):
        threads.run(2, loses_the_sender)


def between_processes():
    """Run on 2 ranks of a launcher. The argument "refuse" makes rank 1's driver refuse IPC handles."""
    import hpcai

    comm = hpcai.init()
    xp = device.library("cupy")
    messages.PIECE_BYTES = PIECE_BYTES

    def refuse(*arguments):
        raise xp.cuda.runtime.CUDARuntimeError(205)

    if "refuse" in sys.argv and comm.rank == 1:
        slots.open_slot = refuse
    for law in LAWS:
        law(comm, xp)
    kinds = calls_of_repeated_messages(comm, xp)
    if comm.rank == 0:
        print(*sorted(kinds), sep=",")


AWARE = {"HPCAI_GPU_MPI": "1", "STANDIN_FAULTS": "aware"}
WAYS = {
    "CUDA IPC": ((), {}, {"on device"}),
    "refused IPC": (("refuse",), {}, {"on device", "to host"}),
    "CUDA-aware MPI": ((), {"HPCAI_RANKS_PER_NODE": "1", **AWARE}, {""}),
    "pinned memory": ((), {"HPCAI_RANKS_PER_NODE": "1"}, THROUGH_HOST),
    "TLS": ((), {"HPCAI_RANKS_PER_NODE": "1", "HPCAI_ENCRYPT": "1", **AWARE}, THROUGH_HOST),
}


@needs_mpirun
@device.only_standin
@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_between_processes(way, tmp_path):
    arguments, variables, kinds = WAYS[way]
    program = ("-c", f"import {__name__} as tests; tests.between_processes()")
    code, printed, errors = run(
        2,
        *arguments,
        program=program,
        HPCAI_TIMEOUT_S="60",
        XDG_CONFIG_HOME=str(tmp_path),
        **variables,
    )
    assert code == 0, errors
    assert set(printed.rstrip("\n").split(",")) == kinds
    assert errors.count("go through the hosts") == (way == "refused IPC")


WITHOUT_GPU = """
import sys, numpy as np, hpcai
from tests.support import device
comm = hpcai.init()
if comm.rank == 1:
    sys.modules["cupy"] = None
for n in (3, 5000, 3):
    if comm.rank == 0:
        comm.send(device.library("cupy").asarray(np.arange(n)), 1)
    else:
        assert (comm.recv(np.empty(n, np.int64), 0) == np.arange(n)).all()
"""


@needs_mpirun
@pytest.mark.slow
def test_a_process_without_a_gpu_receives_from_a_gpu_whose_program_has_ended():
    code, _, errors = run(2, program=("-c", WITHOUT_GPU), HPCAI_TIMEOUT_S="60")
    assert code == 0, errors


@pytest.mark.parametrize(
    "nbytes, size", [(1, 1 << 14), (1 << 19, 1 << 19), (1 + (1 << 19), 1 << 20)]
)
def test_slots_are_powers_of_two_that_share_a_page_and_are_reused(gpu, nbytes, size):
    taken = [slots.take(gpu, nbytes) for _ in range((2 << 20) // size)]
    assert [slot.address % (1 << 30) for slot in taken] == list(range(0, 2 << 20, size))
    taken[1].release(None)
    assert slots.take(gpu, nbytes) is taken[1]
    gpu.runtime.malloc.assert_called_once_with(2 << 20)


def mock_array(nbytes):
    return MagicMock(nbytes=nbytes, data=SimpleNamespace(ptr=4096))


def test_pieces_leave_when_they_are_copied_and_count_as_messages(gpu, transport, monkeypatch):
    moved = []
    monkeypatch.setattr(messages, "progress_in_background", moved.append)
    request = transport.send.return_value
    request.done.return_value = False
    request.wait = lambda: request.done.configure_mock(return_value=True)
    gpu.work()
    gpu.is_busy = True
    ways = messages.GpuMessages(transport, NodeLayout("abb"))
    transfer = messages.GpuTransfer(ways, mock_array((4 << 20) + 1), 0, 1, copies=False)
    transfer.move()
    assert (transfer.done(), transport.in_flight, transport.send.called) == (False, [2], False)
    gpu.is_busy = False
    transfer.flush()
    assert [send.args[0].size for send in transport.send.call_args_list] == [4 << 20, 1]
    assert (transfer.done(), transport.in_flight, gpu.follows[1]) == (False, [0], {0})
    transfer.move()
    transfer.wait()
    transfer.move()
    assert moved == [request]


@pytest.mark.parametrize(
    "refused, opened, pieces, offers_again, is_free",
    [
        ("", 1, 0, True, True),
        ("", 0, 1, False, True),
        ("malloc", 1, 1, True, False),
        ("ipcGetMemHandle", 1, 1, False, True),
        ("ipcOpenEventHandle", 1, 0, False, False),
    ],
)
def test_a_message_survives_each_refusal(
    gpu, transport, capfd, refused, opened, pieces, offers_again, is_free
):
    setattr(gpu.runtime, refused, MagicMock(side_effect=RuntimeError("refused")))
    transport.receive = lambda answer, *_: answer.fill(opened) or MagicMock()
    ways = messages.GpuMessages(transport, NodeLayout("abb"))
    messages.GpuTransfer(ways, mock_array(2 << 20), 2, 0, copies=False).wait()
    assert transport.send.call_count == pieces
    assert ways.way_to(2) == (messages.OFFERED if offers_again else messages.PIECES)
    assert any(slots._free.values()) == is_free
    messages.GpuTransfer(ways, mock_array(2 << 20), 2, 0, copies=False).wait()
    assert capfd.readouterr().err.count("more slowly (") == bool(refused)


def test_a_lent_slot_orders_the_streams_and_no_host_waits(gpu, transport):
    gpu.is_busy = True
    x = mock_array(2 << 20)
    ways = messages.GpuMessages(transport, NodeLayout("abb"))
    target = messages.GpuDestination(ways, x, 1, 0)
    for _ in range(2):
        ticket = messages.GpuTransfer(ways, x, 1, 0, copies=False).ticket
        assert messages.receive(ways, target, ticket, 1, 0).done()
    target.join()
    gpu.work()
    assert gpu.follows == [set(range(copy)) for copy in range(5)]


def test_mpi_receives_into_an_array_only_after_the_work_on_it(gpu, transport, monkeypatch):
    monkeypatch.setattr("hpcai.comm.gpu.mpi_aware.is_allowed", lambda transport: True)
    ways = messages.GpuMessages(transport, NodeLayout("abb"))
    assert not ways.takes_addresses(2)
    gpu.work()
    target = messages.GpuDestination(ways, mock_array(8), 0, 0)
    header = MagicMock()
    gpu.is_busy = True
    assert not target.ready(header).done()
    gpu.is_busy = False
    target.ready(header).wait()
    assert (header.wait.called, gpu.awaited) == (True, {0})
    part = target.bytes_for_mpi(slice(3, 8))
    assert (part.__array_interface__["data"], part.nbytes) == ((4099, False), 5)
