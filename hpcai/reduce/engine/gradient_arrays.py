"""Converts the leaves of a pytree of gradients to arrays of numpy or cupy.

Mutable leaves become views, and JAX's arrays become copies. A complex array becomes pairs of reals,
along a last axis of 2.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Sequence
from itertools import chain, compress
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.common.text import one_line
from hpcai.common.xp import DTYPES, Array, namespace, subclass_problem, to_library
from hpcai.errors import UsageError
from hpcai.ops import foreign, native
from hpcai.ops.gpu import copy_launches
from hpcai.reduce.engine.gradient_pytree import MISSING_ADVICE, UNCHANGED_ADVICE

FLOAT_NAMES = {DTYPES[name]: name for name in ("f16", "bf16", "f32", "f64")}

_shape_and_dtype = attrgetter("shape", "dtype")


class GradientSpec(NamedTuple):
    """What one leaf must be in every call and on all ranks."""

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype
    on_gpu: bool

    def __str__(self) -> str:
        text = f"{FLOAT_NAMES[self.dtype]}{list(self.shape)}"
        if self.on_gpu:
            text += " on a GPU"
        return text


class GradientArrays:
    """The leaves of one call.

    Attributes:
        arrays: for each leaf, an array that will hold its mean; valid after `pack` or `describe`.
        parameter: PyTorch's parameter whose hook has started them without a name, or None.
    """

    def __init__(self, names: list[str], leaves: list[Any]):
        self.arrays = list(map(foreign.viewed, leaves))
        self.parameter: Any = None
        self._names = names
        self._are_plain_on_gpu = False
        self._leaves = leaves
        self._borrowed: list[foreign.Borrowed] = []
        self._jax_indices: list[int] = []  # immutable leaves, whose arrays are copies

    def describe(self) -> list[GradientSpec]:
        """Return the spec of each leaf. Raises: UsageError."""
        return [self._convert(index) for index in range(len(self.arrays))]

    def in_place(self) -> dict[str, Array]:
        """Return the arrays by name that are the program's own memory. Raises: UsageError."""
        for index, x in enumerate(self.arrays):
            if type(x) is not np.ndarray and not foreign.is_jax(x):
                self._convert(index)
        pairs = zip(self._names, self.arrays, strict=True)
        return {name: x for name, x in pairs if not foreign.is_jax(x)}

    def view_tensors(self, cache: foreign.TensorViews, specs: Sequence[GradientSpec]) -> None:
        """Replace leaves that are all PyTorch's GPU tensors, without a Python call for each."""
        with contextlib.suppress(*foreign.EXPORT_ERRORS):  # `pack` tells what is wrong
            views = cache.of(self.arrays)
            if views is not None and _are_plain_on_gpu(views, specs):
                self._borrowed.append(foreign.Borrowed(self.arrays[0]))  # orders the streams
                self.arrays = views

    def pack(self, slots: list[Any], specs: Sequence[GradientSpec]) -> None:
        """Copy each leaf to its slot, unless that is None.

        Args:
            slots: for each leaf, its place in a flat buffer, or None.
            specs: the specs of the first call.
        Raises: UsageError for a leaf that differs from its spec.
        """
        self._are_plain_on_gpu = specs[0].on_gpu and _are_plain_on_gpu(self.arrays, specs)
        if self._are_plain_on_gpu:
            _copy_on_gpu(slots, self.arrays, slots)
            return
        not_copied = _copy_plain_arrays(slots, self.arrays)
        for index in not_copied:
            x = self.arrays[index]
            stays = slots[index] is None and type(x) is np.ndarray and x.flags.carray
            if stays and (x.shape, x.dtype, False) == specs[index][1:]:
                continue  # the usual long array, in a third of the time
            spec = self._convert(index)
            if spec != specs[index]:
                raise UsageError(
                    f"{spec.name}: expected {specs[index]}, as in the first call, got {spec}; "
                    f"{UNCHANGED_ADVICE}"
                )
        copy_pairs(slots, self.arrays, not_copied)

    def unpack(self, slots: list[Any]) -> None:
        """Copy each slot that is not None to its leaf's array."""
        if self._are_plain_on_gpu:
            _copy_on_gpu(self.arrays, slots, slots)
        else:
            copy_pairs(self.arrays, slots, _copy_plain_arrays(self.arrays, slots))

    def finish(self) -> list[Any] | None:
        """Give the arrays back to their libraries.

        Return the new leaves; None if all have changed in place.
        """
        for borrowed in self._borrowed:
            borrowed.give_back()
        if not self._jax_indices:
            return None
        leaves = self._leaves.copy()
        shardings = [
            leaves[index].sharding if leaves[index].committed else None
            for index in self._jax_indices
        ]
        host_means = [
            self.arrays[index].view(leaves[index].dtype).reshape(leaves[index].shape)
            for index in self._jax_indices
        ]
        means = sys.modules["jax"].device_put(host_means, shardings)
        for index, mean in zip(self._jax_indices, means, strict=True):
            leaves[index] = mean
        return leaves

    def _convert(self, index: int) -> GradientSpec:
        """Replace a leaf in `arrays` by an array of numpy or cupy, and return its spec."""
        name = self._names[index]
        leaf = self.arrays[index]
        if not isinstance(leaf, np.matrix) and (problem := subclass_problem(leaf)):
            raise UsageError(f"{name}: {problem}")
        try:
            array = self._array_of(index)
        except foreign.EXPORT_ERRORS as error:
            got = type(self._leaves[index]).__name__
            raise UsageError(
                f"{name}: expected an array that can be averaged in place, got {got}: "
                f"{one_line(error)}"
            ) from None
        if array.dtype.kind == "c":
            array = array[..., None].view(array.real.dtype)
        if array.dtype not in FLOAT_NAMES:
            raise UsageError(
                f"{name}: expected f16, bf16, f32 or f64, got {array.dtype}; reduce it with "
                "comm.allreduce"
            )
        self.arrays[index] = array
        on_gpu = namespace(array) is not np
        return GradientSpec(name, array.shape, array.dtype, on_gpu)

    def _array_of(self, index: int) -> Array:
        """Return a leaf as a writable array. Raises: one of EXPORT_ERRORS, with advice."""
        leaf = self.arrays[index]
        if isinstance(leaf, np.ndarray) or namespace(leaf) is not np:
            array = leaf
        elif foreign.is_jax(leaf):
            self._jax_indices.append(index)
            return _jax_copy(leaf)
        elif foreign.is_torch(leaf) and leaf.requires_grad:
            raise TypeError("it requires a gradient; pass its .grad, or .detach()")
        elif foreign.is_torch(leaf) and leaf.layout is not sys.modules["torch"].strided:
            raise TypeError("it is sparse; first assign p.grad = p.grad.to_dense()")
        elif foreign.is_foreign(leaf):
            if foreign.is_torch(leaf) and leaf.is_conj():  # the gradient of w.conj()
                leaf.data = leaf.resolve_conj()
            borrowed = foreign.Borrowed(leaf)
            self._borrowed.append(borrowed)
            array = borrowed.view
        elif leaf is None:
            raise TypeError(MISSING_ADVICE)
        elif isinstance(leaf, (int, float, np.generic)):
            raise TypeError(
                "a number cannot change in place; first assign x = np.array(x), or use "
                "comm.allreduce"
            )
        else:
            raise TypeError("pass arrays in dicts, lists and tuples")
        if namespace(array) is np and not array.flags.writeable:
            raise TypeError("it is read-only; first assign x = x.copy()")
        if 0 in array.strides and _is_broadcast(array):
            raise TypeError(
                "it is broadcast, so its elements share memory; first assign x = x.copy(), or "
                "p.grad = p.grad.contiguous()"
            )
        return array


