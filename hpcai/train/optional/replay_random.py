"""Random numbers in the guard's replays: seed the global generators, and detect all others."""

from __future__ import annotations

import contextlib
import gc
import os
import pickle
import random
import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from hpcai.run.tracked.generators import global_ones, keep


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the global generators of Python, numpy and PyTorch.

    After the context they continue their own sequences.
    """
    put_back = keep(global_ones().values())
    try:
        random.seed(seed)
        np.random.seed(seed % 2**32)  # noqa: NPY002
        if torch := sys.modules.get("torch"):
            torch.default_generator.manual_seed(seed % 2**63)
        yield
    finally:
        put_back()


def draws_unseeded(compute: Callable[[], object]) -> bool:
    """Call a function, and return whether it drew random numbers that `seeded` does not control.

    That is the case if it advanced another long-lived generator, or asked the system for entropy.

    Cost: a pass over all objects of the process.
    """
    generators = _generators()
    before = [_state(generator) for generator in generators]
    asked_system = False

    def watch(frame: Any, event: str, function: Any) -> None:
        """A profile hook that notes calls of Random.seed without a seed `a`, and of os.urandom."""
        nonlocal asked_system
        is_unseeded = (
            event == "call"
            and frame.f_code is random.Random.seed.__code__
            and frame.f_locals["a"] is None
        )
        asked_system |= is_unseeded or (event == "c_call" and function is os.urandom)

    profiler: Any = sys.getprofile()
    sys.setprofile(watch)
    try:
        compute()
    finally:
        if profiler is None or callable(profiler):
            sys.setprofile(profiler)
        else:  # cProfile's
            profiler.enable()
    return asked_system or before != [_state(generator) for generator in generators]


def _generators() -> list[Any]:
    """Return all generators but the global ones.

    They are found among the contents of all containers that the garbage collector tracks.
    """
    numpy_global = np.random.get_bit_generator()  # type: ignore[attr-defined]
    global_generators = [*global_ones().values(), numpy_global]
    base_types: tuple[type, ...] = (random.Random, np.random.BitGenerator)
    if "torch" in sys.modules:
        base_types += (sys.modules["torch"].Generator,)
    was_frozen = gc.get_freeze_count()
    gc.unfreeze()  # gc.freeze() hides objects
    contents = gc.get_referents(*gc.get_objects())
    if was_frozen:
        gc.freeze()
    # The collector does not track dicts and tuples that hold only atoms, so look into those too.
    untracked = [
        value for value in contents if type(value) in (dict, tuple) and not gc.is_tracked(value)
    ]
    contents += gc.get_referents(*untracked)
    all_types = set(map(type, contents))
    generator_types = {
        kind for kind in all_types if any(base in base_types for base in kind.__mro__)
    }
    generator_types.discard(random.SystemRandom)
    found = {id(value): value for value in contents if type(value) in generator_types}
    return [
        generator
        for generator in found.values()
        if all(generator is not other for other in global_generators)
    ]


def _state(generator: Any) -> Any:
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.BitGenerator):
        return pickle.dumps(generator.state)
    return generator.get_state().tolist()
