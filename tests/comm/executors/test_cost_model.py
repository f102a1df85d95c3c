"""The cost model: it recovers constants from times, chooses by them, and its cache survives what is
not its own.
"""

import json

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.algorithms.table import ALGORITHMS, WorldShape
from hpcai.comm.base import tuning_cache
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.cost_model import Constants
from tests.support.collectives import in_place

SHAPE = WorldShape(nodes=4, per_node=4, ranks=16)
TRUE = cost_model.with_measured_node(Constants(2e-5, 8e-9, 3e-10, 1e-5, 4e-10, 9e-5, 9e-9))


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path / "cache"))


def measured(noise):
    rng = np.random.default_rng(0)
    return [
        (name, 4**k, cost_model.predict(name, 4**k, SHAPE, TRUE) * (1 + noise * rng.uniform(-1, 1)))
        for name in ALGORITHMS
        for k in range(1, 14)
    ]


def test_a_fit_recovers_the_constants_behind_measured_times():
    np.testing.assert_allclose(cost_model.fit(measured(0.0), SHAPE), TRUE, rtol=1e-6)
    noisy = cost_model.fit(measured(0.1), SHAPE)
    for name, nbytes, seconds in measured(0.0):
        assert cost_model.predict(name, nbytes, SHAPE, noisy) == pytest.approx(seconds, rel=0.25)


TERMS = [
    # rounds, bytes over the network, bytes folded, calls and bytes on the node, calls and bytes of
    # the library
    ("ring", SHAPE, [2 + 30, 16 + 3000, 1500, 2, 8, 0, 0]),
    ("halving_doubling", SHAPE, [2 + 4, 16 + 2400, 1200, 4, 8 + 3200, 0, 0]),
    ("hierarchical", SHAPE, [2 + 6, 16 + 2400, 1200, 4, 8 + 3200, 0, 0]),
    ("short", SHAPE, [2, 16 + 3200, 4 * 1600, 2, 8 + 3 * 1600, 0, 0]),
    ("mpi", SHAPE, [0, 0, 0, 0, 0, 1, 1600]),
    ("ring", WorldShape(5, 1, 5), [3 + 8, 24 + 2560, 1280, 0, 0, 0, 0]),
    ("halving_doubling", WorldShape(5, 1, 5), [3 + 6, 24 + 2560, 1280, 0, 0, 0, 0]),
    ("hierarchical", WorldShape(2, 0, 7, 3), [1 + 2, 8 + 1600, 800, 4, 8 + 3200, 0, 0]),
]


@pytest.mark.parametrize("algorithm, shape, expected", TERMS)
def test_cost_terms_equal_a_count_by_hand(algorithm, shape, expected):
    """1600 bytes, so one rail.

    A sum begins with the opening's share: a round sends 8 bytes, and a node compares and is told.
    """
    assert cost_model.terms(algorithm, 1600, shape)[:7] == pytest.approx(expected)
    constants = cost_model.with_measured_node(Constants(1e-3, 1e-5, 1e-7, 1e-4, 1e-6, 1e-2, 1e-8))
    assert cost_model.predict(algorithm, 1600, shape, constants) == pytest.approx(
        np.dot(expected, constants[:7])
    )


def test_the_terms_of_a_node_equal_a_count_by_hand():
    """Two ranks of each domain sum 16 bytes in a barrier, and spread 24 in two more.

    The root polls its member and the other leader. Each sum and each result crosses once.
    """
    terms = cost_model.terms("short", 16, SHAPE._replace(domains=2))
    by_name = dict(zip(Constants._fields, terms, strict=True))
    assert [by_name[name] for name in cost_model.ASSUMED] == [
        3 * 2,
        0,
        8 * 16 + 4 * 24,
        2 * 16 + 24,
    ]


def test_an_unmeasured_constant_keeps_its_default():
    rows = [("mpi", nbytes, 4e-5 + nbytes * 6e-9) for nbytes in (8, 1 << 12, 1 << 24)]
    fitted = cost_model.fit(rows, WorldShape(16, 1, 16))
    expected = cost_model.with_measured_node(Constants(library_call_s=4e-5, library_byte_s=6e-9))
    np.testing.assert_allclose(fitted, expected, rtol=1e-9)


