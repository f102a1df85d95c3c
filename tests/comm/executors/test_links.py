"""The choice between MPI, connections and the codec, and that no bit depends on it."""

import threading
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms import counter, hierarchical, table
from hpcai.comm.algorithms.schedule import Call, Check, Pacing, Receive, Send
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import links
from hpcai.comm.executors.links import Way
from hpcai.comm.executors.python import LinkKind
from hpcai.comm.transport import tcp_ring
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.common.xp import DTYPES
from hpcai.errors import RankMismatch
from hpcai.ops import native
from tests.comm.algorithms import symbolic
from tests.support.collectives import in_place
from tests.support.comm.executors import across_nodes, random_call
from tests.support.comm.links import links_of
from tests.support.comm.pacing import cut_finely
from tests.support.comm.ways import made_up_trials
from tests.support.logs import lines_of_log
from tests.support.nodes import on_nodes

needs_kernels = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")

LONG = 1 << 18
"""The elements of f32 of an array that may be coded on up to 4 nodes."""


@pytest.fixture(autouse=True)
def defaults(monkeypatch):
    for name in ("LOSSLESS", "CONNECTIONS", "ZERO_COPY"):
        monkeypatch.delenv(f"HPCAI_{name}", raising=False)


def after_a_long_call(comm, length=LONG):
    x = in_place(comm.allreduce, np.full(length, comm.rank + 1, np.float32))
    assert (x == comm.size * (comm.size + 1) // 2).all()
    return comm.runner.links


def on_simulated_nodes(monkeypatch, program, size=2):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    return threads.run(size, program)


def test_nothing_is_tried_on_one_machine(monkeypatch):
    monkeypatch.setattr(links.Links, "_time_transfer", None)
    for chosen in on_simulated_nodes(monkeypatch, after_a_long_call):
        assert (chosen.bytes_per_s, chosen.message_way, chosen.coding) == (None, links.Way(), None)


def test_the_log_says_why_a_link_was_chosen(monkeypatch):
    with lines_of_log() as lines:
        on_simulated_nodes(monkeypatch, after_a_long_call)
    assert sum("over messages, since all ranks are on one machine" in line for line in lines) == 1


def test_short_calls_start_no_trial(monkeypatch):
    timed = made_up_trials(monkeypatch)
    on_simulated_nodes(monkeypatch, lambda comm: after_a_long_call(comm, links.LONG_BYTES // 4))
    assert not timed


@pytest.mark.parametrize(
    ("eager", "expected"),
    [(0.9, links.EAGER_PACING), (1.1, None), ((1.02, 0.7), links.EAGER_PACING)],
)
def test_messages_get_the_faster_pacing(eager, expected, monkeypatch):
    made_up_trials(monkeypatch, eager=eager)
    assert [
        chosen.message_way.pacing
        for chosen in on_simulated_nodes(monkeypatch, after_a_long_call, 3)
    ] == [expected] * 3


@needs_kernels
@pytest.mark.parametrize(("gbit", "is_tried"), [(1, True), (10, False), (100, False)])
def test_the_codec_is_tried_only_on_a_slow_link(gbit, is_tried, monkeypatch):
    timed = made_up_trials(monkeypatch, gbit, coded=0.85)
    chosen = on_simulated_nodes(monkeypatch, after_a_long_call)[0]
    assert any(way.link == LinkKind.CODED for way in timed) == is_tried
    assert str(chosen.coding) == ("on (1.18x as fast in a trial)" if is_tried else "None")
    assert chosen.bytes_per_s == pytest.approx(gbit * 1e9 / 8)


@pytest.mark.parametrize(("gbit", "most_mib"), [(1, 18), (10, 14), (100, 8.1)])
@pytest.mark.parametrize("size", [2, 5])
def test_a_first_call_of_4_mib_sends_a_small_multiple(gbit, most_mib, size, monkeypatch):
    made_up_trials(monkeypatch, gbit)
    sent = []
    send = ThreadTransport.send
    monkeypatch.setattr(
        ThreadTransport,
        "send",
        lambda self, x, *more: sent.append(x.nbytes) or send(self, x, *more),
    )
    on_simulated_nodes(monkeypatch, lambda comm: after_a_long_call(comm, 1 << 20), size)
    beyond_two_nodes = 4 * (2 * (size - 1) / size - 1)
    assert 8 < sum(sent) / size / (1 << 20) < most_mib + 0.1 + beyond_two_nodes


def test_ranks_whose_first_long_calls_differ_try_nothing(monkeypatch):
    timed = made_up_trials(monkeypatch)

    def program(comm):
        for other in (1, LONG + 1):
            x = np.ones(other if comm.rank else LONG, np.float32)
            with pytest.raises(RankMismatch):
                comm.allreduce(x)
            assert (x == 1).all()
        assert not timed
        return after_a_long_call(comm).bytes_per_s

    assert on_simulated_nodes(monkeypatch, program) == [pytest.approx(10e9 / 8)] * 2


def test_a_turn_takes_the_median_of_the_ranks_means_without_the_first(monkeypatch):
    clocks = {0: [0, 900, 901, 903, 953], 1: [0, 7, 10, 14, 15]}

    def program(comm):
        chosen = comm.runner.links
        by_thread[threading.get_ident()] = iter(clocks[comm.rank])
        return chosen._time_long_transfer(links.Way())

    by_thread = {}
    monkeypatch.setattr(links, "perf_counter", lambda: next(by_thread[threading.get_ident()]))
    assert on_simulated_nodes(monkeypatch, program) == [3.0, 3.0]


@pytest.mark.parametrize(
    "depth", [links.EAGER_PACING.depth, links.CONNECTIONS_PACING.depth, links.TLS_PACING.depth]
)
@pytest.mark.parametrize(
    "kind", ["allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall"]
)
@pytest.mark.parametrize("algorithm", ["hierarchical", "halving_doubling"])
@pytest.mark.each_value
def test_each_depth_gives_right_schedules_with_more_segments_than_slots(depth, kind, algorithm):
    layout = NodeLayout(range(3))
    call = Call(kind, 1500, 4)
    symbolic.check(
        layout,
        call,
        [table.build(layout, rank, call, algorithm, Pacing(24, depth)) for rank in range(3)],
    )


@pytest.mark.parametrize("kind", ["allreduce", "reduce_scatter", "allgather", "broadcast"])
@pytest.mark.parametrize(
    ("algorithm", "hosts"),
    [("ring", "abc"), *(("hierarchical", hosts) for hosts in ("ab", "aabbcc", "abcabca"))],
)
def test_calls_on_the_connections_send_right_and_receive_from_the_left(kind, algorithm, hosts):
    """The connections do not look at a message's peer."""
    layout = NodeLayout(hosts)
    for rank in range(layout.size):
        steps = table.build(layout, rank, Call(kind, 100_000, 4, root=1), algorithm).steps
        rail = hierarchical.Place(layout, rank, layout.smallest).rail
        for step in steps[steps.index(Check()) :]:
            if isinstance(step, Send | Receive):
                assert step.peer == rail.peer(1 if isinstance(step, Send) else -1)


@needs_kernels
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("gbit", "connections", "is_chosen"),
    [
        (10, 0.9, True),
        (10, 0.92, False),
        (10, (1.0, 0.8), True),
        (10, (0.9, 1.5), True),
        (10, (1.1, 0.2), False),
        (1, 0.5, True),
    ],
)
def test_connections_must_be_faster_by_a_tenth(
    comm, gbit, connections, is_chosen, monkeypatch, capfd
):
    made_up_trials(monkeypatch, gbit, connections=connections)
    for _ in range(2):
        chosen = after_a_long_call(across_nodes(comm, monkeypatch))
        assert (chosen.connections is not None) == is_chosen
    assert capfd.readouterr().err.count("travel over hpcai's own TCP connections on lo") == (
        is_chosen and comm.transport.ranks[comm.rank] == 0
    )


@needs_kernels
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("reason", ["fast", "rdma", "variable", "python"])
def test_no_socket_is_opened_if_one_rank_has_a_reason(comm, reason, monkeypatch):
    timed = made_up_trials(monkeypatch, 50 if reason == "fast" else 10, connections=0.1)
    monkeypatch.setattr(tcp_ring, "connect", None)
    if comm.rank == 1:
        monkeypatch.setattr(tcp_ring.host, "has_rdma", lambda: reason == "rdma")
        monkeypatch.setenv("HPCAI_CONNECTIONS", "0" if reason == "variable" else "1")
    nodes = across_nodes(
        comm, monkeypatch, executor="python" if (reason, comm.rank) == ("python", 1) else "auto"
    )
    assert after_a_long_call(nodes).connections is None
    assert comm.rank > 0 or len(timed) == (1 if reason == "fast" else 4)


@needs_kernels
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("connections", [0.5, 2.0])
def test_long_calls_keep_the_fast_path(comm, connections, monkeypatch):
    made_up_trials(monkeypatch, connections=connections)
    nodes = across_nodes(comm, monkeypatch)
    after_a_long_call(nodes)
    before = nodes.runner.executor.native.fast_calls
    after_a_long_call(nodes)
    assert nodes.runner.executor.native.fast_calls == before + 1


@needs_kernels
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("per_node", "cyclic"), [(1, False), (2, False), (2, True), (3, False)])
def test_every_way_gives_the_bytes_that_messages_give(comm, per_node, cyclic, monkeypatch):
    """Also when a call is repeated on the fast path. With 3 ranks a node some are on no rail."""
    plain, connected, coded = (
        across_nodes(comm, monkeypatch, per_node, cyclic=cyclic) for _ in range(3)
    )
    after_a_long_call(plain)
    monkeypatch.setattr(links, "CODED_BYTES", 64)
    with monkeypatch.context() as patch:
        patch.setenv("HPCAI_LOSSLESS", "1")
        after_a_long_call(coded)
    made_up_trials(monkeypatch, connections=0.5)
    assert after_a_long_call(connected).connections is not None
    cut_finely(monkeypatch, 4000)
    monkeypatch.setattr(links, "LONG_BYTES", 0)
    monkeypatch.setattr(links, "ZERO_COPY_BYTES", 30_000)
    rng = np.random.default_rng(0)
    for _ in range(60):
        call, _ = random_call(rng, comm.size)
        assert len({call(nodes) for nodes in (plain, connected, connected, coded)}) == 1
    assert any(comm.allgather_object(coded.runner.links.coding.coder.coded_bytes))


@needs_kernels
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("is_allowed", [True, False])
def test_the_longest_arrays_are_sent_without_a_copy_unless_one_rank_forbids_it(
    comm, is_allowed, monkeypatch
):
    """Each rank overwrites its array as soon as the call has returned.

    The ranks compare once more at its end.
    """
    if not native.kernels().Executor.has_zero_copy():
        pytest.skip("Linux forbids vmsplice here")
    made_up_trials(monkeypatch, connections=0.5)
    monkeypatch.setattr(links, "ZERO_COPY_BYTES", 1 << 20)
    if comm.rank == 1 and not is_allowed:
        monkeypatch.setenv("HPCAI_ZERO_COPY", "0")
    nodes = across_nodes(comm, monkeypatch)
    after_a_long_call(nodes)
    barriers = []
    agree = nodes.runner.agree
    monkeypatch.setattr(nodes.runner, "agree", lambda *call: barriers.append(call) or agree(*call))
    values = np.arange(comm.size << 18, dtype=np.float32) % 1021
    for _ in range(3):
        x = in_place(nodes.allreduce, values * (comm.rank + 1), algorithm="ring")
        result = x.copy()
        x[:] = 77
        assert (result == values * (comm.size * (comm.size + 1) // 2)).all()
    assert nodes.runner.executor.native.spliced_bytes == is_allowed * 3 * 2 * (comm.size - 1) << 20
    assert len(barriers) == is_allowed * 3


@needs_kernels
@pytest.mark.mpi(min_size=2)
def test_communicators_their_parts_and_a_second_thread(comm, monkeypatch):
    """Each communicator has connections of its own; calls of several run in order on the thread
    that makes them.
    """
    made_up_trials(monkeypatch, connections=0.5)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    groups = [comm.split(0), comm.split(0, -comm.rank), comm.split(comm.rank // 2)]
    for name in ("f32", "f16", "bf16"):
        arrays = [(np.arange(50_000) % 7 + member.rank).astype(DTYPES[name]) for member in groups]
        requests = [
            member.iallreduce(x, algorithm="ring") for member, x in zip(groups, arrays, strict=True)
        ]
        for member, request in zip(groups, requests, strict=True):
            expected = (np.arange(50_000) % 7) * member.size + sum(range(member.size))
            assert (request.wait().astype(int) == expected).all()
    connections = [member.runner.links.connections for member in groups if member.size > 1]
    assert None not in connections
    assert len(set(connections)) == len(connections)


F32 = np.dtype(np.float32)


@pytest.mark.parametrize(
    "hosts, kind, algorithm, nbytes, link",
    [
        ("ab", "allreduce", "ring", 2**23 - 1, LinkKind.CONNECTIONS),
        ("ab", "allreduce", "ring", 2**23, LinkKind.ZERO_COPY),
        ("aba", "allreduce", "hierarchical", 2**30, LinkKind.CONNECTIONS),
        ("aba", "allreduce", "ring", 2**23, LinkKind.MESSAGES),
        ("ab", "allreduce", "halving_doubling", 2**23, LinkKind.MESSAGES),
        ("ab", "alltoall", "hierarchical", 2**23, LinkKind.MESSAGES),
    ],
)
def test_only_rings_along_rails_use_the_connections(hosts, kind, algorithm, nbytes, link):
    chosen = links_of(hosts)
    chosen.connections = Mock(has_zero_copy=True)
    way = chosen.way(Call(kind, nbytes, 1), F32, algorithm)
    assert (way.link, way.has_fast_path) == (link, link != LinkKind.ZERO_COPY)


@pytest.mark.parametrize(
    "hosts, link", [("aabb", LinkKind.CONNECTIONS), ("abc", LinkKind.MESSAGES)]
)
def test_16_bits_use_the_connections_only_if_the_owners_are_neighbors(hosts, link):
    chosen = links_of(hosts)
    chosen.connections = Mock(has_zero_copy=False)
    call = Call("allreduce", 2**20, 2, widens=True, may_round=True)
    assert chosen.way(call, np.dtype("f2"), "hierarchical").link == link


@needs_kernels
def test_the_codec_takes_floats_of_256_kib_a_node_and_never_the_fast_path(monkeypatch):
    monkeypatch.setenv("HPCAI_LOSSLESS", "1")
    chosen = links_of("aba")
    call = Call("allreduce", 2**17, 4)
    chosen.choose(call, F32)
    assert not chosen.is_due(call, F32)
    assert chosen.way(call, F32, "ring") == Way(LinkKind.CODED, links.EAGER_PACING, False)
    assert chosen.way(call._replace(length=2**17 - 1), F32, "ring") == Way()
    assert chosen.way(call._replace(kind="broadcast"), F32, "ring") == Way()
    assert chosen.way(call, np.dtype(np.int32), "ring") == Way()


@needs_kernels
@pytest.mark.parametrize(
    "rails, gbit, is_slow",
    [(1, 4.9, True), (1, 5, False), (2, 9.9, True), (16, 39.9, True), (16, 40, False)],
)
def test_a_link_is_slow_below_5_gbit_a_rail_and_fast_from_40(monkeypatch, rails, gbit, is_slow):
    monkeypatch.setattr(links, "_is_one_machine", lambda facts: False)
    monkeypatch.setattr(tcp_ring, "connect", lambda transport, rail: None)
    chosen = links_of("ab" * rails)
    chosen._time_transfer = Mock(side_effect=lambda way, n, repeats: 8 * n * rails / (gbit * 1e9))
    chosen._executor.native = Mock(link_byte_s=0)
    chosen.choose(Call("broadcast"), F32)
    assert chosen._executor.native.link_byte_s == pytest.approx(is_slow * 8e-9 / gbit)
    assert (chosen.coding is not None, chosen.message_way) == (is_slow, Way())
    long = (max(2**20 // rails, 2**17), 3)
    transfers = [timed.args[1:] for timed in chosen._time_transfer.mock_calls]
    assert transfers == ([long] if gbit == 40 else [long, (2**17, 7)] * 2)


@pytest.mark.parametrize(
    "long, short, is_kept",
    [(1.1, 0.5, True), (1.09, 1.09, False), (0.95, 2, True), (0.94, 9, False)],
)
def test_connections_without_enough_speedup_are_closed(monkeypatch, long, short, is_kept):
    monkeypatch.setattr(links, "tcp_ring", tcp := Mock())
    chosen = links_of("ab")
    chosen._time = lambda way: links.Timing(2, 4)
    over_mpi = links.Timing(2 * long, 4 * short)
    assert chosen._try_connections(over_mpi) == ((2, 4) if is_kept else over_mpi)
    assert (tcp.announce.called, tcp.connect().close.called) == (is_kept, not is_kept)
    chosen._executor.use.assert_called_with(tcp.connect() if is_kept else None)


def test_only_the_first_trial_of_the_codec_reuses_the_probe():
    chosen = links_of("ab")
    chosen.bytes_per_s = 2**20 / 8
    chosen._time_long_transfer = lambda way: 3 if way.link == LinkKind.CODED else 4
    assert chosen._try_codec(is_first=True) == (2**20, 8, 3)
    assert chosen._try_codec(is_first=False) == (2**20, 4, 3)


@pytest.mark.parametrize(
    "pacing, segment_kib",
    [(links.EAGER_PACING, 60), (links.CONNECTIONS_PACING, 256), (links.TLS_PACING, 512)],
)
def test_a_trial_sends_its_array_once_to_the_right_in_segments(pacing, segment_kib):
    place = hierarchical.Place(NodeLayout("abcd"), 0, 1)
    for more, count in [(0, 4), (2, 6)]:
        call = Call("allreduce", 1024 * segment_kib + more, 4)
        steps = links._trial_schedule(place, call, pacing).steps
        for kind, peer in [(Send, 1), (Receive, 3)]:
            peers = [step.peer for step in steps[steps.index(Check()) :] if type(step) is kind]
            assert peers == [peer] * count


def test_calls_above_60_kib_are_long_unless_the_opening_or_the_library_carries_them():
    assert not links.is_long(Call("allreduce", 61440, 1), "ring")
    for algorithm in ("ring", "short", "mpi"):
        assert links.is_long(Call("allreduce", 61441, 1), algorithm) == (algorithm == "ring")


@pytest.mark.parametrize(
    "hosts, rounds, latency_s, bytes_per_s, mib",
    [("ab", 1, 1e-6, 1e10, 64), ("abcdabcd", 2, 1e-3, 1e8, 16), ("abca", 3, 0.1, 1e6, 1)],
)
def test_a_measurement_finds_the_link_behind_the_times(hosts, rounds, latency_s, bytes_per_s, mib):
    def seconds(way, rail_bytes, repeats, folds, laps=1):
        assert not folds
        if rail_bytes == links.PING_BYTES:
            return (rounds + 2 * laps) * latency_s
        return rail_bytes * hosts.count("b") / bytes_per_s

    measured = links_of(hosts)
    measured._time_transfer = seconds
    assert measured.measure() == pytest.approx((latency_s, bytes_per_s, mib << 20))


def test_each_ping_waits_for_the_one_before_it():
    place = hierarchical.Place(NodeLayout("ab"), 0, 1)
    call = Call("allreduce", links.PING_BYTES // 4, 4)
    work = counter.work_of(links._trial_schedule(place, call, links.FABRIC, folds=False, laps=8))
    assert (work.rounds, work.folded_bytes) == (1 + 2 * 8, 0)


def test_ranks_of_uneven_nodes_measure_the_same_link():
    sizes = links.MEASURED_BYTES[:1]
    (link,) = set(on_nodes("abcab", lambda comm: comm.runner.links.measure(sizes)))
    assert min(link) > 0
