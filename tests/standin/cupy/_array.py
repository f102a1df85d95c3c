"""The array of the stand-in. Its values lie in the device's memory, which `cuda.machine` keeps.

`_form` is an array of numpy with the same shape, strides and dtype, whose values are never read: numpy computes on it what a
view of the array looks like. Values are computed at once, and written when the stream comes to the write, as by a kernel.
"""

from __future__ import annotations

import functools
import inspect
from typing import Any

import numpy as np

from . import copies, cuda
from .cuda import machine

SCALARS = (int, float, bool, complex, np.generic)


class ndarray:
    """As cupy.ndarray."""

    __slots__ = ("__weakref__", "_form", "base", "data")
    __array_priority__ = 100
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, shape, dtype=float, memptr=None, strides=None, order="C"):
        self._form = np.empty(shape, _supported(dtype), order)
        if strides is not None:
            self._form = np.lib.stride_tricks.as_strided(self._form, self._form.shape, strides)
        self.data = cuda.alloc(self._form.nbytes) if memptr is None else memptr
        self.base = None

    # What the form says.

    shape = property(lambda self: self._form.shape)
    dtype = property(lambda self: self._form.dtype)
    size = property(lambda self: self._form.size)
    ndim = property(lambda self: self._form.ndim)
    strides = property(lambda self: self._form.strides)
    nbytes = property(lambda self: self._form.nbytes)
    itemsize = property(lambda self: self._form.itemsize)
    flags = property(lambda self: Flags(self))
    device = property(lambda self: self.data.device)
    T = property(lambda self: _view(self, self._form.T))

    @property
    def __cuda_array_interface__(self):
        place = self.data.ptr if self.size else 0
        strides = None if self.flags.c_contiguous else self.strides
        known = {"shape": self.shape, "typestr": self.dtype.str, "descr": self.dtype.descr, "strides": strides}
        return known | {"data": (place, False), "version": 3, "stream": cuda.get_current_stream().ptr or 1}

    # Views.

    def view(self, dtype=None, type=None):
        return _view(self, self._form.view() if dtype is None else self._form.view(dtype))

    def reshape(self, *shape, order="C", copy=None):
        form = self._form.reshape(*shape, order=order)
        return _view(self, form) if _within(form, self._form) else computed(np.ndarray.reshape, self, *shape, order=order)

    def ravel(self, order="C"):
        return self.reshape(-1, order=order)

    def transpose(self, *axes):
        return _view(self, self._form.transpose(*axes))

    def swapaxes(self, axis1, axis2):
        return _view(self, self._form.swapaxes(axis1, axis2))

    def squeeze(self, axis=None):
        return _view(self, self._form.squeeze(axis))

    # Copies.

    def astype(self, dtype, order="K", casting=None, subok=None, copy=True):
        if casting is not None or subok is not None:
            raise TypeError(f"{'subok' if casting is None else 'casting'} is not supported yet")
        dtype = _supported(dtype)
        return self if not copy and dtype == self.dtype else computed(np.ndarray.astype, self, dtype, order)

    def copy(self, order="C"):
        return computed(np.ndarray.copy, self, order)

    def flatten(self, order="C"):
        return computed(np.ndarray.flatten, self, order)

    def get(self, stream=None, order="C", out=None, blocking=True):
        if out is not None and not isinstance(out, np.ndarray):
            raise TypeError("Only numpy.ndarray can be obtained from cupy.ndarray")
        if out is not None and out.dtype != self.dtype:
            raise TypeError(f"{out.dtype} array cannot be obtained from {self.dtype} array")
        if out is not None and out.shape != self.shape:
            raise ValueError(f"Shape mismatch. Expected shape: {self.shape}, actual shape: {out.shape}")
        if out is not None and not (out.flags.c_contiguous or out.flags.f_contiguous):
            raise RuntimeError("expected a contiguous `out`")
        out = np.empty(self.shape, self.dtype, order) if out is None else out
        if self.size:
            (cuda.get_current_stream() if stream is None else stream).synchronize()
            copies.note("to host", self.nbytes)
            out[...] = values(self)
        return out

    def set(self, arr, stream=None):
        if not isinstance(arr, np.ndarray):
            raise TypeError("Only numpy.ndarray can be set to cupy.ndarray")
        if arr.dtype != self.dtype:
            raise TypeError(f"{arr.dtype} array cannot be set to {self.dtype} array")
        if arr.shape != self.shape:
            raise ValueError(f"Shape mismatch. Old shape: {self.shape}, new shape: {arr.shape}")
        if not (self.flags.c_contiguous or self.flags.f_contiguous):
            raise RuntimeError("Cannot set to non-contiguous array")
        if self.size:
            copies.note("to device", self.nbytes)
            write(self, arr)

    def item(self):
        if self.size != 1:
            raise ValueError("can only convert an array of size 1 to a Python scalar")
        return self.get().item()

    def tolist(self):
        return self.get().tolist()

    def tobytes(self, order="C"):
        return self.get().tobytes(order)

    def fill(self, value):
        write(self, value)

    def __array__(self, dtype=None, copy=None):
        raise TypeError(
            "Implicit conversion to a NumPy array is not allowed. Please use `.get()` to construct a NumPy array explicitly."
        )

    def __reduce__(self):
        return _pickled, (self.get(),)

    # Elements.

    def __len__(self):
        if not self.ndim:
            raise TypeError("len() of unsized object")
        return self.shape[0]

    def __iter__(self):
        if not self.ndim:
            raise TypeError("iteration over a 0-d array")
        return (self[i] for i in range(len(self)))

    def __getitem__(self, index):
        index, advanced = _on_device(index)
        if not advanced:
            return _view(self, self._form[_all_dims(index)])
        if any(i.dtype == bool for i in index if isinstance(i, np.ndarray)):
            copies.note("to host", 8)  # how many are true
        return stored(values(self)[_wrapped(index, self.shape)])

    def __setitem__(self, index, value):
        index, advanced = _on_device(index)
        if not isinstance(value, (ndarray, *SCALARS)):
            raise TypeError(f"Unsupported type {type(value)}")
        machine.catch_up()
        value = on_host(value)
        if not advanced:
            write(_view(self, self._form[_all_dims(index)]), value)
            return
        index, value = _wrapped(index, self.shape), np.array(value)
        if len(index) == 1 and index[0].dtype != bool and index[0].ndim == 1 and value.ndim:  # of equal indices not the last wins
            index, value = (index[0][::-1],), np.broadcast_to(value, (index[0].size, *self.shape[1:]))[::-1]

        def work():
            values(self)[index] = value

        machine.launch(work)

    # Numbers, each of which waits for the device and copies.

    def __bool__(self):
        if self.size != 1:
            raise ValueError("The truth value of an array with more than one element is ambiguous. Use a.any() or a.all()")
        return bool(self.get())

    def __int__(self):
        return int(self.get())

    def __float__(self):
        return float(self.get())

    def __repr__(self):
        return repr(self.get())

    def __format__(self, spec):
        return format(self.get(), spec)

    # What numpy's functions do with these arrays.

    def __array_ufunc__(self, function, method, *inputs, **named):
        import cupy

        implementation = getattr(cupy, function.__name__, None)
        if implementation is None or not (method == "__call__" or hasattr(implementation, method)):
            return NotImplemented
        if "out" in named:
            (named["out"],) = named["out"]
        return (implementation if method == "__call__" else getattr(implementation, method))(*inputs, **named)

    def __array_function__(self, function, types, args, named):
        import cupy

        try:
            module = functools.reduce(getattr, function.__module__.split(".")[1:], cupy)
            implementation = getattr(module, function.__name__)
        except AttributeError:
            return NotImplemented
        return implementation(*args, **named)


