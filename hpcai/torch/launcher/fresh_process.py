"""Makes a rank look like a process spawned by multiprocessing, and restores it afterwards.

Such a process inherits the environment, the working directory, `sys.argv` and `sys.path`. It
imports the program anew, as `__mp_main__`, and has random numbers and settings of its own.
Installed libraries are not imported anew; SETTINGS lists the state of theirs that is reset.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import functools
import gc
import io
import logging
import multiprocessing
import multiprocessing.spawn
import multiprocessing.util
import operator
import os
import random
import signal
import sys
import threading
import time
import traceback
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from hpcai.comm import stacks
from hpcai.common import patches
from hpcai.common.output import flush
from hpcai.common.text import one_line
from hpcai.torch.backend import backends
from hpcai.torch.launcher import ending

POLL_S = 0.02

COMPRESSING_MODULES = ("gzip", "bz2", "lzma")
"""The modules whose files are valid only after they are closed."""


class Setting(NamedTuple):
    """A piece of a process's state, by the functions that read and write it."""

    get: Callable[[], Any]
    set: Callable[[Any], object]


def _attribute(owner: Any, name: str) -> Setting:
    return Setting(functools.partial(getattr, owner, name), functools.partial(setattr, owner, name))


def _handler(number: signal.Signals) -> Setting:
    def install(handler: Any) -> None:
        if handler is not None:  # else a library in C has installed it
            signal.signal(number, handler)

    return Setting(functools.partial(signal.getsignal, number), install)


def _set_environment(variables: Mapping[str, str]) -> None:
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables)


def _program_loggers() -> list[logging.Logger]:
    """Return the root logger, and those that are not named after an imported library."""
    libraries = sys.modules.keys() - {"__main__", "__mp_main__"}
    loggers: list[logging.Logger] = [logging.root]
    for logger in list(logging.root.manager.loggerDict.values()):
        if isinstance(logger, logging.Logger) and logger.name.partition(".")[0] not in libraries:
            loggers.append(logger)
    return loggers


def _get_loggers() -> dict[logging.Logger, tuple[int, list[logging.Handler]]]:
    return {logger: (logger.level, list(logger.handlers)) for logger in _program_loggers()}


def _set_loggers(states: Mapping[logging.Logger, tuple[int, list[logging.Handler]]]) -> None:
    for logger in _program_loggers():
        level, handlers = states.get(logger, (logging.NOTSET, []))
        logger.setLevel(level)
        logger.handlers = list(handlers)


