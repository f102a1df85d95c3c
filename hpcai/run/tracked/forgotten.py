"""Looks at a loop's function for what a resume would lose. Only messages follow from it."""

from __future__ import annotations

import dis
import inspect
import linecache
from collections.abc import Container, Iterable, Sequence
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

    def __init__(self, caller: FrameType, kept: Sequence[Any], has_data: bool):
        self._caller = caller
        self._zeros: list[str] = []  # a counter or a sum, if the step changes it
        kept_ids = set(map(id, [*kept, *generators.global_ones().values()]))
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


def has_loader(kept: Iterable[Any]) -> bool:
    """Return whether one of these objects is a loader."""
    return any(_is_one_of(value, *_LOADERS) for value in kept)


def saves_files(caller: FrameType) -> bool:
    """Return whether a function looks as if it saved something."""
    return any(name.startswith(("save", "dump")) for name in caller.f_code.co_names)


def zips(caller: FrameType) -> bool:
    """Return whether a loop looks as if it took its batches from an iterator."""
    code = caller.f_code
    return "islice" in code.co_names or "zip(" in linecache.getline(
        code.co_filename, caller.f_lineno
    )


def discards_result(caller: FrameType) -> bool:
    """Return whether the call that this frame is making is a statement of its own."""
    later = (one for one in dis.get_instructions(caller.f_code) if one.offset > caller.f_lasti)
    return next(later).opname == "POP_TOP"


def _is_one_of(value: Any, *classes: tuple[str, str]) -> bool:
    return any(arrays.is_subclass(type(value), *cls) for cls in classes)


def _progress(stream: Any) -> str:
    return inspect.getgeneratorstate(stream) if inspect.isgenerator(stream) else digest_of(stream)