class Flags:
    """As cupy's, which know neither whether an array is aligned nor whether it may be written."""

    def __init__(self, x):
        self.c_contiguous, self.f_contiguous = x._form.flags.c_contiguous, x._form.flags.f_contiguous
        self.owndata = x.base is None


METHODS = {
    "all": "axis=None, out=None, keepdims=False",
    "any": "axis=None, out=None, keepdims=False",
    "argmax": "axis=None, out=None, dtype=None, keepdims=False",
    "argsort": "axis=-1, kind=None",
    "clip": "min=None, max=None, out=None",
    "cumsum": "axis=None, dtype=None, out=None",
    "max": "axis=None, out=None, keepdims=False",
    "mean": "axis=None, dtype=None, out=None, keepdims=False",
    "min": "axis=None, out=None, keepdims=False",
    "repeat": "repeats, axis=None",
    "sum": "axis=None, dtype=None, out=None, keepdims=False",
    "trace": "offset=0, axis1=0, axis2=1, dtype=None, out=None",
}
"""Methods that compute as numpy's, with the parameters that cupy's have."""

OPERATORS = {
    **dict.fromkeys(("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor", "lshift", "rshift"), True),
    **dict.fromkeys(("lt", "le", "eq", "ne", "gt", "ge", "matmul", "neg", "pos", "abs", "invert"), False),
}
UFUNCS = {
    "sub": "subtract",
    "mul": "multiply",
    "truediv": "true_divide",
    "floordiv": "floor_divide",
    "mod": "remainder",
    "pow": "power",
    "and": "bitwise_and",
    "or": "bitwise_or",
    "xor": "bitwise_xor",
    "lshift": "left_shift",
    "rshift": "right_shift",
    "lt": "less",
    "le": "less_equal",
    "eq": "equal",
    "ne": "not_equal",
    "gt": "greater",
    "ge": "greater_equal",
    "neg": "negative",
    "pos": "positive",
    "abs": "absolute",
}
"""Operators, whether they are there reflected and in place too, and the ufuncs whose names differ."""


