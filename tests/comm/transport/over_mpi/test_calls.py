"""The MPI calls that the transport makes, on a fake MPI; test_transport.py uses the real library."""

import functools
import pickle
import sys
import weakref
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm.base import rank_lists
from hpcai.comm.transport.mpi import library, requests, tagged, ulfm
from hpcai.comm.transport.mpi import transport as mpi_transport
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.threads import LANES
from hpcai.errors import LaunchError, RankFailed
from tests.support.comm.calls import FAKE, Comm, Failure, mocked


@pytest.fixture(autouse=True)
def fake(monkeypatch):
    monkeypatch.setenv(ulfm.ENABLED, "0")
    monkeypatch.delenv("HPCAI_RANKS_PER_NODE", raising=False)
    monkeypatch.setattr(library, "load", lambda: FAKE)
    monkeypatch.setattr(ulfm, "is_failure", lambda MPI, error: error.failed)


def fails(*arguments, **more):
    raise Failure


class Persistent:
    def __init__(self):
        self.started = self.freed = 0

    def Start(self):
        self.started += 1

    def Test(self):
        return True

    def Free(self):
        self.freed += 1


def beginning(rank=0, size=2):
    """A transport, and the requests that it has MPI make: each with what was asked for."""
    requests_made = []

    def init(kind):
        def begin(*calls):
            requests_made.append((kind, calls, Persistent()))
            return requests_made[-1][2]

        return begin

    return MpiTransport(
        Comm(rank, size, Send_init=init("send"), Recv_init=init("receive"))
    ), requests_made


def test_a_message_with_the_same_buffer_and_peer_reuses_its_request():
    transport, requests_made = beginning()
    x = np.zeros(6)
    y = np.zeros(6)
    request = transport.send(x, 1, 2)
    request.wait()
    address = x.__array_interface__["data"][0]
    assert requests_made[0][:2] == ("send", ([(address, 48), "byte"], 1, 2))
    transport.send(x, 1, 2).wait()
    assert len(requests_made) == 1
    assert requests_made[0][2].started == 2
    for another in (
        lambda: transport.send(y, 1, 2),
        lambda: transport.send(x[:5], 1, 2),
        lambda: transport.send(x, 0, 2),
        lambda: transport.send(x, 1),
        lambda: transport.receive(x, 1, 2),
    ):
        before = len(requests_made)
        another().wait()
        assert len(requests_made) == before + 1
    assert requests_made[-1][:2] == ("receive", ([(address, 48), "byte"], 1, 2))
    assert requests_made[-2][1][2] == 0
    assert (transport.send(x, 1).activity, transport.receive(x, 1).activity) == (
        "a send",
        "a receive",
    )
    assert [request[1][2] for request in requests_made[-2:]] == [2, 0]
    assert (transport.waiting_since, transport.waited_s) == (0, 0)


def test_a_request_in_flight_is_not_reused_and_of_two_equal_ones_one_is_freed():
    transport, requests_made = beginning()
    x = np.zeros(3)
    first = transport.send(x, 1)
    second = transport.send(x, 1)
    assert len(requests_made) == 2
    first.wait()
    second.wait()
    transport.send(x, 1).wait()
    assert [(request.started, request.freed) for *_, request in requests_made] == [(1, 1), (2, 0)]


def test_an_array_is_kept_until_its_message_has_ended_and_for_good_if_nobody_waits_for_that():
    transport, _ = beginning()
    x = np.zeros(3)
    kept = weakref.ref(x)
    sent = transport.send(x, 1)
    del x
    assert kept() is not None
    sent.wait()
    assert kept() is None
    x = np.zeros(3)
    kept = weakref.ref(x)
    transport.receive(x, 1)
    del x
    assert kept() is not None
    assert requests._abandoned_buffers.pop() is kept()


def test_idle_requests_are_limited_and_the_oldest_are_freed(monkeypatch):
    monkeypatch.setattr(mpi_transport, "IDLE_REQUESTS", 3)
    transport, requests_made = beginning()
    xs = [np.zeros(1) for _ in range(5)]
    for x in xs:
        transport.send(x, 1).wait()
    assert [request.freed for _, _, request in requests_made] == [1, 1, 0, 0, 0]
    for x in xs[2:]:
        transport.send(x, 1).wait()
    assert len(requests_made) == 5
    transport.send(xs[0], 1).wait()
    assert len(requests_made) == 6


