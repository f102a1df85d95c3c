"""Random generators: how their state is read and set, and how they get a new seed.

A *stream* is the sequence of numbers that a generator will draw. The *global* generators are those
behind functions such as `np.random.rand` and PyTorch's dropout. Generators are always changed in
place, since the program and its libraries hold references to them.
"""

from __future__ import annotations

import contextlib
import functools
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint.shards import checksum
from hpcai.run.tracked import arrays

CUDA = "torch.cuda"


class GeneratorType(NamedTuple):
    """A class of generators.

    `algorithm(generator)` returns the name of the algorithm. A resume compares that name, since
    the state of one algorithm fits no other.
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
    """Seed a Generator in place. It has no `seed` method, so it takes a new one's state."""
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
        # The legacy form of the state fits only MT19937, and numpy warns for other algorithms.
        algorithm=lambda generator: generator.get_state(legacy=False)["bit_generator"],
        get_state=lambda generator: generator.get_state(legacy=False),
        set_state=lambda generator, state: generator.set_state(state),
        # RandomState refuses seeds of more than 32 bits.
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
        # PyTorch has one algorithm on the CPU and another on GPUs.
        algorithm=lambda generator: generator.device.type,
        get_state=lambda generator: generator.get_state(),
        set_state=lambda generator, state: generator.set_state(state),
        seed=lambda generator, seed: generator.manual_seed(seed),
    ),
)


def type_of(value: Any) -> GeneratorType | None:
    """Return the type of a generator that has a state; None for any other value."""
    cls = type(value)
    types = (known for known in GENERATORS if arrays.is_subclass(cls, known.module, known.name))
    # SystemRandom derives from Random, but draws from the operating system, and `getstate` raises.
    return None if cls is random.SystemRandom else next(types, None)


def global_ones(on_gpu: bool = False) -> dict[str, Any]:
    """Return the generators behind the functions of `random`, numpy and, if imported, PyTorch.

    They are returned as objects, some by private names, so that GENERATORS serves them too.
    Those of GPUs come only with `on_gpu`, since their names depend on the rank's device numbers.
    """
    found = {"random": vars(random)["_inst"], "numpy": np.random.mtrand._rand}
    if torch := sys.modules.get("torch"):
        found["torch"] = torch.default_generator
    if on_gpu:
        found |= {name_of_gpu(number): one for number, one in enumerate(of_gpus())}
    return found


def states_of(named: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the states of those values that are generators."""
    return {name: known.get_state(one) for name, one in named.items() if (known := type_of(one))}


def set_states(named: Mapping[Any, Any], states: Mapping[Any, Any]) -> None:
    """Continue from a result of `states_of`.

    A generator without a state is left alone: PyTorch may have been imported only since then.
    """
    for name, generator in named.items():
        if name in states and (known := type_of(generator)):
            known.set_state(generator, states[name])


def global_states() -> dict[str, Any]:
    """Return the states of the global generators on the CPU."""
    return states_of(global_ones())


def set_global_states(states: Mapping[str, Any]) -> None:
    """Continue from a result of `global_states`."""
    set_states(global_ones(), states)


def of_gpus() -> Sequence[Any]:
    """Return PyTorch's generator of each GPU; none before CUDA is used, and in a forked worker.

    Their states lie on the host, so using them makes no CUDA context on another rank's GPU.
    """
    torch = sys.modules.get("torch")
    return torch.cuda.default_generators if torch and torch.cuda.is_initialized() else ()


def name_of_gpu(number: int) -> str:
    """Return the name of a GPU's generator, as checkpoints hold it. The first has no number."""
    return f"{CUDA}:{number}" if number else CUDA


def keep(generators: Iterable[Any]) -> Callable[[], None]:
    """Return a function that puts generators back into their present state.

    It undoes draws that an uninterrupted run would not make, such as those of a failed step, or of
    a loader that a resume starts once more.
    """
    numbered = dict(enumerate(generators))
    return functools.partial(set_states, numbered, states_of(numbered))


def mixed(*numbers: int | str) -> int:
    """Return a seed of 52 bits that depends on all these numbers.

    A sum would give seed 1 in epoch 0 the stream of seed 0 in epoch 1. Python's `hash` of a string
    differs between processes.
    """
    # PyTorch takes at most 64 bits. Another length than 13 would change stored runs' shuffles.
    return int(checksum(" ".join(map(str, numbers)).encode())[:13], 16)


def branched(number: int, others: Sequence[Any] = ()) -> contextlib.AbstractContextManager[None]:
    """Return a context like `seeded`, whose seed also depends on the generators' present states.

    So ranks that the program has seeded differently draw different numbers within the context, and
    ranks that it has seeded alike draw the same.
    """
    present = [*global_ones().values(), *others]
    states = [known.get_state(one) for one in present if (known := type_of(one))]
    # The `repr` of a long tensor leaves out most elements.
    lists = [state.tolist() if hasattr(state, "tolist") else state for state in states]
    return seeded(number, mixed(repr(lists)), others=others)


@contextlib.contextmanager
def seeded(*numbers: int, others: Iterable[Any] = ()) -> Iterator[None]:
    """Seed the global generators and `others` from these numbers, and put them back afterward.

    A shuffle or a random transform within the context then depends on the numbers alone, so a
    resume can repeat it, and it does not shift the program's own streams.
    """
    generators = [*global_ones().values(), *others]
    put_back = keep([*generators, *of_gpus()])
    try:
        for index, generator in enumerate(generators):
            if known := type_of(generator):
                # With one seed for all, generators of the same algorithm would draw alike.
                known.seed(generator, mixed(index, *numbers))
        # All GPUs get one seed, since the result must not depend on which GPU a rank uses.
        for generator in of_gpus():
            generator.manual_seed(mixed(CUDA, *numbers))
        yield
    finally:
        put_back()
