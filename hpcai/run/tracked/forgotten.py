"""Looks at the variables of a loop's function for state that a resume would lose.

These are guesses, so they lead only to messages, never to another result. The variables may hold
anything, so their own methods are avoided: those may fail, read data or draw random numbers. That
is also why types are tested by `type(value)`, where `isinstance` may ask the object.

An object is *kept* if checkpoints hold it, under a tracked name or within one. A *stream* is a
random generator or a Python generator. `caller` is the frame of the loop's function.
"""

from __future__ import annotations

import collections
import contextlib
import dis
import inspect
import itertools
import linecache
import re
from collections.abc import Container, Iterable, Iterator, Sequence
from types import FrameType, GeneratorType
from typing import Any

from hpcai.common.log import advisory
from hpcai.run.loops.call_site import variables_of
from hpcai.run.tracked import arrays, generators, kinds, unsaved
from hpcai.run.tracked.implicit import digest_of
from hpcai.run.tracked.tree import digest_of_text

TRACK_IT = "pass it to run.track()"
LOOP_OVER_IT = "loop over run.batches({name})"
KEEP_IN_DICT = "keep it in a dict that you pass to run.track()"

COMPARED_ELEMENTS = 64
"""Only the start of an array is compared. More would catch more changes, but cost larger copies."""

_LOST_STATE_WARNING = (
    "No checkpoint holds {name}, so a resume resets this variable and may train differently. To "
    "save it, {advice}."
)
_STATE_NAME = re.compile(r"(^|[._])(ema|shadow|opt_state|optimizer_state)(_|$)")
"""Usual names of averages and optimizers that are plain containers of arrays."""

_SCHEDULER = ("torch.optim.lr_scheduler", "LRScheduler")
_DATA_LOADER = ("torch.utils.data", "DataLoader")
_LOADERS = [_DATA_LOADER, ("hpcai.data.loading.loader", "Loader")]


class ForgottenState:
    """Finds untracked schedulers, loaders, counters and streams. Made before the first step.

    Schedulers and loaders are named at once. Numbers and streams are named only if they change,
    since most are constants or unused. `has_data` says that checkpoints already hold a position in
    the data, so that other loaders and iterators need no warning.
    """

    def __init__(self, caller: FrameType, kept: Sequence[Any], has_data: bool):
        self._caller = caller
        self._zeros: list[str] = []  # a counter or a sum, if the step changes it
        # implicit.py saves the global generators.
        kept_ids = set(map(id, [*kept, *generators.global_ones().values()]))
        # Schedulers are compared by their optimizer, since a tracked SequentialLR also saves the
        # schedulers within it.
        scheduled = [_optimizer_of(value) for value in kept if _is_one_of(value, _SCHEDULER)]
        self._advice: dict[str, str] = {}
        self._streams: dict[str, tuple[Any, str]] = {}
        for name, value in variables_of(caller).items():
            is_iterator = type(value) is GeneratorType and not has_data
            if _is_one_of(value, _SCHEDULER) and _optimizer_of(value) not in scheduled:
                self._advice[name] = TRACK_IT
            elif _is_one_of(value, *_LOADERS) and not has_data:
                self._advice[name] = LOOP_OVER_IT
                has_data = True  # one warning about the data is enough
            # Counters and sums begin at 0. `_` is a value that the program means to discard.
            elif type(value) in (int, float) and value == 0 and name != "_":
                self._zeros.append(name)
            elif id(value) not in kept_ids and (generators.type_of(value) or is_iterator):
                self._streams[name] = (value, _progress(value))

    def warnings(self, tracked: Container[str]) -> list[str]:
        """Return a warning for each forgotten variable. Call it after the first step."""
        variables = variables_of(self._caller)
        for name in self._zeros:
            value = variables.get(name)
            # A number has no identity that `kept` could show, so it is matched by its name. The
            # variable may hold an array by now, which has no truth value.
            if name not in tracked and type(value) in (int, float) and value:
                self._advice[name] = KEEP_IN_DICT + ", or count with run.step"
        return self.warnings_of_streams()

    def warnings_of_streams(self) -> list[str]:
        """Return the warnings without checking counters, which may rightly change between steps."""
        for name, (stream, before) in self._streams.items():
            if _progress(stream) != before:
                self._advice[name] = LOOP_OVER_IT if inspect.isgenerator(stream) else TRACK_IT
        return [
            _LOST_STATE_WARNING.format(name=name, advice=advice.format(name=name))
            for name, advice in self._advice.items()
        ]