def test_rank_failures_are_distinguished_from_other_errors():
    calls = {
        "Send_init": lambda transport: transport.send(np.zeros(1), 1),
        "Iallgather": lambda transport: transport.exchange(1),
        "Iallreduce": lambda transport: transport.agree([1]),
        "Dup": lambda transport: transport.duplicate(),
        "Split_type": lambda transport: transport.node_color(),
        "Allreduce": lambda transport: transport.library_allreduce(np.zeros(2), "sum"),
        "Isend": lambda transport: transport.connect_all(),
    }
    for name, call in calls.items():
        for failed in (True, False):

            def raises(*arguments, failed=failed, **more):
                raise Failure(failed)

            transport = MpiTransport(Comm(1, 2, Irecv=lambda *_: None, **{name: raises}))
            assert transport.comm.handler == "errors return"
            with pytest.raises(
                RankFailed if failed else Failure,
                match="rank 1 waited in" if failed else "from MPI",
            ):
                call(transport)


def test_keys_are_compared_by_their_largest_and_their_smallest(monkeypatch):
    for theirs, same in (
        ([5, -7, 2**61], True),
        ([5, -7, 2**61 - 1], False),
        ([6, -7, 2**61], False),
        ([5, -8, 2**61], False),
    ):

        def reduce(sent, seen, op, theirs=theirs):
            other = np.array([*theirs, *(-element for element in theirs)])
            return SimpleNamespace(Test=lambda: seen.__setitem__(..., op(sent, other)) or True)

        transport = MpiTransport(Comm(0, 2, Iallreduce=reduce))
        assert transport.agree([5, -7, 2**61]) is same
        assert transport.idle == {}
    assert requests.AGREEMENT == "a collective"


def test_messages_carry_an_exchange_where_ranks_may_fail(monkeypatch):
    monkeypatch.setenv(ulfm.ENABLED, "1")
    monkeypatch.setattr(
        mpi_transport.tree, "allgather_object", lambda self, value: ["messages", value]
    )
    assert MpiTransport(Comm()).exchange(3) == ["messages", 3]


@pytest.mark.parametrize("others", [[], ["short"], [{"long": "x" * 1000}, None]])
def test_an_exchange_can_be_waited_for_with_a_limit(others):
    parts = [np.frombuffer(pickle.dumps(element), np.uint8) for element in others]

    def lengths(sent, into):
        into[:] = [*sent, *map(len, parts)]
        return SimpleNamespace(Test=lambda: True)

    def values(sent, into):
        assert into[1] == [len(sent), *map(len, parts)]
        into[0][:] = np.concatenate([sent, *parts])
        return SimpleNamespace(Test=lambda: True)

    comm = Comm(0, 1 + len(others), Iallgather=lengths, Iallgatherv=values)
    assert MpiTransport(comm).exchange(("mine", 1)) == [("mine", 1), *others]


def test_the_arrays_of_an_exchange_that_failed_are_kept():
    """MPI may still write there."""

    class Begun:
        Test = staticmethod(fails)

    with pytest.raises(RankFailed, match="rank 0 waited in an exchange"):
        MpiTransport(Comm(0, 2, Iallgather=lambda sent, into: Begun())).exchange(1)
    assert isinstance(requests._abandoned_buffers.pop()[-1], Begun)


def with_others(monkeypatch, entries):
    """Let a split find these (color, key) on the other ranks, and nothing dropped."""

    def allreduce_object(self, own, combine):
        if combine is not rank_lists.merged:
            return own
        values = [
            {}
            if color is None
            else {
                ("ranks", color): rank_lists.single(rank),
                ("keys", color): rank_lists.single(key),
            }
            for rank, (color, key) in enumerate(entries)
        ]
        values[self.rank] = own
        return functools.reduce(combine, values)

    monkeypatch.setattr(MpiTransport, "allreduce_object", allreduce_object)