def bound(parameters):
    """Return a function that checks a call against this signature and returns only the arguments that were passed."""
    signature = inspect.signature(eval(f"lambda {parameters}: None"))  # of the tables here

    def bind(args, named):
        arguments = signature.bind(*args, **named)
        return arguments.args, arguments.kwargs

    bind.signature = signature
    return bind


def _method(name, parameters):
    of, bind = getattr(np.ndarray, name), bound(parameters)

    def method(self, *args, **named):
        args, named = bind(args, named)
        return computed(of, self, *args, **named)

    method.__signature__ = bind.signature
    return method


def _operators(name, both):
    of = getattr(np, UFUNCS.get(name, name))
    yield f"__{name}__", lambda self, *other: applied(of, self, *other)
    if both:
        yield f"__r{name}__", lambda self, other: applied(of, other, self)
        yield f"__i{name}__", lambda self, other: applied(of, self, other, out=self)


def applied(function, *inputs, out=None, **named):
    """Call a ufunc of numpy on arrays of the device and scalars."""
    return computed(function, *inputs, **named) if out is None else computed(function, *inputs, out=out, **named)


def computed(function, *args, **named):
    """Call a function of numpy on the device's values; the result becomes an array of the device."""
    machine.catch_up()
    out = named.pop("out", None)
    args, named = on_host(args), {key: on_host(value) for key, value in named.items()}
    with np.errstate(all="ignore"):
        if out is None:
            return stored(function(*args, **named))
        if not isinstance(out, ndarray):
            raise TypeError(f"return arrays must be of cupy.ndarray, not {type(out)}")
        host_out = np.empty(out.shape, out.dtype)
        function(*args, out=host_out, **named)
    write(out, host_out)
    return out


