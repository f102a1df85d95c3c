"""Random numbers in the guard's replays: the global generators are seeded, and the use of any other
generator is detected.
"""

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


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the global generators of Python, numpy and PyTorch.

    After the context they continue their own sequences.
    """
    with contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        random.seed(seed)
        stack.callback(np.random.set_state, np.random.get_state(legacy=False))  # noqa: NPY002
        np.random.seed(seed % 2**32)  # noqa: NPY002
        if "torch" in sys.modules:
            from hpcai.torch import modules

            stack.enter_context(modules.seeded(seed))
        yield


def draws_unseeded(compute: Callable[[], object]) -> bool:
    """Call a function; return whether it has advanced a generator that outlives it, or asked the
    system for random bytes.

    Cost: a pass over all objects of the process.
    """
    generators = _generators()
    before = [_state(generator) for generator in generators]
    asked_system = False

    def watch(frame: Any, event: str, function: Any) -> None:
        nonlocal asked_system
        is_unseeded = (
            event == "call"
            and frame.f_code is random.Random.seed.__code__
            and frame.f_locals["a"] is None
        )
        asked_system |= is_unseeded or (event == "c_call" and function is os.urandom)

    profiler = sys.getprofile()
    sys.setprofile(watch)
    try:
        compute()
    finally:
        sys.setprofile(profiler)
    return asked_system or before != [_state(generator) for generator in generators]


def _generators() -> list[Any]:
    """Return all generators but the global ones.

    The garbage collector lists containers, whose contents they are.
    """
    global_ones = [random.random.__self__, np.random.get_bit_generator()]  # type: ignore[attr-defined]
    kinds: tuple[type, ...] = (random.Random, np.random.BitGenerator)
    if "torch" in sys.modules:
        kinds += (sys.modules["torch"].Generator,)
        global_ones.append(sys.modules["torch"].default_generator)
    contents = gc.get_referents(*gc.get_objects())
    contents += gc.get_referents(
        *(value for value in contents if type(value) in (dict, tuple) and not gc.is_tracked(value))
    )
    types = {
        kind for kind in set(map(type, contents)) if any(base in kinds for base in kind.__mro__)
    } - {random.SystemRandom}
    found = {id(value): value for value in contents if type(value) in types}
    return [
        generator
        for generator in found.values()
        if all(generator is not other for other in global_ones)
    ]


def _state(generator: Any) -> Any:
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.BitGenerator):
        return pickle.dumps(generator.state)
    return generator.get_state().tolist()