def test_a_split_numbers_ranks_as_the_world_does(monkeypatch):
    calls = []

    def split(color, key):
        calls.append((color, key))
        return None if color == FAKE.UNDEFINED else new_comm

    with_others(monkeypatch, [(1, 0), (0, 9), (0, 2)])
    new_comm = Comm(1, 2)
    transport = MpiTransport(Comm(1, 3, Split=split), ranks=[30, 50, 70])
    part = transport.split(0, 9)
    assert transport.split(None, 8) is None
    assert calls == [(0, 9), (FAKE.UNDEFINED, 8)]
    assert (part.comm, part.rank, part.size, list(part.ranks)) == (new_comm, 1, 2, [70, 50])
    assert part.family is transport.family
    assert part.expected is transport.expected
    assert set(transport.family.transports) == {transport, part}
    assert list(MpiTransport(Comm(0, 3)).ranks) == [0, 1, 2]


ENTRIES = [(1, 0), (None, 0), (1, -5), (2, 0)]


@pytest.mark.parametrize(
    "rank, members, ranks",
    [(0, [2, 0], [12, 10]), (2, [2, 0], [12, 10]), (1, None, None), (3, [3], [13])],
)
def test_under_ulfm_a_split_is_checked_against_colors_and_keys(monkeypatch, rank, members, ranks):
    monkeypatch.setenv(ulfm.ENABLED, "1")
    with_others(monkeypatch, ENTRIES)
    calls = []

    def split(color, key):
        calls.append((color, key))
        return Comm(0, 2, Get_group=lambda: members)

    comm = Comm(
        rank,
        4,
        Get_group=lambda: SimpleNamespace(Incl=lambda those: those),
        Split=split,
        Create_group=None,
    )
    transport = MpiTransport(comm, ranks=[10, 11, 12, 13])
    color, key = ENTRIES[rank]
    part = transport.split(color, key)
    assert calls == [(FAKE.UNDEFINED if color is None else color, key)]
    assert (part and list(part.ranks)) == ranks
    assert part is None or part.family is transport.family
    members = ["others"]
    if color is not None:
        with pytest.raises(RankFailed, match=f"came out wrong on rank {10 + rank}"):
            transport.split(color, key)


def test_under_ulfm_groups_of_one_rank_are_made_without_waiting(monkeypatch):
    monkeypatch.setenv(ulfm.ENABLED, "1")
    entries = [(0, 0), (None, 0), (1, 0)]
    with_others(monkeypatch, entries)
    new_comm = Comm(0, 1, Get_group=lambda: [2])
    comm = Comm(
        2,
        3,
        Get_group=lambda: SimpleNamespace(Incl=lambda those: those),
        Split=None,
        Create_group=lambda group: new_comm,
    )
    transport = MpiTransport(comm)
    assert transport.split(1, 0).comm is new_comm
    comm.Create_group = None
    transport.rank = 1
    assert transport.split(None, 0) is None


def test_the_color_of_a_node_is_its_lowest_rank(monkeypatch):
    freed = []
    shared = Comm(0, 2, allreduce=lambda rank, op: op(rank, 4), Free=lambda: freed.append(True))
    transport = MpiTransport(Comm(6, 8, Split_type=lambda kind: {"shared": shared}[kind]))
    assert transport.node_color() == 4
    assert freed == [True]
    assert shared.handler == "errors return"
    assert transport._child(Comm(0, 1), [6], "split").node_color() == transport.node_color() == 4
    assert freed == [True]
    monkeypatch.setenv(ulfm.ENABLED, "1")
    colors = []
    for machine in "aba":
        monkeypatch.setattr(mpi_transport, "boot_id", lambda machine=machine: machine)
        colors.append(MpiTransport(Comm(6, 8)).node_color())
    assert colors[0] == colors[2] != colors[1]
    assert min(colors) >= 0
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "4")
    assert transport.node_color() == -2
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "8")
    assert transport.node_color() == -1


