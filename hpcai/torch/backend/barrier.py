"""A barrier that names the missing ranks.

It uses the store, so that ranks that are in another collective do not disturb it.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from hpcai.comm import NAP_S
from hpcai.errors import StallError
from hpcai.torch.backend import progress

VERDICT_GRACE_S = 5.0
"""How much longer than rank 0 the other ranks wait, for rank 0's verdict."""

MAX_NAP_S = 0.1
"""The longest time between two looks into the store."""


class BarrierTimeout(StallError):
    """Ranks did not reach `monitored_barrier`. PyTorch programs expect PyTorch's wording."""


class MonitoredBarriers:
    """The monitored barriers of a group. Only one that fails leaves keys, for the late ranks."""

    def __init__(self, store: Any, rank: int, size: int):
        self._store = store
        self._rank = rank
        self._size = size
        self._count = 0

    def wait(self, timeout: timedelta | None, wait_all_ranks: bool) -> None:
        """Wait until all ranks have arrived. Rank 0 checks each of the other ranks in turn.

        Raises: BarrierTimeout on all ranks that arrived. It names the first rank that was late, or
            all late ranks if `wait_all_ranks`.
        """
        limit_s = (dist.default_pg_timeout if timeout is None else timeout).total_seconds()
        if not limit_s:
            raise BarrierTimeout(
                f"Rank {self._rank} timed out in monitoredBarrier: its time limit is 0"
            )
        # An earlier group of the same name may have left the keys of a failed barrier.
        last_failure = f"barrier/failed/{self._rank}"
        if not self._count and self._store.check([last_failure]):
            self._count = int(self._store.get(last_failure))
        self._count += 1
        prefix = f"barrier/{self._count}"
        if self._rank == 0:
            problem = self._judge(prefix, limit_s, wait_all_ranks)
        else:
            problem = self._report(prefix, limit_s)
        if problem:
            with contextlib.suppress(dist.DistError):  # rank 0 may have closed the store
                self._store.set(last_failure, str(self._count))
            raise BarrierTimeout(problem)

    def _judge(self, prefix: str, limit_s: float, wait_all_ranks: bool) -> str:
        """On rank 0, wait for the others and tell them the verdict. Return the problem, or ""."""
        store = self._store
        others = range(1, self._size)
        deadline = time.monotonic() + limit_s
        missing = (rank for rank in others if not _wait_for(store, f"{prefix}/{rank}", deadline))
        if late := list(missing if wait_all_ranks else itertools.islice(missing, 1)):
            ranks = ("Ranks " if len(late) > 1 else "Rank ") + ", ".join(map(str, late))
            verdict = f"{ranks} failed to pass monitoredBarrier in {limit_s * 1000:.0f} ms"
            store.set(f"{prefix}/verdict", verdict)
            return verdict
        store.set(f"{prefix}/verdict", "fine")
        # Rank 0 serves the store, and may close it next, so the others must have read the verdict.
        deadline = time.monotonic() + VERDICT_GRACE_S
        if all(_wait_for(store, f"{prefix}/{rank}/left", deadline) for rank in others):
            names = ["verdict", *others, *(f"{rank}/left" for rank in others)]
            with contextlib.suppress(RuntimeError):  # a program's own store may not delete
                for name in names:
                    store.delete_key(f"{prefix}/{name}")
        return ""

    def _report(self, prefix: str, limit_s: float) -> str:
        """On another rank, arrive and wait for the verdict. Return the problem, or ""."""
        store = self._store
        deadline = time.monotonic() + limit_s + VERDICT_GRACE_S
        store.set(f"{prefix}/{self._rank}", "here")
        verdict = f"it did not come within {limit_s:g} s"
        if _wait_for(store, f"{prefix}/verdict", deadline):
            verdict = store.get(f"{prefix}/verdict").decode()
        store.set(f"{prefix}/{self._rank}/left", "left")
        if verdict == "fine":
            return ""
        return (
            f"Rank {self._rank} successfully reached monitoredBarrier, but received errors while "
            f"waiting for send/recv from rank 0: {verdict}"
        )


def _wait_for(store: Any, key: str, deadline: float) -> bool:
    """Return whether the key is set before time.monotonic() reaches `deadline`.

    Ctrl-C would not end the store's own wait, and no message would move in it without a thread.
    """
    began = time.monotonic()
    try:
        while not store.check([key]):
            now = time.monotonic()
            if now > deadline:
                return False
            progress.poll()
            time.sleep(NAP_S if progress.in_flight else min((now - began) / 8, MAX_NAP_S))
    except dist.DistError:
        return False
    return True