class ForgottenObjects:
    """Watches the optimizers, models and averages among a function's variables that are not kept.

    They may change only after many steps, as an average of weights does, so they are compared
    again at checkpoints. One that never changes, such as a frozen teacher, needs no warning.
    """

    def __init__(self, caller: FrameType, kept: Sequence[Any]):
        self._caller = caller
        # An untracked wrapper, such as DDP around a tracked model, loses nothing. It is recognized
        # by the tensors or the `param_groups` that it shares with a kept object.
        tensors = (x for value in filter(kinds.is_module, kept) for x in _arrays_in(value))
        groups = (value.param_groups for value in filter(kinds.is_optimizer, kept))
        self._kept = set(map(_identity, [*kept, *tensors, *groups]))
        self._digests = self._present_digests()

    def warnings(self, tracked: Container[str]) -> list[str]:
        """Return a warning for each object that has changed since the loop began."""
        present = self._present_digests() if self._digests else {}
        return [
            _LOST_STATE_WARNING.format(name=name, advice=TRACK_IT)
            for name, digest in self._digests.items()
            # A variable that has since been deleted or tracked needs no warning.
            if present.get(name, digest) != digest and name not in tracked
        ]

    def _present_digests(self) -> dict[str, str]:
        """Return a digest of each variable that looks like training state, by its type or name."""
        variables = variables_of(self._caller)
        # A loop in a trainer's method has its state in attributes.
        for name, value in _attributes(variables.get("self")).items():
            variables[f"self.{name}"] = value
        return {
            name: digest
            for name, value in variables.items()
            if hasattr(type(value), "state_dict") or _STATE_NAME.search(name)
            if (digest := self._digest(value))
        }

    @advisory(str)
    def _digest(self, value: Any) -> str:
        """Return a digest of the first elements of a value's arrays that are not kept, or ""."""
        if _identity(value.param_groups if kinds.is_optimizer(value) else value) in self._kept:
            return ""
        found = []
        if kinds.is_optimizer(value):
            # Plain SGD has no state, but a scheduler may change its learning rate.
            found = [repr(group.get("lr")) for group in value.param_groups]
            value = value.state
        # A module stays as it is: `_arrays_in` asks it for the tensors of all its submodules.
        elif hasattr(type(value), "state_dict") and not kinds.is_module(value):
            # Not `state_dict()`, which may be collective, while only rank 0 looks.
            value = _attributes(value)
        own = (x for x in _arrays_in(value) if _identity(x) not in self._kept)
        found += map(_first_elements, itertools.islice(own, unsaved.MAX_VALUES))
        return digest_of_text(" ".join(found))


class CarriedNumbers:
    """Watches the numbers that a loop over `Run.epochs` reads before it assigns them.

    Such a number, as the best loss so far, passes from epoch to epoch, and a resume resets it. A
    number that each epoch assigns first is computed again.
    """

    def __init__(self, caller: FrameType):
        self._caller = caller
        self._numbers = _numbers_read_first(caller)

    def warnings(self, tracked: Container[str]) -> list[str]:
        """Return a warning for each of these numbers that has changed."""
        variables = variables_of(self._caller)
        return [
            _LOST_STATE_WARNING.format(name=name, advice=KEEP_IN_DICT)
            for name, value in self._numbers.items()
            # By identity, since the variable may hold an array by now, whose `!=` gives no bool.
            if variables.get(name, value) is not value and name not in tracked
        ]


@advisory(dict)
def _numbers_read_first(caller: FrameType) -> dict[str, Any]:
    """Return the numbers whose first use in the bytecode after the present call is a read."""
    first_use: dict[Any, str] = {}
    for one in dis.get_instructions(caller.f_code):
        # The loop's body follows the present call. The four words select the instructions that
        # access a variable, and not an attribute or a constant.
        if one.offset > caller.f_lasti and re.search("FAST|NAME|GLOBAL|DEREF", one.opname):
            # Python 3.13 fuses two accesses into one instruction, such as STORE_FAST_LOAD_FAST.
            names = one.argval if isinstance(one.argval, tuple) else [one.argval]
            # Not strict: DELETE_FAST has a name, but neither loads nor stores.
            for name, use in zip(names, re.findall("LOAD|STORE", one.opname), strict=False):
                first_use.setdefault(name, use)
    return {
        name: value
        for name, value in variables_of(caller).items()
        if type(value) in (int, float) and first_use.get(name) == "LOAD"
    }