def on_host(x):
    """Return the values behind an argument. Arrays of numpy are no arguments of the device's functions."""
    if isinstance(x, ndarray):
        return values(x)
    if isinstance(x, np.ndarray):
        raise TypeError(f"Unsupported type {type(x)}")
    return type(x)(map(on_host, x)) if type(x) in (tuple, list) else x


def stored(host):
    """Return an array of the device with these values; each of a tuple."""
    if isinstance(host, tuple):
        return tuple(map(stored, host))
    host = np.array(host)  # it may be a view of the device's memory
    array = ndarray(host.shape, host.dtype)
    if host.size:
        machine.launch(lambda: np.copyto(values(array), host))
    return array


def write(x, value):
    """Write values, of numpy or a scalar, into an array when the stream comes to it."""
    value = np.array(value)
    while value.ndim > x.ndim and value.shape[0] == 1:
        value = value[0]
    np.broadcast_to(value, x.shape)

    def work():
        with np.errstate(all="ignore"):
            values(x)[...] = value

    if x.size:
        machine.launch(work)


def values(x):
    """Return the array as the device sees it now: of numpy, over the device's memory."""
    form = x._form
    if not form.size:
        return np.empty(form.shape, form.dtype)
    if form.flags.c_contiguous:
        return machine.bytes_at(x.data.ptr, form.nbytes).view(form.dtype).reshape(form.shape)
    first, (low, high) = _address(form), np.lib.array_utils.byte_bounds(form)
    raw = machine.bytes_at(x.data.ptr - (first - low), high - low)
    return np.ndarray(form.shape, form.dtype, raw, first - low, form.strides)


def _view(x, form):
    view = object.__new__(ndarray)
    view._form, view.base = form, x if x.base is None else x.base
    view.data = x.data + (_address(form) - _address(x._form)) if form.size else x.data
    return view


def _address(form):
    return form.ctypes.data


def _within(form, whole):
    return not form.size or np.may_share_memory(form, whole)


def _supported(dtype):
    dtype = np.dtype(dtype)
    if dtype.kind not in "biufc" and str(dtype) != "bfloat16":
        raise ValueError(f"Unsupported dtype {dtype}")
    return dtype


def _on_device(index: Any):
    """Return an index as a tuple, its arrays with their values, and whether there are any."""
    entries = []
    for entry in index if isinstance(index, tuple) else (index,):
        if isinstance(entry, (np.ndarray, list)):
            entry = np.asarray(entry)
            copies.note("to device", entry.nbytes)
        if isinstance(entry, (ndarray, np.ndarray)):
            machine.catch_up()
        entries.append(values(entry).copy() if isinstance(entry, ndarray) else entry)
    return tuple(entries), any(isinstance(entry, np.ndarray) for entry in entries)


def _all_dims(index):
    """With an ellipsis numpy gives a view of a single element too, as cupy does."""
    return index if any(entry is Ellipsis for entry in index) else (*index, Ellipsis)


def _wrapped(index, shape):
    """Indices beyond an end wrap around."""
    taken = [
        0 if entry is None or entry is Ellipsis else entry.ndim if getattr(entry, "dtype", None) == np.bool_ else 1
        for entry in index
    ]
    entries, axis = [], 0
    for entry, dims in zip(index, taken, strict=True):
        if isinstance(entry, np.ndarray) and entry.dtype != bool and shape[axis]:
            entry = (
                entry % np.asarray(shape[axis]).astype(entry.dtype)
                if entry.dtype.kind == "i"
                else entry % entry.dtype.type(shape[axis])
            )
        entries.append(entry)
        axis = axis + dims if entry is not Ellipsis else len(shape) - sum(taken) + axis
    return tuple(entries)


def _pickled(x):
    import cupy

    return cupy.array(x)


for _name, _parameters in METHODS.items():
    setattr(ndarray, _name, _method(_name, _parameters))
for _name, _both in OPERATORS.items():
    for _called, _operator in _operators(_name, _both):
        setattr(ndarray, _called, _operator)
