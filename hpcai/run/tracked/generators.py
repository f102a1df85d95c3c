"""Random generators: how their state is read and set, and how they get a new seed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np


class GeneratorType(NamedTuple):
    """A class of generators.

    `algorithm(generator)` returns its algorithm's name, since the state of one fits no other.
    """

    module: str
    name: str
    algorithm: Callable[[Any], str]
    get_state: Callable[[Any], Any]
    set_state: Callable[[Any, Any], object]
    seed: Callable[[Any, int], object]


class NewSeed(NamedTuple):
    """Takes the place of a generator's content in a tree, if the generator begins a new stream."""

    seed: int


def _set_numpy_state(generator: np.random.Generator, state: dict[str, Any]) -> None:
    generator.bit_generator.state = state


def _seed_numpy(generator: np.random.Generator, seed: int) -> None:
    fresh = type(generator.bit_generator)(seed)
    generator.bit_generator.state = fresh.state


GENERATORS = (
    GeneratorType(
        "numpy.random",
        "Generator",
        algorithm=lambda generator: type(generator.bit_generator).__name__,
        get_state=lambda generator: generator.bit_generator.state,
        set_state=_set_numpy_state,
        seed=_seed_numpy,
    ),
    GeneratorType(
        "numpy.random",
        "RandomState",
        algorithm=lambda generator: generator.get_state(legacy=False)["bit_generator"],
        get_state=lambda generator: generator.get_state(legacy=False),
        set_state=lambda generator, state: generator.set_state(state),
        seed=lambda generator, seed: generator.seed(seed % 2**32),
    ),
    GeneratorType(
        "random",
        "Random",
        algorithm=lambda generator: "MT19937",
        get_state=lambda generator: generator.getstate(),
        set_state=lambda generator, state: generator.setstate(state),
        seed=lambda generator, seed: generator.seed(seed),
    ),
    GeneratorType(
        "torch",
        "Generator",
        algorithm=lambda generator: generator.device.type,
        get_state=lambda generator: generator.get_state(),
        set_state=lambda generator, state: generator.set_state(state),
        seed=lambda generator, seed: generator.manual_seed(seed),
    ),
)
