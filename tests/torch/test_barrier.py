"""The monitored barrier names the ranks that are missing from its store."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from hpcai.torch.backend import barrier  # noqa: E402

SHORT = timedelta(milliseconds=5)


@pytest.fixture
def store():
    return torch.distributed.HashStore()


def test_rank_0_names_the_first_missing_rank_or_all_of_them(store):
    with pytest.raises(
        barrier.BarrierTimeout, match=r"^Rank 1 failed to pass monitoredBarrier in 5 ms"
    ):
        barrier.MonitoredBarriers(store, 0, 4).wait(SHORT, wait_all_ranks=False)
    with pytest.raises(
        barrier.BarrierTimeout, match=r"^Ranks 1, 2, 3 failed to pass monitoredBarrier in 5 ms"
    ):
        barrier.MonitoredBarriers(store, 0, 4).wait(SHORT, wait_all_ranks=True)


def test_a_rank_gives_up_on_rank_0_and_still_counts_as_arrived(store, monkeypatch):
    monkeypatch.setattr(barrier, "VERDICT_GRACE_S", 0.0)
    with pytest.raises(
        barrier.BarrierTimeout, match=r"Rank 2 successfully reached .* did not come within 0\.005 s"
    ):
        barrier.MonitoredBarriers(store, 2, 4).wait(SHORT, wait_all_ranks=True)
    with pytest.raises(barrier.BarrierTimeout, match=r"^Ranks 1, 3 failed"):
        barrier.MonitoredBarriers(store, 0, 4).wait(SHORT, wait_all_ranks=True)


def test_a_time_limit_of_0_has_always_passed(store):
    with pytest.raises(barrier.BarrierTimeout, match="Rank 0 timed out in monitoredBarrier"):
        barrier.MonitoredBarriers(store, 0, 1).wait(timedelta(0), wait_all_ranks=False)


def test_rank_0_stays_with_its_store_until_the_others_have_read_the_verdict(store, monkeypatch):
    limit = timedelta(minutes=1)
    monkeypatch.setattr(barrier, "VERDICT_GRACE_S", limit.total_seconds())
    closed = threading.Event()

    def get_late(key):
        assert not closed.wait(0.1)
        return store.get(key)

    client = SimpleNamespace(set=store.set, check=store.check, get=get_late)
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(
            barrier.MonitoredBarriers(client, 1, 2).wait, limit, wait_all_ranks=False
        )
        barrier.MonitoredBarriers(store, 0, 2).wait(limit, wait_all_ranks=False)
        closed.set()
        other.result()


def test_barriers_leave_no_keys_and_ignore_those_of_an_earlier_failure(store):
    def meet(rank, count):
        barriers = barrier.MonitoredBarriers(store, rank, 3)
        for _ in range(count):
            barriers.wait(timedelta(minutes=1), wait_all_ranks=False)

    def keys_after(count):
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(meet, range(3), [count] * 3))
        return store.num_keys()

    assert keys_after(20) == 0
    for rank in range(3):  # each comes too late for rank 0
        with pytest.raises(barrier.BarrierTimeout):
            barrier.MonitoredBarriers(store, rank, 3).wait(SHORT, wait_all_ranks=False)
    of_the_failure = store.num_keys()
    assert keys_after(20) == of_the_failure
