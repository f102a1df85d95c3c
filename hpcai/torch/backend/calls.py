"""Wraps each call of the process group: PyTorch's exception classes, profiler events, handles."""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from threading import get_ident
from typing import Any, NoReturn, TypeVar, cast

import torch
from torch._functorch import pyfunctorch
from torch._subclasses import FakeTensor
from torch.autograd import profiler
from torch.distributed import ProcessGroup, Work, distributed_c10d

from hpcai.errors import HpcaiError, UsageError

Method = TypeVar("Method", bound=Callable[..., Any])

_OF_TORCH = vars(distributed_c10d)


class InvalidCall(UsageError, RuntimeError, ValueError):
    """A call that the backend refuses.

    Gloo raises a RuntimeError or a ValueError, depending on the call.
    """


class CompletedWork(Work):
    """A finished call. Its future holds the tensors, as DistributedDataParallel expects."""

    def __init__(self, tensors: Any = ()):
        super().__init__()
        self._tensors = tensors

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return True at once."""
        return True

    def is_completed(self) -> bool:
        """Return True."""
        return True

    def is_success(self) -> bool:
        """Return True: a call that fails raises its error at once."""
        return True

    def exception(self) -> None:
        """Return None: a call that fails raises its error at once."""

    def result(self) -> Any:
        """Return the tensors that the call wrote."""
        return self._tensors

    def get_future(self) -> torch.futures.Future:
        """Return a completed future of the tensors."""
        future: torch.futures.Future = torch.futures.Future()
        future.set_result(self._tensors)
        return future


COMPLETED = CompletedWork()
"""The handle of a blocking call, whose tensors nobody requests."""


@contextlib.contextmanager
def refusals_as_invalid_call() -> Iterator[None]:
    """Within this context, raise each UsageError as an InvalidCall.

    The errors of communication are RuntimeErrors already.
    """
    try:
        yield
    except UsageError as error:
        raise _as_invalid_call(error) from error.__cause__


def _as_invalid_call(error: UsageError) -> UsageError:
    if isinstance(error, RuntimeError):
        return error
    invalid = InvalidCall(*error.args)
    invalid.everywhere = error.everywhere
    return invalid.with_traceback(error.__traceback__)


def kept_error(error: Exception) -> Exception:
    """Return the error of a call as PyTorch's programs expect it, and holding no tensors.

    The frames of its traceback have the tensors, and may have the error itself.
    """
    cause: BaseException | None = error
    while cause is not None:
        for frame, _ in traceback.walk_tb(cause.__traceback__):
            if frame.f_globals.get("__name__", "").startswith("hpcai."):
                with contextlib.suppress(RuntimeError):  # of a function that is still running
                    frame.clear()
        cause = cause.__context__
    return _as_invalid_call(error) if isinstance(error, UsageError) else error


def detached_error(error: Exception) -> Exception:
    """As `kept_error`. An error of hpcai also loses its traceback, whose frames have its keeper."""
    error = kept_error(error)
    if isinstance(error, HpcaiError):
        error.__traceback__ = error.__context__ = None
    return error


def raise_again(error: Exception) -> NoReturn:
    """Raise a copy of a kept error, whose own traceback would keep the program's frames."""
    raise copy.copy(error).with_traceback(error.__traceback__) from error.__cause__


def _completed(outputs: Any) -> CompletedWork:
    return CompletedWork([outputs] if isinstance(outputs, torch.Tensor) else outputs)


def _without_tracking(operand: Any) -> Any:
    """Return a tensor or a list of them without the wrappers of `torch.func`, which have no memory.

    As over Gloo, no derivative passes through the call.
    """
    if isinstance(operand, list):
        return list(map(_without_tracking, operand))
    while isinstance(operand, torch.Tensor) and torch._C._functorch.is_gradtrackingtensor(operand):
        operand = torch._C._functorch.get_unwrapped(operand)
    return operand


class NoValues(Exception):
    """Leaves a method whose tensors are meta or fake. `backend_call` catches it.

    Only the slow paths look for such tensors, since the kernels decline them anyway.
    """


def has_no_values(tensors: Sequence[torch.Tensor]) -> bool:
    """Return whether a call is on meta or fake tensors, by which programs estimate their costs.

    Without tensors, return whether new ones would be fake.
    """
    if tensors:
        return tensors[0].is_meta or isinstance(tensors[0], FakeTensor)
    return torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) is not None


