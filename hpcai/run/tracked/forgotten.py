"""Finds variables of a loop's function that hold state which no checkpoint has."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Container, Iterable, Sequence
from types import FrameType, GeneratorType
from typing import Any

from hpcai.run.call_site import variables_of
from hpcai.run.tracked import arrays, generators
from hpcai.run.tracked.implicit import digest_of

TRACK_IT = "give it to run.track"
LOOP_OVER_IT = "loop over run.batches({name})"

_SCHEDULER = ("torch.optim.lr_scheduler", "LRScheduler")
_DATA_LOADER = ("torch.utils.data", "DataLoader")
_LOADERS = [_DATA_LOADER, ("hpcai.data.loading.loader", "Loader")]


class ForgottenState:
    """Made before the first step, from the function's variables and the objects that are kept."""

    def __init__(self, caller: FrameType, kept: Sequence[Any], has_batches: bool):
        self._caller = caller
        self._zeros: list[str] = []  # a counter or a sum, if the step changes it
        kept_ids = set(map(id, [*kept, *generators.global_ones().values()]))
        has_data = has_batches or any(_is_one_of(value, *_LOADERS) for value in kept)
        has_scheduler = any(_is_one_of(value, _SCHEDULER) for value in kept)
        self._advice: dict[str, str] = {}
        self._streams: dict[str, tuple[Any, str]] = {}
        for name, value in variables_of(caller).items():
            is_iterator = type(value) is GeneratorType and not has_data
            if _is_one_of(value, _SCHEDULER) and not has_scheduler:
                self._advice[name] = TRACK_IT
            elif _is_one_of(value, *_LOADERS) and not has_data:
                self._advice[name] = LOOP_OVER_IT
                has_data = True
            elif type(value) in (int, float) and value == 0:
                self._zeros.append(name)
            elif id(value) not in kept_ids and (generators.type_of(value) or is_iterator):
                self._streams[name] = (value, _progress(value))

    def warnings(self, tracked: Container[str]) -> list[str]:
        """Return a line for each such variable. Call it after the first step."""
        for name, (stream, before) in self._streams.items():
            if _progress(stream) != before:
                self._advice[name] = LOOP_OVER_IT if inspect.isgenerator(stream) else TRACK_IT
        variables = variables_of(self._caller)
        for name in self._zeros:
            value = variables.get(name)
            if name not in tracked and type(value) in (int, float) and value:
                self._advice[name] = "count by run.step, and keep sums in a tracked dict"
        return [
            f"no checkpoint holds {name}, so a resume starts it again; {advice.format(name=name)}"
            for name, advice in self._advice.items()
        ]


def keep_shuffle(variables: Iterable[Any], kept: Sequence[Any], total: int) -> Callable[[], None]:
    """Return a function that undoes a resume of PyTorch's generator, if that shuffles this loop.

    A program that skips to its place in an untracked DataLoader needs the epoch's order again.
    `total` is that of an epoch's unfinished loop, or 0.
    """
    shuffles = not any(_is_one_of(value, *_LOADERS) for value in kept) and any(
        _is_one_of(value, _DATA_LOADER)
        and _is_one_of(value.sampler, ("torch.utils.data", "RandomSampler"))
        and value.sampler.generator is None
        and 1 < len(value) <= total
        and total % len(value) == 0
        for value in variables
    )
    return generators.keep([generators.global_ones()["torch"]] if shuffles else [])


def _is_one_of(value: Any, *classes: tuple[str, str]) -> bool:
    return any(arrays.is_subclass(type(value), *cls) for cls in classes)


def _progress(stream: Any) -> str:
    return inspect.getgeneratorstate(stream) if inspect.isgenerator(stream) else digest_of(stream)