SETTINGS = (
    Setting(random.getstate, random.setstate),
    Setting(np.random.get_state, np.random.set_state),
    Setting(torch.get_rng_state, torch.set_rng_state),
    Setting(torch.get_default_dtype, torch.set_default_dtype),
    Setting(torch.is_grad_enabled, torch.set_grad_enabled),
    Setting(torch.is_anomaly_enabled, torch.set_anomaly_enabled),
    Setting(torch.get_num_threads, torch.set_num_threads),
    Setting(torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
    Setting(lambda: torch.utils._device.CURRENT_DEVICE, torch.set_default_device),
    Setting(_get_loggers, _set_loggers),
    Setting(lambda: logging.root.manager.disable, logging.disable),
    Setting(lambda: dict(os.environ), _set_environment),
    Setting(os.getcwd, os.chdir),
    Setting(
        lambda: multiprocessing.get_start_method(allow_none=True),
        lambda method: multiprocessing.set_start_method(method, force=True),
    ),
    _attribute(multiprocessing.current_process(), "name"),
    _attribute(multiprocessing.current_process(), "authkey"),
    _attribute(builtins, "print"),
    _attribute(atexit, "register"),
    *(_attribute(sys, name) for name in ("argv", "path", "stdout", "stderr", "excepthook")),
    *(
        _handler(number)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
    ),
)


class Inheritance(NamedTuple):
    """What a parent passes on.

    Attributes:
        variables: the parent's changes of its environment; None for a removed variable.
        preparation: multiprocessing's own description of the parent.
    """

    variables: dict[str, str | None]
    preparation: dict[str, Any]


class InitialState:
    """The state of this process before the program runs."""

    def __init__(self) -> None:
        self._settings = [setting.get() for setting in SETTINGS]
        self._environment = dict(os.environ)
        self._modules = set(sys.modules)

    def inheritance(self) -> Inheritance:
        """Return what a process that was spawned now would inherit."""
        names = os.environ.keys() | self._environment.keys()
        changed = {
            name: os.environ.get(name)
            for name in names
            if os.environ.get(name) != self._environment.get(name)
        }
        method = multiprocessing.get_start_method(allow_none=True)
        preparation = multiprocessing.spawn.get_preparation_data("")
        # get_preparation_data has fixed the start method as a side effect, so restore it.
        multiprocessing.set_start_method(method, force=True)
        preparation["authkey"] = bytes(preparation["authkey"])
        preparation["sys_argv"] = list(sys.argv)
        return Inheritance(changed, preparation)

    @contextlib.contextmanager
    def spawned(self, inheritance: Inheritance, index: int) -> Iterator[None]:
        """Within this context, be the parent's spawned process number `index`."""
        parent = sys.modules["__main__"]
        modules = self._remove_program_modules(parent)
        settings = [setting.get() for setting in SETTINGS]
        try:
            _apply_settings(self._settings)
            random.seed()  # seeds from the system, as a new process has
            np.random.seed()  # noqa: NPY002 (programs use the global generator)
            torch.default_generator.seed()
            variables = self._environment | inheritance.variables
            _set_environment({name: text for name, text in variables.items() if text is not None})
            with _process_cleanup(functools.partial(_is_program_file, _program_folder(parent))):
                preparation = inheritance.preparation | {"name": f"SpawnProcess-{index + 1}"}
                _import_main(preparation, parent, modules)
                yield
        finally:
            patches.undo("exit functions of spawned functions")
            self._remove_program_modules(parent)
            _apply_settings(settings)
            sys.modules.update(modules, __main__=parent, __mp_main__=parent)

    def _remove_program_modules(self, main: types.ModuleType) -> dict[str, types.ModuleType]:
        """Remove the modules of the program's own folder from sys.modules, and return them."""
        folder = _program_folder(main)
        removed = {}
        for name, module in list(sys.modules.items()):
            was_loaded = name in self._modules or name.partition(".")[0] in self._modules
            if was_loaded or not isinstance(module, types.ModuleType):
                continue
            attributes = object.__getattribute__(module, "__dict__")  # without waking a lazy module
            is_namespace = attributes.get("__file__") is None and "__path__" in attributes
            paths = list(attributes["__path__"]) if is_namespace else [attributes.get("__file__")]
            if any(_is_program_file(folder, path) for path in paths):
                removed[name] = module
        for name in removed:
            del sys.modules[name]
        return removed


def _apply_settings(settings: list[Any]) -> None:
    for setting, state in zip(SETTINGS, settings, strict=True):
        setting.set(state)


def _program_folder(main: types.ModuleType) -> str:
    """Return the folder of the script, or the folder that holds the top package of the module."""
    folder = os.path.dirname(os.path.realpath(main.__file__ or ""))
    depth = main.__spec__.name.count(".") if main.__spec__ else 0
    for _ in range(depth):
        folder = os.path.dirname(folder)
    return folder


def _is_program_file(folder: str, path: object) -> bool:
    """Return whether a path is source code in the program's folder, outside any environment."""
    if not isinstance(path, str) or not os.path.isabs(path) or path.endswith(".so"):
        return False
    path = os.path.realpath(path)
    return path.startswith(folder + os.sep) and not ending.is_installed(path)


def _import_main(
    preparation: dict[str, Any], parent: types.ModuleType, modules: Mapping[str, types.ModuleType]
) -> None:
    """Import the program as multiprocessing does. If that fails, use the parent's modules.

    It fails if the program registers a name with a library that refuses duplicates, or has no
    `if __name__ == "__main__"`.
    """
    sys.modules["__main__"] = types.ModuleType("__main__")
    try:
        multiprocessing.spawn.prepare(preparation)
    except Exception as error:
        backends.say(
            "warning: spawned functions share their parent's global variables, since the program "
            f"cannot be imported again: {one_line(error)}. They may see other values than in a "
            'new process. Move the code that fails under `if __name__ == "__main__":`'
        )
        sys.modules.update(modules)
    if sys.modules["__main__"].__name__ != "__mp_main__":
        sys.modules["__main__"] = parent


@contextlib.contextmanager
def _process_cleanup(is_program_file: Callable[[str], bool]) -> Iterator[None]:
    """After the body, clean up as a process does at its end.

    Wait for its threads, call its exit functions, and flush its queues and files. Exit functions of
    libraries stay with the rank, as the libraries do.
    """
    threads = set(threading.enumerate())
    finalizers = set(_queue_finalizers())
    parents_files = _open_files()
    register = atexit.register
    unregister = atexit.unregister
    exit_functions: list[functools.partial[Any]] = []

    def register_for_worker(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not is_program_file(sys._getframe(1).f_code.co_filename):
            return register(function, *args, **kwargs)
        exit_functions.append(functools.partial(operator.call, function, *args, **kwargs))
        return function

    def unregister_for_worker(function: Callable[..., Any], /) -> None:
        own = [call for call in exit_functions if call.args[0] == function]
        for call in own:
            exit_functions.remove(call)
        if not own:
            unregister(function)

    patches.apply(
        "exit functions of spawned functions",
        register=lambda _: register_for_worker,
        unregister=lambda _: unregister_for_worker,
    )
    try:
        yield
    finally:
        for thread in set(threading.enumerate()) - threads:
            _await_thread(thread)
        while exit_functions:
            try:
                exit_functions.pop()()
            except Exception:
                traceback.print_exc()
        new_finalizers = set(_queue_finalizers()) - finalizers
        for finalizer in sorted(new_finalizers, key=lambda each: each._key, reverse=True):
            finalizer()
        _flush_files([file for key, file in _open_files().items() if key not in parents_files])
        flush()


def _open_files() -> dict[int, Any]:
    """Return all file objects of this process by their IDs, whoever holds them."""
    objects = gc.get_objects()
    file_types = {kind for kind in set(map(type, objects)) if issubclass(kind, io.IOBase)}
    return {id(each): each for each in objects if type(each) in file_types}


def _flush_files(files: list[Any]) -> None:
    """Write what these files have buffered.

    Only compressed files are closed, since a library may go on using its own.
    """
    compressed = [file for file in files if type(file).__module__ in COMPRESSING_MODULES]
    # Closing a compressed file writes to the file beneath it, hence the second flush.
    for method, group in (("flush", files), ("close", compressed), ("flush", files)):
        for file in group:
            with contextlib.suppress(Exception):  # as at Python's end; the file may be closed
                if file.writable():
                    getattr(file, method)()


def _queue_finalizers() -> list[Any]:
    """Return multiprocessing's finalizers that flush queues."""
    registry = multiprocessing.util._finalizer_registry  # type: ignore[attr-defined]
    return [
        each
        for each in list(registry.values())
        if getattr(each._callback, "__module__", "") == "multiprocessing.queues"
    ]


def _await_thread(thread: threading.Thread) -> None:
    """Wait for a thread that would keep a process alive.

    An executor's thread ends only with the executor: wait for its work.
    """
    target = getattr(thread, "_target", None) or type(thread)
    if getattr(target, "__module__", "").startswith("concurrent.futures"):
        while _runs_work_item(thread):
            time.sleep(POLL_S)
    elif not thread.daemon:
        thread.join()


def _runs_work_item(thread: threading.Thread) -> bool:
    stack = stacks.of_thread(thread.ident)
    return any(frame.code.co_qualname == "_WorkItem.run" for frame in stack)