@pytest.mark.parametrize("here", [[0, 1, 2], [0, 2], [2]])
def test_after_a_timeout_ranks_that_announce_no_wait_are_missing(monkeypatch, here):
    clock = SimpleNamespace(s=50.0)
    sent = []
    received = []
    probe_status = SimpleNamespace(source=None)

    def sleep(s):
        clock.s += s

    def probe(source, tag, status):
        assert (source, tag, status) == (FAKE.ANY_SOURCE, mpi_transport.ALARM_TAG, probe_status)
        if len(received) == len(here) or clock.s < 51.0:
            return False
        probe_status.source = here[len(received)]
        return True

    probe_status.Get_source = lambda: probe_status.source
    monkeypatch.setattr(
        mpi_transport, "time", SimpleNamespace(monotonic=lambda: clock.s, sleep=sleep)
    )
    monkeypatch.setattr(FAKE, "Status", lambda: probe_status, raising=False)
    comm = Comm(2, 3, Isend=lambda kind, rank, tag: sent.append((kind, rank, tag)), Iprobe=probe)
    comm.Recv = lambda kind, source, tag: received.append((source, tag))
    assert MpiTransport(comm).missing() == [rank for rank in range(3) if rank not in here]
    assert sent == [([bytearray(1), "byte"], rank, mpi_transport.ALARM_TAG) for rank in range(3)]
    assert received == [(rank, mpi_transport.ALARM_TAG) for rank in here]
    assert clock.s == pytest.approx(51.0 if len(here) == 3 else 53.0, abs=0.03)


def test_a_revoked_transport_takes_those_split_from_it_along_and_releases_waits_in_memory():
    revoked = []

    def comm(name, already=False):
        return Comm(Is_revoked=lambda: already, Revoke=lambda: revoked.append(name))

    transport = MpiTransport(comm("all"))
    part = MpiTransport(comm("part"), transport.family)
    over = MpiTransport(comm("over", True), transport.family)
    other = MpiTransport(comm("other"))

    class Memory:
        def release(self):
            revoked.append("memory")

    memory = Memory()
    gone = Memory()
    part.on_failure(memory.release)
    part.on_failure(gone.release)
    del gone
    transport.revoke()
    assert sorted(revoked) == ["all", "memory", "part"]
    assert revoked[0] == "memory"
    assert over.family is not other.family


def test_shrink_and_grow():
    new_comm = Comm(1, 2)
    calls = []
    assert MpiTransport(Comm(2, 3, Shrink=lambda: new_comm)).shrink().comm is new_comm

    def spawn(*arguments, **named):
        calls.append((arguments, named))
        return SimpleNamespace(Merge=lambda high: {False: new_comm}[high])

    assert MpiTransport(Comm(0, 1, Spawn=spawn)).grow(2, ["python", "-m", "x"]).comm is new_comm
    info = {"mpi_initial_errhandler": "mpi_errors_return"}
    assert calls == [(("python", ["-m", "x"]), {"maxprocs": 2, "info": info, "root": 0})]
    with pytest.raises(LaunchError, match="2 ranks could not be started: from MPI"):
        MpiTransport(Comm(0, 1, Spawn=fails)).grow(2, ["python"])


def test_connect_all_sends_to_every_other_rank():
    calls = []
    waited = []

    def begin(kind):
        def call(buffer, rank, tag):
            calls.append((kind, len(buffer), rank, tag))
            return SimpleNamespace(Wait=lambda: waited.append((kind, rank)))

        return call

    MpiTransport(Comm(1, 3, Irecv=begin("receive"), Isend=begin("send"))).connect_all()
    assert calls == [
        (kind, 0, rank, mpi_transport.CONNECTING_TAG)
        for kind in ("receive", "send")
        for rank in (0, 2)
    ]
    assert len(waited) == 4
    assert (
        len(
            {
                mpi_transport.CONNECTING_TAG,
                mpi_transport.EXCHANGE_TAG,
                mpi_transport.ALARM_TAG,
                *range(LANES),
            }
        )
        == 3 + LANES
    )
    assert (
        max(mpi_transport.CONNECTING_TAG, mpi_transport.EXCHANGE_TAG, mpi_transport.ALARM_TAG)
        < 2**15
    )  # the largest tag that every MPI has


def test_a_vote_that_fails_is_a_vote_against():
    for fine in (True, False):
        assert MpiTransport(Comm(Agree=lambda vote: vote)).all_agree(fine) is fine
    assert MpiTransport(Comm(Agree=fails)).all_agree(True) is False