def _dispatch(group: Any, method: Any, args: Any, kwargs: Any) -> Any:
    """Let PyTorch's dispatcher take a call without values. As with Gloo, no backend sees it."""
    without_backend = ProcessGroup(group.rank(), group.size())
    methods = inspect.getmembers(type(group), inspect.isfunction)
    # A method has several names, of which older versions of PyTorch lack some.
    names = (name for name, each in methods if inspect.unwrap(each) is method)
    name = next(name for name in names if hasattr(without_backend, name))
    return getattr(without_backend, name)(*args, **kwargs)


def backend_call(
    operator: str, collective: str, input_at: int | None = 0, kind: str = ""
) -> Callable[[Method], Method]:
    """Return the decorator of a process group's method.

    Args:
        operator: the c10d operator that PyTorch dispatches for Gloo's method, such as "allreduce_".
        collective: Gloo's name for the call in a profile, such as "all_reduce".
        input_at: the position of the argument whose shapes the profile shows; None if there is
            none.
        kind: the communicator's collective that the kernels try first, if any.
    """

    def decorate(method: Any) -> Any:
        """Return the method, profiled, and with its UsageErrors raised as InvalidCall."""

        has_split_sizes = kind == "alltoall"

        def beyond_kernels(group: Any, args: Any, kwargs: Any, even: Any) -> Any:
            """Make a call that the kernels have not taken as a blocking one."""
            if torch._C._are_functorch_transforms_active():
                with pyfunctorch.temporarily_clear_interpreter_stack():
                    return beyond_kernels(group, _without_tracking(list(args)), kwargs, ())
            if profiler._is_profiler_enabled:
                inputs = () if input_at is None else args[input_at : input_at + 1]
                with profiled(group, operator, collective, inputs):
                    return method(group, *args, **kwargs)
            if kind and even and group.queue.if_idle(group.run_even_async, kind, even):
                return _completed(args[0])
            return method(group, *args, **kwargs)

        @functools.wraps(method)
        def wrapper(group: Any, *args: Any, **kwargs: Any) -> Any:
            """Try the kernels, and then the method."""
            even = args
            if has_split_sizes:  # the kernels take only a call in which they are empty
                is_even = len(args) == 5 and not (args[2] or args[3])
                even = (args[0], args[1], args[4]) if is_even else ()
            queue = group.queue
            ident = get_ident()
            try:  # not a context manager, which would cost a microsecond
                has_run = False
                if kind and not (profiler._is_profiler_enabled or queue.holder or queue.has_work):
                    queue.holder = ident  # as in `CallQueue.if_idle`, whose call would add 3%
                    try:
                        has_run = group.run_even(kind, even)
                    finally:
                        queue.holder = 0
                        if queue.has_work:
                            queue.notify()
                work = COMPLETED if has_run else beyond_kernels(group, args, kwargs, even)
            except NoValues:
                return _dispatch(group, method, args, kwargs)
            except HpcaiError as error:
                raise kept_error(error) from error.__cause__
            # Only other callers than torch.distributed may ask a blocking call for its outputs.
            if work is not COMPLETED or sys._getframe(1).f_globals is _OF_TORCH:
                return work
            return _completed(args[0] if args and input_at is not None else [])

        return wrapper

    return cast(Callable[[Method], Method], decorate)


@contextlib.contextmanager
def profiled(group: Any, operator: str, collective: str, inputs: Sequence[Any]) -> Iterator[None]:
    """Record the body as the two events that torch.profiler shows for a call over Gloo."""
    if not profiler._is_profiler_enabled:
        yield
        return
    event = torch._C._profiler._RecordFunctionFast
    with (
        event(f"c10d::{operator}"),
        event(f"{_backend_name(group)}:{collective}", list(_tensors(inputs))),
    ):
        yield


def _backend_name(group: Any) -> str:
    """Return the backend that the program has asked for, by which it searches a profile.

    PyTorch's default is Gloo.
    """
    # Horovod's groups are not listed
    requested, _ = distributed_c10d._world.pg_map.get(group, ("hpcai", None))
    return next(
        (name for name in ("hpcai", "mpi", "gloo", "nccl", "ccl") if name in requested), "gloo"
    )


def _tensors(nested: Any) -> Iterator[torch.Tensor]:
    if isinstance(nested, torch.Tensor):
        yield nested
    else:
        for child in nested:
            yield from _tensors(child)