@advisory(str)
def _first_elements(x: Any) -> str:
    """Return the start of an array as hexadecimal digits. Not collective: only rank 0 looks."""
    # Reshaping a DTensor may gather it, and the other ranks would not join.
    x = x._local_tensor if arrays.is_dtensor(x) else x
    kinds.describe(x, "")  # raises for an array that spans processes, whose reshape is collective
    return arrays.host(x.reshape(-1)[:COMPARED_ELEMENTS]).tobytes().hex()


def stored_members(value: Any) -> Iterable[Any] | None:
    """Return what a dict, list or tuple holds, without calling a subclass's methods; else None."""
    cls = type(value)
    if issubclass(cls, collections.UserDict):
        return stored_members(value.data)
    if issubclass(cls, dict):
        return dict.values(value)
    return next((base.__iter__(value) for base in (list, tuple) if issubclass(cls, base)), None)


def _arrays_in(value: Any, depth: int = 4) -> Iterator[Any]:
    """Yield the arrays of a module or a container, without a `state_dict`, which may be collective.

    The limits on depth and length end cycles, and bound the time spent on a container of data.
    """
    cls: type = type(value)
    if kinds.is_module(value):
        yield from itertools.chain(value.parameters(), value.buffers())
    elif arrays.library_of(cls):
        yield value
    elif depth:
        for member in itertools.islice(stored_members(value) or (), unsaved.MAX_VALUES):
            yield from _arrays_in(member, depth - 1)


def _attributes(value: Any) -> dict[str, Any]:
    """Return `vars(value)` without running the class's attribute hooks; {} if it has no dict."""
    return object.__getattribute__(value, "__dict__") if type(value).__dictoffset__ else {}


def _identity(value: Any) -> int:
    """Return the address of an object; of a tensor, that of its memory, which aliases share."""
    if arrays.is_subclass(type(value), "torch", "Tensor"):
        # A sparse tensor has no such address, and all empty or meta tensors have the address 0.
        with contextlib.suppress(RuntimeError, ValueError):
            return value.data_ptr() or id(value)
    return id(value)


def has_loader(kept: Iterable[Any]) -> bool:
    """Return whether one of these objects is a loader.

    A tracked loader saves the position in the data: see `has_data` of ForgottenState.
    """
    return any(_is_one_of(value, *_LOADERS) for value in kept)


@advisory(bool)
def saves_files(caller: FrameType) -> bool:
    """Return whether a function looks as if it saved something.

    A resume runs the code between loops again, which could overwrite an earlier phase's file.
    """
    return any(name.startswith(("save", "dump")) for name in caller.f_code.co_names)


@advisory(bool)
def zips(caller: FrameType) -> bool:
    """Return whether a loop looks as if it took its batches from an iterator.

    A program that skips finished batches by zip or islice may get another shuffle after a resume.
    """
    code = caller.f_code
    # `zip` has many other uses, so it counts only on the loop's own line.
    return "islice" in code.co_names or "zip(" in linecache.getline(
        code.co_filename, caller.f_lineno
    )


@advisory(bool)
def counts_epochs(caller: FrameType) -> bool:
    """Return whether a call of `Run.epochs` looks as if it stood within enumerate or zip.

    Both start at their first item again after a resume, while `Run.epochs` skips finished epochs.
    """
    line = linecache.getline(caller.f_code.co_filename, caller.f_lineno)
    return bool(re.search(r"\b(enumerate|zip)\(.*\.epochs\(", line))


@advisory(bool)
def discards_result(caller: FrameType) -> bool:
    """Return whether the call that this frame is making is a statement of its own.

    A program that drops the result of `track` never sees values that cannot be restored in place.
    """
    later = (one for one in dis.get_instructions(caller.f_code) if one.offset > caller.f_lasti)
    return next(later).opname == "POP_TOP"


def _optimizer_of(scheduler: Any) -> int:
    """Return the id of a scheduler's optimizer, so that comparing calls none of its methods."""
    return id(getattr(scheduler, "optimizer", None))


def _is_one_of(value: Any, *classes: tuple[str, str]) -> bool:
    return any(arrays.is_subclass(type(value), *cls) for cls in classes)


def _progress(stream: Any) -> str:
    """Return a string that changes when a stream is used.

    A Python generator shows no position, only whether it has started or ended.
    """
    return inspect.getgeneratorstate(stream) if inspect.isgenerator(stream) else digest_of(stream)
