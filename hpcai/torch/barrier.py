"""A barrier that names the missing ranks.

It uses the store, so that ranks that are in another collective do not disturb it.
"""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from hpcai.comm.transport.mpi.requests import NAP_S
from hpcai.errors import StallError
from hpcai.torch import progress

VERDICT_GRACE_S = 5.0
"""How much longer than rank 0 the other ranks wait, for rank 0's verdict."""


class BarrierTimeout(StallError):
    """Ranks did not reach `monitored_barrier`. PyTorch programs expect PyTorch's wording."""


def monitored_barrier(
    store: Any, rank: int, size: int, timeout: timedelta | None, wait_all_ranks: bool
) -> None:
    """Wait until all ranks have arrived. Rank 0 checks each of the other ranks in turn.

    Raises: BarrierTimeout on all ranks that arrived. It names the first rank that was late, or all
        late ranks if `wait_all_ranks`.
    """
    limit_s = (dist.default_pg_timeout if timeout is None else timeout).total_seconds()
    if not limit_s:
        raise BarrierTimeout(f"Rank {rank} timed out in monitoredBarrier: its time limit is 0")
    turn = store.add(f"barrier/{rank}", 1)
    if rank == 0:
        absent = _absent(store, size, turn, limit_s, wait_all_ranks)
        verdict = (
            f"{_ranks(absent)} failed to pass monitoredBarrier in {limit_s * 1000:.0f} ms"
            if absent
            else ""
        )
        store.set(f"barrier/{turn}/verdict", verdict or "fine")
        if verdict:
            raise BarrierTimeout(verdict)
    else:
        store.set(f"barrier/{turn}/{rank}", "here")
        if (verdict := _verdict(store, turn, limit_s)) != "fine":
            reached = (
                f"Rank {rank} successfully reached monitoredBarrier, but received errors while "
                "waiting for send/recv from rank 0"
            )
            raise BarrierTimeout(f"{reached}: {verdict}")


def _verdict(store: Any, turn: int, limit_s: float) -> str:
    """Return rank 0's verdict: "fine", or the description of the failure."""
    if not _wait_for(
        store, f"barrier/{turn}/verdict", time.monotonic() + limit_s + VERDICT_GRACE_S
    ):
        return f"it did not come within {limit_s:g} s"
    return store.get(f"barrier/{turn}/verdict").decode()


def _absent(store: Any, size: int, turn: int, limit_s: float, wait_all_ranks: bool) -> list[int]:
    """Return the ranks that did not arrive within the limit; only the first of them unless
    `wait_all_ranks`.
    """
    end = time.monotonic() + limit_s
    absent = []
    for rank in range(1, size):
        if not _wait_for(store, f"barrier/{turn}/{rank}", end):
            absent.append(rank)
            if not wait_all_ranks:
                break
    return absent


def _wait_for(store: Any, key: str, end: float) -> bool:
    """Return whether the key is set before time.monotonic() reaches `end`.

    Messages move meanwhile, even without a thread.
    """
    try:
        while progress.in_flight and time.monotonic() < end and not store.check([key]):
            progress.poll()
            time.sleep(NAP_S)
        store.wait([key], timedelta(seconds=max(0.001, end - time.monotonic())))
    except dist.DistError:
        return False
    return True


def _ranks(ranks: list[int]) -> str:
    return f"Rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"