def _are_plain_on_gpu(arrays: list[Any], specs: Sequence[GradientSpec]) -> bool:
    """Return whether all are cupy's arrays as in their specs, without a Python call for each."""
    return (
        set(map(type, arrays)) == {sys.modules["cupy"].ndarray}
        and all(map(attrgetter("on_gpu"), specs))
        and list(map(_shape_and_dtype, arrays)) == list(map(_shape_and_dtype, specs))
        and 0 not in chain.from_iterable(map(attrgetter("strides"), arrays))
    )


def _copy_on_gpu(targets: list[Any], sources: list[Any], slots: list[Any]) -> None:
    """Copy the pairs that have a slot."""
    has_slot = [slot is not None for slot in slots]
    copy_launches.copy_arrays([*compress(targets, has_slot)], [*compress(sources, has_slot)])


def _is_broadcast(array: Array) -> bool:
    """Return whether several elements of an array lie at the same address."""
    if not array.size:
        return False
    axes = zip(array.shape, array.strides, strict=True)
    return any(length > 1 and stride == 0 for length, stride in axes)


def assign(target: Array, source: Array) -> None:
    """Copy `source` into `target`, between any float types and devices."""
    source = to_library(source, namespace(target))
    is_half_cast = target.itemsize + source.itemsize == 6
    if is_half_cast and namespace(target) is np and target.flags.carray and source.flags.carray:
        ops.cast_into(target.ravel(), source.ravel())  # many times faster than numpy
    else:
        target[...] = source


def copy_pairs(targets: list[Any], sources: list[Any], indices: Sequence[int]) -> None:
    """Copy these pairs, except those with a None. All pairs on a GPU share one kernel."""
    on_gpu = []
    for index in indices:
        target = targets[index]
        source = sources[index]
        if target is None or source is None:
            continue
        if np in (namespace(target), namespace(source)):
            assign(target, source)
        else:
            on_gpu.append((target, source))
    if on_gpu:
        copy_launches.copy_arrays(*map(list, zip(*on_gpu, strict=True)))


def _copy_plain_arrays(targets: list[Any], sources: list[Any]) -> Any:
    """Copy the pairs that are writable, contiguous numpy arrays of one shape and dtype.

    Return the indices of the others.
    """
    copy_arrays = getattr(native.kernels(), "copy_arrays", None)
    return range(len(targets)) if copy_arrays is None else copy_arrays(targets, sources)


def _jax_copy(leaf: Any) -> Array:
    if isinstance(leaf, sys.modules["jax"].core.Tracer):
        raise TypeError("call mean outside of jax.jit and jax.grad")
    return np.array(leaf, order="C")