def test_a_fit_weighs_relative_errors():
    """Times that no line explains: the fit is the line that numpy finds with weights of 1 /
    seconds.
    """
    nbytes = np.array([8.0, 1e3, 1e5, 1e7])
    seconds = np.array([1e-5, 3e-5, 2e-4, 5e-3])
    byte_s, call_s = np.polyfit(nbytes, seconds, 1, w=1 / seconds)
    fitted = cost_model.fit(
        [("mpi", int(n), s) for n, s in zip(nbytes, seconds, strict=True)], SHAPE
    )
    assert fitted.library_call_s == pytest.approx(call_s, rel=1e-6)
    assert fitted.library_byte_s == pytest.approx(byte_s, rel=1e-6)


def test_a_negative_constant_is_dropped_and_the_others_are_refitted():
    """Exactly (2, -0.3) explains the rows; alone the first column is best at sum a / sum a^2."""
    first = np.array([0.6, 0.8, 1.0])
    rows = np.stack([first, (1 - 2 * first) / -0.3], 1)
    np.testing.assert_allclose(cost_model._nonnegative_lstsq(rows), [2.4 / 2.0, 0], rtol=1e-12)
    np.testing.assert_allclose(
        cost_model._nonnegative_lstsq(rows[:, ::-1]), [0, 2.4 / 2.0], rtol=1e-12
    )
    assert cost_model._nonnegative_lstsq(-np.abs(rows)).tolist() == [0, 0]


@pytest.mark.parametrize(
    "powers", [(0, 0, 0), (0, 40, -40), (60, 0, -60), (-60, 20, 30), (0, -40, 40), (-50, -50, 50)]
)
def test_units_of_the_constants_do_not_matter(powers):
    """Two columns come out negative, (3, -0.5, -1): the same one is left out in whatever units they
    are counted.
    """
    rng = np.random.default_rng(0)
    others = rng.uniform(0.1, 1, (30, 2))
    rows = np.column_stack([(1 + 0.5 * others[:, 0] + others[:, 1]) / 3, others])
    rows[:, 0] *= rng.uniform(0.9, 1.1, 30)
    units = 2.0 ** np.array(powers)
    np.testing.assert_allclose(
        cost_model._nonnegative_lstsq(rows * units) * units,
        cost_model._nonnegative_lstsq(rows),
        rtol=1e-9,
        atol=1e-12,
    )


def test_no_constant_is_negative_even_if_times_make_no_sense():
    rows = [("ring", 1 << k, 1e-3 / (k + 1)) for k in range(2, 20)]
    assert min(cost_model.fit(rows, SHAPE)) >= 0


def test_short_arrays_take_few_messages_and_long_ones_few_bytes():
    untuned = Constants()
    for shape in (WorldShape(64, 1, 64), WorldShape(8, 8, 64), WorldShape(5, 1, 5)):
        chosen = [cost_model.choose(nbytes, shape, untuned) for nbytes in (8, 1 << 18, 1 << 28)]
        assert chosen == ["short", "halving_doubling", "hierarchical"]


def test_a_higher_latency_keeps_longer_arrays_in_few_rounds():
    fabric = Constants()
    ethernet = Constants(message_s=50e-6, network_byte_s=0.1e-9)
    shape = WorldShape(16, 4, 64)
    assert [cost_model.choose(1 << 17, shape, constants) for constants in (fabric, ethernet)] == [
        "halving_doubling",
        "short",
    ]
    assert [cost_model.choose(1 << 23, shape, constants) for constants in (fabric, ethernet)] == [
        "hierarchical",
        "halving_doubling",
    ]


def test_the_ring_is_not_chosen_where_a_fast_link_would_rest_during_its_folds():
    """On 1,024 nodes the chunks of 512 MiB are single segments.

    Many rails share the folds, and on a slow link they weigh little.
    """
    one_rail = WorldShape(1024, 1, 1024)
    chosen = [cost_model.choose(mib << 20, one_rail, Constants()) for mib in (160, 512, 513)]
    assert chosen == ["halving_doubling", "halving_doubling", "hierarchical"]
    assert cost_model.choose(256 << 20, WorldShape(1024, 16, 16384), Constants()) == "hierarchical"
    assert cost_model.choose(256 << 20, one_rail, Constants(network_byte_s=1e-9)) == "hierarchical"
    assert cost_model.choose(4 << 20, WorldShape(8, 1, 8), Constants()) == "hierarchical"
    by_kind = [
        cost_model.choose_for(Call(kind, 64 << 20, 4), one_rail, Constants())
        for kind in ("reduce_scatter", "allgather")
    ]
    assert by_kind == ["halving_doubling", "hierarchical"]


