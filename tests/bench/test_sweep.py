"""The benchmark's timing and budget, on clocks that only the measured calls advance."""

import itertools

import pytest

from hpcai.bench import sizes, timing
from hpcai.bench.sweep import MAX_INNER, MAX_RATIO, MIN_ROUNDS, Contest, LeftOut, Sweep, probes_for
from hpcai.bench.timing import Budget
from hpcai.comm import threads

SIZES = sizes.geometric_sizes(4, 1 << 30, 4)


class FakeClock:
    def __init__(self, now=0.0):
        self.now = now

    def __call__(self):
        return self.now

    def taking(self, seconds):
        def call():
            self.now += seconds

        return call


class Alone:
    def barrier(self):
        pass

    def allreduce(self, x, op):
        return x


def network(clock, latency_s, bytes_per_s, wrong_at=None):
    """Return the `make` of a sweep in which side b takes twice as long as side a."""

    def make(nbytes):
        seconds = latency_s + nbytes / bytes_per_s
        sides = {"a": clock.taking(seconds), "b": clock.taking(2 * seconds)}

        def check():
            clock.now += 3 * seconds
            return {"a": 5 * (nbytes == wrong_at)}

        return Contest(sides, {}, check)

    return make


def sweep_of(wanted, seconds=60, latency_s=1e-3, bytes_per_s=1e9, max_bytes=1 << 40, wrong_at=None):
    clock = FakeClock()
    make = network(clock, latency_s, bytes_per_s, wrong_at)
    return Sweep(make, wanted, Budget(Alone(), seconds, clock), 20, max_bytes), clock


def test_a_time_is_the_slowest_ranks_mean_without_preparation():
    def program(comm):
        clock = FakeClock(1000.0 * comm.rank)
        sides = {"a": clock.taking(1 + comm.rank), "b": clock.taking(8 - comm.rank)}
        rounds = timing.rounds_of(
            comm, sides, inner=4, uncounted=1, prepare={"a": clock.taking(100)}, clock=clock
        )
        return list(itertools.islice(rounds, 2))

    assert threads.run(3, program) == [[{"a": 3, "b": 8}] * 2] * 3


def test_every_round_has_every_side_and_the_order_changes():
    calls = []
    sides = {name: lambda name=name: calls.append(name) for name in "abc"}
    rounds = list(itertools.islice(timing.rounds_of(Alone(), sides, inner=1), 12))
    orders = ["".join(calls[start : start + 3]) for start in range(0, len(calls), 3)]
    assert [sorted(order) for order in orders] == [["a", "b", "c"]] * 12
    assert {order[0] for order in orders} == {"a", "b", "c"}
    assert all(list(seconds) == ["a", "b", "c"] for seconds in rounds)


def test_a_batch_counts_as_its_calls():
    clock = FakeClock()
    contest = Contest({"a": clock.taking(8)}, {"a": clock.taking(100)}, dict, batch=4)
    measured = Sweep(lambda nbytes: contest, [4], Budget(Alone(), 1e6, clock), 3, 4).largest()
    assert (measured.samples, measured.calls) == ({"a": [2, 2, 2]}, 4)


def test_a_share_leaves_its_unused_time_to_the_rest():
    clock = FakeClock()
    budget = Budget(Alone(), 60, clock)
    assert budget.share(0.25).seconds == 15
    clock.now += 10
    assert budget.share(0.5).seconds == 25


def test_a_fast_network_gets_all_sizes_and_rounds():
    sweep, _ = sweep_of([4, 1 << 20], latency_s=1e-6, bytes_per_s=1e11)
    short, long = sweep.each()
    assert sweep.left_out is None
    assert short.samples == {
        "a": [pytest.approx(1e-6, rel=1e-3)] * 20,
        "b": [pytest.approx(2e-6, rel=1e-3)] * 20,
    }
    assert short.calls == MAX_INNER
    assert long.calls == 290  # two turns of 5 ms, for calls of 11.5 and 23 us


@pytest.mark.parametrize(
    "wanted", [SIZES, [1 << 30], [4, 1 << 30]], ids=["all", "only the last", "a gap"]
)
@pytest.mark.parametrize("latency_s, bytes_per_s", [(1e-3, 1e5), (1e-3, 1e7), (0.2, 1e7)])
def test_the_budget_holds_on_a_slow_network(wanted, latency_s, bytes_per_s):
    sweep, clock = sweep_of(wanted, 30, latency_s, bytes_per_s)
    rows = list(sweep.each(probes_for(wanted)))
    assert clock.now <= 30
    assert [row.nbytes for row in rows] == wanted[: len(rows)]
    assert sweep.left_out == LeftOut(wanted[len(rows)], "time")
    assert all(len(row.samples["a"]) >= MIN_ROUNDS for row in rows)


def test_the_budget_is_used_for_the_largest_size_that_fits():
    sweep, _ = sweep_of(SIZES, 30, bytes_per_s=1e7)
    # its 18 single calls take 7.5 s; 16 MiB would take 30 s
    assert sweep.largest().nbytes == 4 << 20


def test_ranks_with_different_clocks_decide_alike():
    def program(comm):
        clock = FakeClock(-500.0 * comm.rank)
        make = network(clock, 0.01, bytes_per_s=10.0 ** (8 - comm.rank))
        sweep = Sweep(make, SIZES[6:], Budget(comm, 20, clock), 4, 1 << 40)
        return list(sweep.each()), sweep.left_out

    first, *others = threads.run(3, program)
    assert others == [first, first]
    assert first[1] == LeftOut(1 << 20, "time")  # by the slowest rank's 1 MB/s


def test_nothing_begins_after_the_budget_or_beyond_memory():
    sweep, clock = sweep_of(SIZES, seconds=-1)
    assert (sweep.largest(), sweep.left_out, clock.now) == (None, LeftOut(4, "time"), 0)
    sweep, _ = sweep_of(SIZES, max_bytes=1024)
    assert (sweep.largest().nbytes, sweep.left_out) == (1024, LeftOut(4096, "memory"))


@pytest.mark.smoke
def test_wrong_values_at_a_size_that_is_not_reported_are_not_lost():
    sweep, _ = sweep_of(SIZES[:5], wrong_at=64)
    assert sweep.largest().wrong == {"a": 5}
    sweep, _ = sweep_of([1 << 20], wrong_at=16384)
    assert [(row.nbytes, row.is_wrong) for row in sweep.each(probes_for([1 << 20]))] == [
        (16384, True),
        (1 << 20, False),
    ]


@pytest.mark.parametrize("wanted", [[1 << 32], [4, 1 << 30], [100_000, 900_001]])
def test_probes_leave_no_wide_gap(wanted):
    series = sorted({4096, *probes_for(wanted), *wanted} - {4})
    assert all(larger // smaller <= MAX_RATIO for smaller, larger in itertools.pairwise(series))
