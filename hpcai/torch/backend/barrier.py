"""A barrier that names the missing ranks.

It uses the store, so that ranks that are in another collective do not disturb it.
"""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from hpcai.comm import NAP_S
from hpcai.errors import StallError
from hpcai.torch.backend import progress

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
    # counts this rank's barriers, so that each one has keys of its own
    generation = store.add(f"barrier/{rank}", 1)
    verdict_key = f"barrier/{generation}/verdict"
    deadline = time.monotonic() + limit_s
    if rank == 0:
        late = _late_ranks(store, size, generation, deadline, wait_all_ranks)
        if late:
            ranks = ("Ranks " if len(late) > 1 else "Rank ") + ", ".join(map(str, late))
            verdict = f"{ranks} failed to pass monitoredBarrier in {limit_s * 1000:.0f} ms"
            store.set(verdict_key, verdict)
            raise BarrierTimeout(verdict)
        store.set(verdict_key, "fine")
        # Rank 0 serves the store, and may close it next, so the others must have read the verdict.
        deadline = time.monotonic() + VERDICT_GRACE_S
        for other in range(1, size):
            _wait_for(store, f"barrier/{generation}/{other}/left", deadline)
        return
    store.set(f"barrier/{generation}/{rank}", "here")
    verdict = f"it did not come within {limit_s:g} s"
    if _wait_for(store, verdict_key, deadline + VERDICT_GRACE_S):
        verdict = store.get(verdict_key).decode()
    store.set(f"barrier/{generation}/{rank}/left", "left")
    if verdict != "fine":
        raise BarrierTimeout(
            f"Rank {rank} successfully reached monitoredBarrier, but received errors while "
            f"waiting for send/recv from rank 0: {verdict}"
        )


def _late_ranks(
    store: Any, size: int, generation: int, deadline: float, wait_all_ranks: bool
) -> list[int]:
    """Return the ranks that did not arrive in time; only the first unless `wait_all_ranks`."""
    late = []
    for rank in range(1, size):
        if not _wait_for(store, f"barrier/{generation}/{rank}", deadline):
            late.append(rank)
            if not wait_all_ranks:
                break
    return late


def _wait_for(store: Any, key: str, deadline: float) -> bool:
    """Return whether the key is set before time.monotonic() reaches `deadline`.

    Messages move meanwhile, even without a thread.
    """
    try:
        while progress.in_flight and time.monotonic() < deadline and not store.check([key]):
            progress.poll()
            time.sleep(NAP_S)
        # Wait at least 1 ms, since PyTorch takes a timeout of 0 for none.
        store.wait([key], timedelta(seconds=max(0.001, deadline - time.monotonic())))
    except dist.DistError:
        return False
    return True