def test_without_a_job_the_tuning_of_this_machine_with_the_most_nodes_is_taken(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    assert cost_model.load_nearest(8) is None
    elsewhere = "64 ranks, 64 nodes on another processor; some MPI"
    tuning_cache.write(
        cost_model.FILE, {elsewhere: Constants(message_s=1.0, library_byte_s=1.0)._asdict()}
    )
    assert cost_model.load_nearest(8) == (elsewhere, Constants(message_s=1.0))
    for nodes in (4, 16):
        cost_model.save(Constants(message_s=nodes), "some MPI", WorldShape(nodes, 1, nodes))
    assert cost_model.load_nearest(8) == (
        cost_model.key("some MPI", WorldShape(16, 1, 16)),
        Constants(message_s=16),
    )


@pytest.mark.parametrize("nodes", [2, 3, 5, 8, 64])
@pytest.mark.parametrize("rails", [2, 3, 16])
def test_all_ranks_of_a_node_carry_long_arrays(nodes, rails):
    """The ring would leave the link to one core of each node."""
    for shape in (
        WorldShape(nodes, rails, nodes * rails),
        WorldShape(nodes, 0, nodes * rails + 1, rails),
    ):
        assert "ring" not in {cost_model.choose(1 << k, shape, Constants()) for k in (20, 26, 30)}


def test_the_library_is_chosen_only_where_it_was_measured_and_is_faster():
    shape = WorldShape(4, 1, 4)
    assert cost_model.choose(8, shape, Constants()) != "mpi"
    measured = Constants()._replace(library_call_s=1e-6, library_byte_s=1e-7)
    assert cost_model.choose(8, shape, measured) == "mpi"
    assert cost_model.choose(1 << 20, shape, measured) != "mpi"


def test_constants_are_kept_for_a_shape_and_lent_to_others_without_the_librarys():
    assert cost_model.load("some MPI", SHAPE) == (Constants(), "untuned")
    cost_model.save(TRUE, "some MPI", SHAPE)
    assert cost_model.load("some MPI", SHAPE) == (TRUE, "tuned")
    lent, source = cost_model.load("some MPI", WorldShape(2, 1, 2))
    assert source == "tuned for another shape"
    assert lent == Constants(*TRUE[:5])  # other nodes cost what their size adds
    on_equal_nodes, _ = cost_model.load("some MPI", WorldShape(8, 4, 32))
    assert on_equal_nodes == TRUE._replace(library_call_s=0.0, library_byte_s=0.0)
    stored = json.loads(tuning_cache.cache_file(cost_model.FILE).read_text())
    assert [set(entry) for entry in stored.values()] == [set(Constants._fields[:7])]
    assert cost_model.load("another MPI", SHAPE) == (Constants(), "untuned")


def test_entries_that_a_newer_version_has_written_stay():
    cost_model.save(TRUE, "some MPI", SHAPE)
    path = tuning_cache.cache_file(cost_model.FILE)
    path.write_text(json.dumps(json.loads(path.read_text()) | {"another machine": {"speed": 1}}))
    assert cost_model.load("some MPI", SHAPE) == (TRUE, "tuned")
    cost_model.save(TRUE, "another MPI", SHAPE)
    assert json.loads(path.read_text())["another machine"] == {"speed": 1}
    assert (
        cost_model.load("some MPI", SHAPE)
        == cost_model.load("another MPI", SHAPE)
        == (TRUE, "tuned")
    )


@pytest.mark.parametrize("text", ["", "{", "[]", '{"a": 3}', '{"a": {"message_s": "fast"}}'])
def test_a_damaged_cache_is_ignored(text):
    cost_model.save(TRUE, "some MPI", SHAPE)
    tuning_cache.cache_file(cost_model.FILE).write_text(text)
    assert cost_model.load("some MPI", SHAPE) == (Constants(), "untuned")
    cost_model.save(TRUE, "some MPI", SHAPE)
    assert cost_model.load("some MPI", SHAPE) == (TRUE, "tuned")
    assert cost_model.key("some MPI", SHAPE) in json.loads(
        tuning_cache.cache_file(cost_model.FILE).read_text()
    )


def test_all_ranks_choose_the_same_algorithm_and_a_variable_overrides_it(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")

    def program(comm):
        x = in_place(comm.allreduce, np.full(100, comm.rank + 1.0))
        return comm.selection().shape, x.tolist() == [10.0] * 100

    assert threads.run(4, program) == [(WorldShape(2, 2, 4), True)] * 4
    assert threads.run(3, lambda comm: comm.selection().shape) == [WorldShape(2, 0, 3)] * 3
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "3")
    assert threads.run(5, lambda comm: comm.selection().shape) == [WorldShape(2, 0, 5, 2)] * 5
    monkeypatch.setenv("HPCAI_ALGORITHM", "fast")
    with pytest.raises(ValueError, match="unknown algorithm 'fast'"):
        threads.run(2, program)


IN_UNITS = Constants(message_s=6000, network_byte_s=2, fold_byte_s=4)
ONLY_NETWORK = IN_UNITS._replace(fold_byte_s=0)


@pytest.mark.parametrize(
    "kind, nodes, constants, algorithm, most_bytes",
    [
        # In R rounds a byte costs 2 (R - 1) + 4 (R + 1) more, and a lap's R latencies are saved.
        ("allreduce", 2, IN_UNITS, "short", 2 * 6000 / 8),
        ("allreduce", 8, IN_UNITS, "short", 2 * 18000 / 20),
        ("reduce_scatter", 8, IN_UNITS, "short", 18000 / 4 / 20),
        ("broadcast", 3, IN_UNITS, "short", 12000 / 4 / 14),
        ("broadcast", 4, IN_UNITS, "short", 2 * 12000 / 14),
        ("allreduce", 2, ONLY_NETWORK, "short", 256 * 1024),
        # A node's step takes less than four latencies.
        ("allreduce", 4, IN_UNITS, "halving_doubling", 4 * 24000 / 2 - 1),
        # On 64 nodes a bundled byte of each of 3 rails crosses 2 more links.
        ("alltoall", 64, IN_UNITS, "halving_doubling", 64 * 1500 / (3 * 2 * 2) - 1),
    ],
)
def test_the_longest_array_of_an_algorithm(kind, nodes, constants, algorithm, most_bytes):
    shape = WorldShape(nodes, 3, 3 * nodes)
    length = int(most_bytes // 2)
    assert cost_model.choose_for(Call(kind, length, 2), shape, constants) == algorithm
    assert cost_model.choose_for(Call(kind, length + 1, 2), shape, constants) != algorithm


@pytest.mark.parametrize("kind, nodes", [("allreduce", 1), ("allreduce", 3), ("alltoall", 4)])
def test_few_nodes_gain_nothing_by_halving(kind, nodes):
    shape = WorldShape(nodes, 1, nodes)
    assert cost_model.choose_for(Call(kind, 500, 4), shape, IN_UNITS) == "hierarchical"


@pytest.mark.parametrize("fold_s, algorithm", [(10, "hierarchical"), (10.01, "halving_doubling")])
def test_the_ring_may_be_25_percent_slower_than_halving(fold_s, algorithm):
    """A chunk is a segment, which takes 8 s to send and 10 s to fold. On 16 nodes of 2 rails the
    ring takes 480 + 30 + 150 = 660 s, and halving 480 + 8 + 40 = 528 s.
    """
    segment = 2**19
    constants = Constants(1, 8 / segment, fold_s / segment)
    assert cost_model.choose(32 * segment, WorldShape(16, 2, 32), constants) == algorithm


@pytest.mark.parametrize("factor, algorithm", [(0.99, "mpi"), (1, "short")])
def test_the_library_must_be_faster_and_only_all_reduces(factor, algorithm):
    byte_s = factor * cost_model.predict("short", 64, SHAPE, IN_UNITS) / 64
    constants = IN_UNITS._replace(library_byte_s=byte_s)
    assert cost_model.choose(64, SHAPE, constants) == algorithm
    assert cost_model.choose_for(Call("broadcast", 16, 4), SHAPE, constants) == "short"


def test_a_tuning_under_the_second_name_counts_until_the_next_tuning():
    tuning_cache.write("allreduce", {cost_model.key("MPI", SHAPE): TRUE._asdict()})
    assert cost_model.load("MPI", SHAPE) == (TRUE, "tuned")
    cost_model.save(Constants(), "MPI", SHAPE)
    assert cost_model.load("MPI", SHAPE) == (cost_model.with_measured_node(Constants()), "tuned")
