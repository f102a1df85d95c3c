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
        barrier.monitored_barrier(store, 0, 4, SHORT, wait_all_ranks=False)
    with pytest.raises(
        barrier.BarrierTimeout, match=r"^Ranks 1, 2, 3 failed to pass monitoredBarrier in 5 ms"
    ):
        barrier.monitored_barrier(store, 0, 4, SHORT, wait_all_ranks=True)


def test_a_rank_gives_up_on_rank_0_and_still_counts_as_arrived(store, monkeypatch):
    monkeypatch.setattr(barrier, "VERDICT_GRACE_S", 0.0)
    with pytest.raises(
        barrier.BarrierTimeout, match=r"Rank 2 successfully reached .* did not come within 0\.005 s"
    ):
        barrier.monitored_barrier(store, 2, 4, SHORT, wait_all_ranks=True)
    with pytest.raises(barrier.BarrierTimeout, match=r"^Ranks 1, 3 failed"):
        barrier.monitored_barrier(store, 0, 4, SHORT, wait_all_ranks=True)


def test_a_time_limit_of_0_has_always_passed(store):
    with pytest.raises(barrier.BarrierTimeout, match="Rank 0 timed out in monitoredBarrier"):
        barrier.monitored_barrier(store, 0, 1, timedelta(0), wait_all_ranks=False)


def test_rank_0_stays_with_its_store_until_the_others_have_read_the_verdict(store, monkeypatch):
    limit = timedelta(minutes=1)
    monkeypatch.setattr(barrier, "VERDICT_GRACE_S", limit.total_seconds())
    closed = threading.Event()

    def get_late(key):
        assert not closed.wait(0.1)
        return store.get(key)

    client = SimpleNamespace(add=store.add, set=store.set, wait=store.wait, get=get_late)
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(barrier.monitored_barrier, client, 1, 2, limit, wait_all_ranks=False)
        barrier.monitored_barrier(store, 0, 2, limit, wait_all_ranks=False)
        closed.set()
        other.result()
