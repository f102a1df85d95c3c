"""The communication hooks of DistributedDataParallel over Gloo, as rivals in benchmarks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np


class Bucket:
    """A stand-in for torch's GradBucket: one flat tensor of square matrices."""

    def __init__(self, flat: Any, side: int):
        self.flat = flat
        self.side = side

    def buffer(self) -> Any:
        """Return the flat tensor."""
        return self.flat

    def gradients(self) -> Sequence[Any]:
        """Return the matrices, as views."""
        area = self.side * self.side
        return [
            self.flat[at : at + area].view(self.side, self.side)
            for at in range(0, len(self.flat) - area + 1, area)
        ]

    def index(self) -> int:
        """Return 0: this is the only bucket."""
        return 0

    def is_last(self) -> bool:
        """And the last."""
        return True


def calls(
    torch: Any, gradient: np.ndarray, side: int, approximation_rank: int
) -> dict[str, Callable[[], Any]]:
    """Return calls that reduce a copy of `gradient`: plain, by the fp16 hook, and by PowerSGD."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    def bucket() -> Bucket:
        return Bucket(torch.from_numpy(gradient.copy()), side)

    plain = bucket()
    halves = bucket()
    low = bucket()
    state = powerSGD_hook.PowerSGDState(
        None, matrix_approximation_rank=approximation_rank, start_powerSGD_iter=2
    )
    return {
        "torch Gloo, f32": lambda: torch.distributed.all_reduce(plain.flat),
        "torch Gloo, fp16 hook": lambda: default_hooks.fp16_compress_hook(None, halves).wait(),
        f"torch Gloo, PowerSGD-{approximation_rank} hook": lambda: powerSGD_hook.powerSGD_hook(
            state, low
        ).wait(),
    }