def test_the_librarys_name_and_capabilities(monkeypatch):
    transport = MpiTransport(Comm())
    assert transport.describe() == library.name() == "Open MPI v5.0.11"
    monkeypatch.setattr(
        FAKE, "Get_library_version", lambda: "MPICH Version:      5.0.2\nMPICH Release date: x\n"
    )
    assert library.name() == "MPICH 5.0.2"
    for level, serves in ((1, False), (2, True), (3, True)):
        monkeypatch.setattr(FAKE, "Query_thread", lambda level=level: level, raising=False)
        assert transport.serves_threads() is serves
    calls = []
    monkeypatch.setattr(ulfm, "why_not", lambda *words: calls.append(words) or "because")
    assert transport.why_not_elastic(True) == "because"
    assert calls == [("MPICH 5.0.2", True)]
    monkeypatch.setattr(mpi_transport.mapping, "shared", lambda *words: words)
    assert transport.shared(4096) == (transport, 4096)


LOAD = library.load


@pytest.mark.parametrize(
    "loaded, finalize, ours",
    [(False, None, True), (True, None, False), (False, False, False), (False, True, False)],
)
def test_hpcai_finalizes_mpi_unless_the_program_imported_mpi4py_first(
    monkeypatch, loaded, finalize, ours
):
    registered = []
    finalized = []
    state = SimpleNamespace(up=not ours, down=False)
    MPI = SimpleNamespace(
        Init_thread=lambda: setattr(state, "up", True),
        Get_library_version=FAKE.Get_library_version,
        get_vendor=lambda: ("MPICH", (5, 0)),
        Finalize=lambda: finalized.append(True),
        Is_initialized=lambda: state.up,
        Is_finalized=lambda: state.down,
    )
    rc = SimpleNamespace(finalize=finalize, initialize=True, threads=True, thread_level="multiple")
    monkeypatch.setitem(sys.modules, "mpi4py", SimpleNamespace(MPI=MPI, rc=rc))
    monkeypatch.delitem(sys.modules, "mpi4py.MPI", raising=False)
    if loaded:
        monkeypatch.setitem(sys.modules, "mpi4py.MPI", MPI)
    variables = dict(library.os.environ)
    prepared = []
    monkeypatch.setattr(ulfm, "prepare", lambda: prepared.append(True))
    monkeypatch.setattr(library.at_end, "functions", registered)
    monkeypatch.setattr(library, "load", lambda: MPI)
    assert LOAD.__wrapped__() is MPI
    assert library.os.environ == variables
    assert prepared == [True]
    assert len(registered) == ours
    assert rc.finalize is (False if ours else finalize)
    if not ours:
        return
    state.down = True
    registered[0]()
    state.up = state.down = False
    registered[0]()
    state.up = True
    monkeypatch.setattr(library.os, "getpid", lambda: -1)  # a forked child
    registered[0]()
    assert finalized == []
    monkeypatch.undo()
    monkeypatch.setattr(library, "load", lambda: MPI)
    registered[0]()
    assert finalized == [True]


def test_where_mpi_cannot_be_loaded_it_is_an_error_of_the_start(monkeypatch):
    monkeypatch.setitem(sys.modules, "mpi4py", None)
    with pytest.raises(LaunchError):
        LOAD.__wrapped__()


