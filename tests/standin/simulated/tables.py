"""Replaces functions of cupy's Cython modules, for callers in Python and in Cython.

The wheel links CUDA's runtime statically, so no library can take its place. But cupy reaches CUDA
only through a few modules, and Cython modules call each other through tables of C functions,
`__pyx_capi__`. Each entry is a capsule whose name is the function's signature. From that a C
function is generated that calls the module's Python attribute of the same name.
"""

from __future__ import annotations

import ctypes
import inspect
import sysconfig
from types import ModuleType
from typing import Any

from tests.cuda import emulator

_capsule_name = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object)(
    ("PyCapsule_GetName", ctypes.pythonapi)
)
_new_capsule = ctypes.PYFUNCTYPE(ctypes.py_object, *[ctypes.c_void_p] * 3)(
    ("PyCapsule_New", ctypes.pythonapi)
)

COMMON = """
#include <Python.h>
#include <type_traits>
using cudaMemcpyKind = int;

static PyObject* module;
extern "C" void set_module(PyObject* replaced) { module = replaced; }

static PyObject* boxed(long long value) { return PyLong_FromLongLong(value); }
static PyObject* boxed(PyObject* value) { return Py_NewRef(value); }

// Cython takes a null pointer, or a special number together with a pending exception, for an error.
template <class Result>
static Result unboxed(PyObject* value) {
    if constexpr (std::is_pointer_v<Result>) {
        return value;
    } else {
        if (!value) return std::is_same_v<Result, intptr_t> || std::is_same_v<Result, float> ? 0 : -1;
        const Result result = std::is_same_v<Result, float> ? Result(PyFloat_AsDouble(value)) : Result(PyLong_AsLongLong(value));
        Py_DECREF(value);
        return result;
    }
}

template <class Result, class... Arguments>
static Result call(PyObject* name, Arguments... arguments) {
    if (!Py_IsInitialized()) {  // cupy frees its objects while Python ends, when the simulation is gone
        if constexpr (std::is_pointer_v<Result>) return Py_NewRef(Py_None);
        else return 0;
    }
    PyObject* all[] = {Py_NewRef(module), boxed(arguments)...};
    PyObject* result = PyObject_VectorcallMethod(name, all, 1 + sizeof...(arguments), nullptr);
    for (PyObject* argument : all) Py_DECREF(argument);
    return unboxed<Result>(result);
}
"""

FUNCTION = """
extern "C" {result} forward_{name}({parameters}) {{
    static PyObject* name = PyUnicode_InternFromString("{name}");
    return call<{result}>({arguments});
}}
"""


def replace(module: Any, simulation: ModuleType) -> None:
    """Put the public functions of `simulation`, and those that it lists in PRIVATE, in the place of
    the module's.
    """
    names = [
        name
        for name, value in vars(simulation).items()
        if inspect.isfunction(value)
        and value.__module__ == simulation.__name__
        and not name.startswith("_")
    ]
    names += getattr(simulation, "PRIVATE", ())
    for name in names:
        setattr(module, name, getattr(simulation, name))

    table = module.__pyx_capi__
    signatures = {name: _capsule_name(table[name]) for name in names if name in table}
    source = COMMON + "".join(
        _forwarder(name, ctypes.string_at(text).decode()) for name, text in signatures.items()
    )
    flags = (
        "-std=c++17",
        "-O1",
        "-fPIC",
        "-shared",
        f"-I{sysconfig.get_paths()['include']}",
        "-xc++",
    )
    library = ctypes.PyDLL(str(emulator.built(source, flags)))
    library.set_module(ctypes.py_object(module))
    for name, signature in signatures.items():
        function = ctypes.cast(getattr(library, f"forward_{name}"), ctypes.c_void_p)
        table[name] = _new_capsule(function, signature, None)


def _forwarder(name: str, signature: str) -> str:
    """Return the C++ text of one function.

    Cython's own last parameters, such as that of optional arguments, are left out.
    """
    result, _, parameters = signature.removesuffix(")").partition("(")
    types = [
        kind.strip() for kind in parameters.split(",") if "__pyx" not in kind and kind != "void"
    ]
    return FUNCTION.format(
        name=name,
        result="PyObject*" if "*" in result else result.strip(),
        parameters=", ".join(f"{kind} argument{i}" for i, kind in enumerate(types)),
        arguments=", ".join(["name", *(f"argument{i}" for i in range(len(types)))]),
    )
