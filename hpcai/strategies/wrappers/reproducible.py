"""Gradients with the same bits for any number of ranks: train/grains.py computes and sums them; the exponent is kept here."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from hpcai.strategies.strategy import PersistentArray, Strategy, Wrapped, wrapping

LARGEST_EXPONENT = 256
"""The largest magnitude of a restored exponent: more than any f32 gradient gives, with the margin of train/grains.py."""


@dataclass
class ReproducibleState(Wrapped):
    """The state of `reproducible`. exponent: the next step's gradients are expected below 2^exponent; None before the first."""

    exponent: int | None = None


def reproducible(inner: Strategy) -> Strategy:
    """Return `inner` with the persistent exponent of --compress reproducible.

    train/grains.py computes and sums these gradients before `finalize`, so `filled` is never called.
    """

    def persistent(state: ReproducibleState) -> list[PersistentArray]:
        def put(counter: Any) -> None:
            if counter is None or (type(counter) is int and abs(counter) <= LARGEST_EXPONENT):
                state.exponent = counter

        return [
            *inner.persistent(state.inner),
            PersistentArray("exponent", "counter", counter=state.exponent, put=put, early=True),
        ]

    return wrapping(inner, lambda inner_state, setup: ReproducibleState(inner_state))._replace(persistent=persistent)
