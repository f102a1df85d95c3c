"""Runs scenarios in forks of a process that has imported the libraries, but not hpcai.

    audit.py SCENARIOS.json

A scenario's output goes into FOLDER/output. Its program calls `audit.report()`, which writes into
FOLDER/report.json what has changed in the libraries, and which of that no patch accounts for.
"""

import contextlib
import functools
import gc
import importlib
import json
import os
import pkgutil
import signal
import sys
import types
from pathlib import Path

LIBRARIES = sys.stdlib_module_names | {
    "mpi4py",
    "numba",
    "numpy",
    "torch",
    "accelerate",
    "transformers",
    "lightning",
    "pytorch_lightning",
}
LIMIT_S = 120

before = {}


def namespaces():
    """Yield each module of the libraries and each of their classes, with its name and members."""
    seen = set()
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in LIBRARIES and issubclass(type(module), types.ModuleType):
            members = dict(object.__getattribute__(module, "__dict__"))  # wakes no lazy module
            yield module, name, members
            for key, value in members.items():
                if issubclass(type(value), type) and id(value) not in seen:
                    seen.add(id(value))
                    yield value, f"{name}.{key}", dict(vars(value))


def functions_in(value):
    """Return the Python functions behind a function, a method, a property or a partial."""
    kind = type(value)
    if kind is property:
        parts = (value.fget, value.fset, value.fdel)
    elif kind in (staticmethod, classmethod, types.MethodType):
        parts = (value.__func__,)
    elif kind is functools.partial:
        parts = (value.func,)
    else:
        parts = (value,)
    return [part for part in parts if type(part) is types.FunctionType]


def snapshot():
    """Return the name, the owner and the value of all that can be called, by its place."""
    found = {}
    for owner, name, members in namespaces():
        for key, value in members.items():
            if callable(value) or hasattr(type(value), "__get__"):
                found[id(owner), key] = (f"{name}.{key}", owner, value)
                for function in functions_in(value):
                    add_parts(found, f"{name}.{key}", function)
    return found


def add_parts(found, name, function):
    found[id(function), "__code__"] = (f"{name}.__code__", function, function.__code__)
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the cell is empty
            if callable(value := cell.cell_contents):
                found[id(cell), "cell_contents"] = (f"{name}.__closure__", cell, value)


def is_of_hpcai(value):
    return any(f.__globals__.get("__name__", "").startswith("hpcai.") for f in functions_in(value))


def changes():
    """Return what is replaced or deleted, new methods, and hpcai's functions in what was imported later."""
    changed = {}
    after = snapshot()
    classes = {id(owner) for _, owner, _ in before.values() if issubclass(type(owner), type)}
    for place, (name, owner, value) in before.items():
        _, key = place
        is_namespace = type(owner) not in (types.CellType, types.FunctionType)
        now = vars(owner).get(key) if is_namespace else getattr(owner, key)
        if now is not value:
            changed[place] = name
    for place in after.keys() - before.keys():
        name, owner, value = after[place]
        is_new_method = id(owner) in classes and functions_in(value)
        if is_new_method or (type(owner) is not types.CellType and is_of_hpcai(value)):
            changed[place] = name
    return changed


def report():
    from hpcai.common import patches

    listed = {(id(each.owner), each.key) for row in patches.applied.values() for each in row}
    changed = changes()
    result = {
        "changed": sorted(changed.values()),
        "unlisted": sorted(name for place, name in changed.items() if place not in listed),
        "applied": [name for name, row in patches.applied.items() if row],
    }
    Path("report.json").write_text(json.dumps(result))


def remove(path):
    """Delete a name, as another version of its library might."""
    if path.endswith(".__closure__.cell_contents"):
        path = path.replace("__closure__.cell_contents", "__wrapped__")
    module, _, attributes = path.partition(":")
    outer, _, last = attributes.rpartition(".")
    owner = pkgutil.resolve_name(f"{module}:{outer}")
    holders = (owner, *getattr(owner, "__mro__", type(owner).__mro__))
    delattr(next(holder for holder in holders if last in vars(holder)), last)


def hide(path):
    """Keep a name from the table only, since Python does not run without it."""
    from hpcai.common import patches

    exists = patches.exists
    patches.exists = lambda other: other != path and exists(other)


def run(folder, words, variables=(), removed="", hidden=""):
    """In a fork, do what `python -m WORDS` does."""
    import runpy

    os.chdir(folder)
    output = os.open("output", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    signal.alarm(LIMIT_S)
    os.environ.update(variables)
    sys.path.insert(0, folder)
    if removed:
        remove(removed)
    if hidden:
        hide(hidden)
    sys.argv = words
    runpy.run_module(words[0], run_name="__main__", alter_sys=True)


def main():
    plan = json.loads(Path(sys.argv[1]).read_text())
    gc.disable()  # which halves the time of the imports, and keeps the forks' pages shared
    import mpi4py

    mpi4py.rc.initialize = False
    mpi4py.rc.finalize = True
    for module in plan["modules"]:
        importlib.import_module(module)
    before.update(snapshot())
    gc.freeze()
    for scenario in plan["scenarios"]:
        child = os.fork()
        if not child:
            run(**scenario)
            return
        _, status = os.waitpid(child, 0)
        Path(scenario["folder"], "code").write_text(str(os.waitstatus_to_exitcode(status)))


if __name__ == "__main__":
    import audit

    audit.main()
