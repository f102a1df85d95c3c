"""The arrays of calls that do not work in place: an input that is only read, and `out`.

Both may be of any library.
"""

from __future__ import annotations

import sys
from typing import Any, NoReturn

import numpy as np

from hpcai.comm.calls import scalars
from hpcai.comm.checking import checks
from hpcai.common import log
from hpcai.common.text import one_line
from hpcai.common.xp import Array, copy_into, gpu_of, namespace, to_host
from hpcai.errors import UsageError
from hpcai.ops import foreign

PROBLEMS = (TypeError, ValueError)
"""What the checks of operands raise."""

NOT_DIFFERENTIABLE = (
    "hpcai's collectives are not differentiable, so no gradient would reach their input. "
    "If that is intended, pass x.detach(); else make the call in a torch.autograd.Function whose "
    "backward sends the gradient back"
)


def is_new(out: Any) -> bool:
    """Return whether `out` asks for a new array."""
    return isinstance(out, str) and out == "new"


def is_immutable(x: Any) -> bool:
    """Return whether a call cannot overwrite `x`, and so returns a new value."""
    return scalars.is_number(x) or foreign.is_jax(x)


def readable(kind: str, x: Any) -> Array:
    """Return an input as an array of numpy or cupy, with any strides. Raises: TypeError."""
    try:
        if foreign.is_jax(x):
            x = np.asarray(x)
        elif foreign.is_foreign(x):
            x = foreign.Borrowed(x, writable=False).view
        elif type(x) is not np.ndarray and scalars.is_number(x):
            x = np.asarray(x)
    except (TypeError, RuntimeError) as error:
        name = f"{type(x).__module__}.{type(x).__qualname__}"
        raise TypeError(
            f"{kind} expected an array whose values it can read, got {name}: {one_line(error)}"
        ) from None
    if problem := checks.type_problem(kind, x):
        raise problem
    return x


def _is_in_graph(x: Any) -> bool:
    """Return whether autograd records what is done with `x`."""
    return foreign.is_torch(x) and x.requires_grad and sys.modules["torch"].is_grad_enabled()


def require_no_graph(kind: str, x: Any) -> None:
    """Raise TypeError if a call with `out` would cut autograd's graph, as PyTorch's own do."""
    if _is_in_graph(x):
        raise TypeError(
            f"{kind} with out= expected a tensor that requires no gradient; {NOT_DIFFERENTIABLE}"
        )


def refusing_backward(result: Any, x: Any) -> Any:
    """Return the new result of a call on `x`; if that cuts autograd's graph, `backward` raises.

    Programs gather losses for their logs, so the call itself cannot be refused.
    """
    if not _is_in_graph(x):
        return result
    if x.is_leaf:  # a parameter, which is usually gathered to be saved or shown
        log.notice_once(f"a collective got a parameter; {NOT_DIFFERENTIABLE}")
        return result
    result.requires_grad_().register_hook(_refuse_gradient)
    return result.clone()  # a leaf could not be changed in place


def _refuse_gradient(_: Any) -> NoReturn:
    raise UsageError(f"backward() has reached the result of a collective; {NOT_DIFFERENTIABLE}")


def release(x: Any) -> None:
    """Make the library of a GPU input wait for the copies from it that this thread has queued."""
    if foreign.is_on_gpu(x) and not foreign.is_jax(x):
        borrowed = foreign.borrow(x, writable=False)
        if borrowed:
            borrowed.give_back()


def on_host(kind: str, x: Any) -> Array:
    """Return an input as an aligned numpy array in C order, which is a copy only if it must be.

    Raises: TypeError.
    """
    return np.require(np.asarray(to_host(readable(kind, x))), requirements=["C", "A"])


def writable(kind: str, out: Any) -> Array:
    """Return `out` as an array of numpy or cupy. Raises: TypeError, ValueError."""
    if foreign.is_jax(out):
        raise TypeError(
            f"{kind} expected a writable array as out=, got a JAX array, which is immutable; omit "
            'out=, or pass out="new", and use the return value'
        )
    if isinstance(out, str):
        raise TypeError(f'{kind} expected an array or "new" as out=, got {out!r}')
    borrowed = foreign.borrow(out)
    view: Array = out if borrowed is None else borrowed.view
    if isinstance(view, list | tuple) and kind == "alltoall":
        raise TypeError(
            f"alltoall expected an array as out, got a {type(out).__name__}; for counts, call "
            "alltoallv(x, counts)"
        )
    if problem := checks.type_problem(f"out of {kind}", view):
        raise problem
    if not getattr(view.flags, "writeable", True):
        raise ValueError(f"{kind} expected a writable array as out=, got a read-only array")
    if not view.flags.c_contiguous and checks.may_overlap_itself(view):
        raise ValueError(
            f"{kind} expected an out whose elements do not overlap, got strides {view.strides}"
        )
    return view


def checked_out(kind: str, out: Any, shape: tuple[int, ...], dtype: np.dtype) -> Array:
    """Return `writable(kind, out)`, which must have this shape and dtype.

    Raises: TypeError, ValueError.
    """
    view = writable(kind, out)
    if view.shape != shape or view.dtype != dtype:
        raise ValueError(
            f"{kind} expected out= to be {dtype}{list(shape)}, got {view.dtype}{list(view.shape)}"
        )
    return view


def chunk_shape(out: Any, source: Array, chunk: slice) -> tuple[int, ...]:
    """Return the shape of the `out` of a reduce-scatter, which must suit the chunk.

    Raises: TypeError, ValueError.
    """
    view = writable("reduce_scatter", out)
    length = chunk.stop - chunk.start
    if view.size != length or view.dtype != source.dtype:
        raise ValueError(
            f"reduce_scatter expected out= to be {source.dtype}[{length}], got "
            f"{view.dtype}{list(view.shape)}"
        )
    return view.shape


def store(out: Any, values: Array) -> None:
    """Write the values to an `out` that has been checked."""
    if borrowed := foreign.borrow(out):
        with borrowed.using() as view:
            copy_into(view, values)
    else:
        copy_into(out, values)


def copy_to_out(kind: str, out: Any, x: Any) -> None:
    """Copy the input to `out`, on which the call then works in place.

    Raises: TypeError, ValueError.
    """
    if x is out and type(x) is np.ndarray and x.flags.writeable:
        return
    source = readable(kind, x)
    checked_out(kind, out, source.shape, source.dtype)
    store(out, source)
    release(x)


def copy_to_chunk(out: Any, x: Any, rank: int, size: int) -> None:
    """Copy a rank's input of an all-gather to its chunk of `out`. Raises: TypeError, ValueError."""
    source = readable("allgather", x)
    view = writable("allgather", out)
    if view.size != size * source.size or view.dtype != source.dtype:
        raise ValueError(
            f"allgather expected out= to be {source.dtype}{[size, *source.shape]} (or another "
            f"shape of the same size), got {view.dtype}{list(view.shape)}; for uneven parts, call "
            "allgatherv(x)"
        )
    with gpu_of(view):
        in_c_order = view if view.flags.c_contiguous else view.copy()
        copy_into(in_c_order.reshape(size, *source.shape)[rank, ...], source)
        copy_into(view, in_c_order)
    release(x)


def like(values: Array, x: Any) -> Any:
    """Return a new array of numpy or cupy in the library of the input `x`, and on its device."""
    library = foreign.library_of(x)
    if library == "cupy" and namespace(values) is not np:
        return values
    return foreign.in_library(to_host(values), library, x)