@pytest.mark.parametrize(
    "name, op",
    [("f4", "sum"), ("f2", "mean"), ("f2", "max"), ("f8", "min"), ("i4", "max"), ("i8", "mean")],
)
def test_the_librarys_allreduce_gets_pieces_of_numbers_that_it_can_reduce(monkeypatch, name, op):
    """Of two ranks with the same values."""
    assert mpi_transport.MESSAGE_BYTES == 1 << 30
    sent = []
    monkeypatch.setattr(mpi_transport, "MESSAGE_BYTES", 64)
    monkeypatch.setattr(FAKE, "MAX", "max")
    monkeypatch.setattr(FAKE, "MIN", "min")

    def reduce(place, x, mpi_op):
        assert place == "in place"
        sent.append((x.dtype.kind, x.nbytes, mpi_op))
        if mpi_op == "sum":
            x += x

    x = (np.arange(33) - 7).astype(name)
    transport = MpiTransport(Comm(0, 2, Allreduce=reduce))
    expected = x * 2 if op == "sum" else x.copy()
    transport.library_allreduce(x, op)
    assert (x == expected).all()
    wide = {"f2": 4}.get(name, x.dtype.itemsize)
    assert {kind for kind, _, _ in sent} == (
        {"i"} if op in ("max", "min") or name[0] == "i" else {"f"}
    )
    assert [nbytes for _, nbytes, _ in sent] == [64] * (33 * wide // 64) + [33 * wide % 64]
    assert {mpi_op for _, _, mpi_op in sent} == {"sum" if op == "mean" else op}


@pytest.mark.parametrize("by", ["split", "among", "family", "itself"])
def test_a_dropped_group_is_freed_once_with_its_idle_requests(by):
    transport = MpiTransport(mocked())
    part = transport.split(0, 0)
    comm = part.comm
    part.send(np.zeros(1), 0).wait()
    if by == "itself":
        part.free()
        assert (list(transport.family.transports), part.idle) == ([transport], {})
    del part
    if by == "family":
        transport.freeing_family()()
    elif by == "among":
        transport.among([0], 3)
    else:
        transport.split(0, 0)
    assert comm.Free.call_count == comm.Send_init().Free.call_count == 1
    assert transport.comm.Free.called == (by == "family")


def test_messages_in_flight_are_counted_and_a_host_counts_as_one():
    transport, _ = beginning()
    sent = transport.send(np.zeros(1), 1)
    for _ in range(2):
        transport.family.serve_host()
        assert transport.in_flight[0] == 2
    sent.wait()
    assert transport.in_flight[0] == 1


@pytest.mark.parametrize("has_ended", [False, True])
def test_progress_moves_all_kinds_of_messages_while_mpi_runs(monkeypatch, has_ended):
    monkeypatch.setattr(FAKE, "Is_finalized", lambda: has_ended, raising=False)
    monkeypatch.setattr(mpi_transport, "start_expected", Mock())
    transport = MpiTransport(mocked(), route=Mock())
    transport.expected["a channel"] = [Mock()]
    transport.progress()
    movers = transport.comm.Iprobe, transport.route.network.poll, mpi_transport.start_expected
    assert [mover.called for mover in movers] == [not has_ended] * 3


def test_a_recovery_closes_the_route_and_derives_that_of_the_survivors():
    transport = MpiTransport(mocked(2, 3), route=Mock())
    assert transport.advice == ""
    transport.revoke()
    assert "went on without this communicator" in transport.advice
    transport.route.close.assert_called_once()
    transport.comm.Shrink.return_value = mocked(1, 2)
    assert transport.shrink().route is transport.route.among()
    transport.route.among().require_position.assert_called_once_with(1, 2)


@pytest.mark.parametrize(
    "survives, everywhere, revokes", [("1", False, True), ("1", True, False), ("0", False, False)]
)
def test_a_rank_that_alone_gets_no_route_releases_the_others(
    monkeypatch, survives, everywhere, revokes
):
    error = LaunchError("no route")
    error.everywhere = everywhere
    monkeypatch.setenv(ulfm.ENABLED, survives)
    monkeypatch.setattr("hpcai.comm.transport.tls.route.meet", Mock(side_effect=error))
    transport = MpiTransport(mocked())
    with pytest.raises(LaunchError, match="no route"):
        transport._make_route()
    assert transport.comm.Revoke.called == revokes


@pytest.mark.parametrize("size, targets, sources", [(4, [2, 3], [0, 3]), (5, [2, 3, 0], [0, 4, 2])])
def test_a_maximum_by_messages_doubles_its_distance(size, targets, sources):
    transport, requests_made = beginning(1, size)
    transport._maximum_by_messages(np.zeros(1, int), np.zeros(1, int))
    for kind, peers in (("send", targets), ("receive", sources)):
        assert [call[1] for made, call, _ in requests_made if made == kind] == peers
    assert transport.in_flight[0] == 0


def test_a_message_with_a_matched_piece_is_not_canceled():
    transport = MpiTransport(Comm())
    pieces = [tagged._TlsPiece(None), Mock(cancel=lambda: True)]
    assert not tagged.Tagged(transport, pieces, 2, 0, 2).cancel()
    assert transport.in_flight[0] == 1
