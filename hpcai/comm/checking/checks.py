"""Checks of a collective call: its arguments, the key that ranks compare, and its description."""

from __future__ import annotations

import functools
import hashlib
import math
import zlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms.table import ALGORITHM_NAMES
from hpcai.comm.base.protocols import Transport, is_encrypted
from hpcai.comm.checking import hints
from hpcai.comm.launch import identity
from hpcai.common.text import counted
from hpcai.common.xp import FOLD_CODES, Array, bfloat16, namespace, subclass_problem
from hpcai.ops import foreign, native

if TYPE_CHECKING:
    from hpcai.comm.algorithms.compressed import CompressedCall

NATIVE_KINDS = ("agree", "allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall")
"""The kinds of calls that the kernels also know, under the same numbers."""

COMPRESSED = "compressed_mean"

LEFT = "left (its program ended)"
"""The description of the call `leave`."""

KINDS = (
    *NATIVE_KINDS,
    "barrier",
    "allgather_object",
    "split",
    "symmetric_empty",
    "leave",
    "split_by_node",
    "mpi",
    "broadcast_object",
    "gather_object",
    "allreduce_object",
    "reduce",
    "gather",
    "scatter",
    "allgatherv",
    "alltoallv",
    COMPRESSED,
)
REDUCING = ("allreduce", "reduce_scatter")
POSITIONAL = ("reduce_scatter", "allgather", "alltoall")
"""The collectives that give each rank a part of the array, counted in C order."""

BITWISE = ("band", "bor", "bxor")
LOGICAL = ("land", "lor", "lxor")
BIT_OPERATIONS = (*BITWISE, *LOGICAL)
OPERATIONS = ("", "sum", "mean", "max", "min", "prod", *BIT_OPERATIONS)

FOLD_NUMBERS = {name: number for number, name in enumerate((*native.OPERATIONS, *BITWISE))}
"""The folds of the kernels (kernels/cpu/fold/fold.hpp)."""

FOLD_NAMES = {
    "": "sum",
    "mean": "sum",
    **dict(zip(LOGICAL, BITWISE, strict=True)),
    **{name: name for name in FOLD_NUMBERS},
}
FOLDS = {op: FOLD_NUMBERS[name] for op, name in FOLD_NAMES.items()}
"""The fold of each operation. Logical operations fold zeros and ones."""

BYTES = len(FOLD_CODES)
"""The kernels' code for a dtype that is only copied, never folded."""

FIELDS = ("valid", "kind", "count", "dtype", "operation", "choice", "shape", "algorithm")
"""The meaning of each number of a key, in order."""

FAST_PATH_DTYPES = "?bBhHiIlLqQefdFD"
"""The dtypes besides bf16 that may take the fast path (kernels/cpu/node/python.cpp)."""

SHAPE_FACTOR = 1000003
"""The multiplier of the polynomial hash of a shape."""

SHAPE_BITS = 61
"""The width of that hash. The next bit of a key's shape says that the array is in Fortran order."""

OFFSET_BITS = 40
"""A symmetric array has fewer than 2**40 bytes."""

ON_DEVICE = 64
"""Added to the number of the algorithm in a key if the array is on a GPU."""

THREAD = 128
"""Added to the number of the algorithm in a key, times the calling thread's number (guard.py)."""

DIGEST_FACTOR = 0x9E3779B97F4A7C15
"""2**64 over the golden ratio, the usual multiplier of a multiplicative hash."""

Key = tuple[int, ...]
"""A call encoded as the numbers that FIELDS names."""

OBJECT_CALLS = {
    "allreduce": "allreduce_object(value, combine)",
    "reduce": "allreduce_object(value, combine)",
    "broadcast": "broadcast_object",
    "allgather": "allgather_object",
    "allgatherv": "allgather_object",
    "gather": "gather_object",
    "scatter": "broadcast_object(values)[comm.rank]",
}
"""The nearest call on Python values, for advice."""

MAX_NAMED_RANKS = 8
"""The maximum number of ranks that an error message lists."""

NCCL_KINDS = ("allreduce", "reduce_scatter", "allgather", "alltoall")
_ALGORITHMS_OF_ALL_KINDS = [name for name in ALGORITHM_NAMES if name in ("auto", "node", "ring")]


class CallRecord(NamedTuple):
    """A collective call, as the ranks compare it.

    Attributes:
        x: its array; only dtype, shape, order and device count.
        choice: the root, MAY_ROUND, or the description of a compressed call; else 0.
        problem: the error in this rank's arguments, if any.
    """

    kind: str
    x: Any = None
    op: str = ""
    choice: Any = 0
    algorithm: str = "auto"
    problem: Exception | None = None

    def key(self, rank: int = 0, thread: int = 0) -> Key:
        """See `key`."""
        is_hashable = self.x is None and self.problem is None
        return (_cached_key if is_hashable else key)(rank, *self, thread)

    def describe(self, calls: int) -> str:
        """See `describe`."""
        if self.problem:
            return f"{self.kind}, which failed there: {self.problem}"
        return describe(self.kind, self.x, self.op, self.choice, calls, self.algorithm)


def template(shape: Any, dtype: Any) -> Array:
    """Return an array of this shape and dtype that takes no memory, for a `CallRecord`."""
    return np.broadcast_to(np.empty((), dtype), shape)


def key(
    rank: int,
    kind: str,
    x: Array | None,
    op: str,
    choice: int | str,
    algorithm: str,
    problem: Exception | None,
    thread: int = 0,
) -> tuple[int, ...]:
    """Encode a call as the numbers that FIELDS names.

    The keys of two ranks differ if their calls differ. See kernels/cpu/node/python.cpp.

    The algorithms "auto" and "node" have the same number: both are shared memory if the ranks have
    it.

    Args:
        choice: the root, MAY_ROUND, or the description of a compressed call; else 0.
        problem: the error in this rank's arguments, if any. The key then equals no other rank's.
        thread: the calling thread's number (guard.py).
    """
    if problem is not None:
        return (0, rank, 0, 0, 0, 0, 0, 0)
    if x is None:
        count = dtype = shape = 0
    else:
        count = x.size
        dtype = dtype_code(x.dtype)
        shape = shape_code(x.shape) | (is_fortran(x) << SHAPE_BITS)
    if isinstance(choice, str):
        choice = _text_code(choice)
    algorithm_code = 0 if algorithm == "node" else ALGORITHM_NAMES.index(algorithm)
    if namespace(x) is not np:
        algorithm_code += ON_DEVICE
    algorithm_code += THREAD * thread
    return (1, KINDS.index(kind), count, dtype, OPERATIONS.index(op), choice, shape, algorithm_code)


_cached_key = functools.lru_cache(maxsize=256)(key)


@functools.lru_cache(maxsize=256)
def _text_code(text: str) -> int:
    return int(hashlib.blake2b(text.encode(), digest_size=7).hexdigest(), 16)


@functools.lru_cache(maxsize=1024)
def digest(key: Key) -> int:
    """Return a key as one number of 64 bits, never 0. See kernels/cpu/network/python.cpp."""
    hash_value = 0
    for number in key:
        hash_value = (hash_value ^ int(number)) * DIGEST_FACTOR % (1 << 64)
        hash_value ^= hash_value >> 32
    return max(1, hash_value)


def without_device(key: tuple[int, ...]) -> tuple[int, ...]:
    """Return the key that the same call would have with a host array."""
    # The last number is that of the algorithm.
    return (*key[:-1], key[-1] & ~ON_DEVICE)


@functools.lru_cache(maxsize=256)
def dtype_code(dtype: np.dtype) -> int:
    """Return a number for the dtype that is equal on all ranks; byte order and fields count."""
    # The offset of 256 keeps checksums apart from the kernels' codes.
    return FOLD_CODES[dtype] if dtype in FOLD_CODES else 256 + zlib.crc32(repr(dtype).encode())


if (kernels := native.kernels()) is not None:
    kernels.prepare_fast_path(
        bfloat16,
        {np.dtype(letter).num: dtype_code(np.dtype(letter)) for letter in FAST_PATH_DTYPES},
    )


def is_fortran(x: Array) -> bool:
    """Return whether the array is contiguous in Fortran order, and not also in C order."""
    return not x.flags.c_contiguous and x.flags.f_contiguous


def needs_c_order(kind: str, x: Any) -> bool:
    """Return whether a call writes to a copy of `x` in C order, which is then copied back."""
    if type(x) not in (namespace(x).ndarray, np.memmap):
        return False
    is_contiguous = x.flags.c_contiguous or (x.flags.f_contiguous and kind not in POSITIONAL)
    if is_contiguous and not hides_fields(x):
        return False
    return getattr(x.flags, "writeable", True) and not may_overlap_itself(x)


def hides_fields(x: Array) -> bool:
    """Return whether `x` may be a view of some fields of records, whose gaps hold the others.

    numpy calls such a view contiguous.

    >>> records = np.zeros(2, [("x", "f8"), ("id", "i8"), ("v", "f8")])
    >>> hides_fields(records[["x", "v"]]), hides_fields(records[1:])
    (True, False)
    """
    if x.dtype.names is None or x.base is None:
        return False
    return sum(x.dtype[name].itemsize for name in x.dtype.names) < x.itemsize


def may_overlap_itself(x: Array) -> bool:
    """Return whether elements may share memory, as those of an expanded tensor do."""
    extent = x.itemsize
    for stride, length in sorted(zip(map(abs, x.strides), x.shape, strict=True)):
        if length > 1 and stride < extent:
            return True
        extent += stride * (length - 1)
    return False


def flat(x: Array) -> Array:
    """Return a 1-d view of a contiguous array, in the order of its memory."""
    return (x if x.flags.c_contiguous else x.T).reshape(-1)


def shape_code(shape: tuple[int, ...]) -> int:
    """Hash a shape to one number; 0 for one dimension, since the key has the length too."""
    if len(shape) == 1:
        return 0
    code = len(shape) + 1
    for length in shape:
        code = (code * SHAPE_FACTOR + length) % (1 << 64)
    return code % (1 << SHAPE_BITS)


def describe(
    kind: str, x: Array | None, op: str, choice: int | str, calls: int, algorithm: str = "auto"
) -> str:
    """Describe a call in words.

    Args:
        choice: as for `key`; 0 is not shown.
        calls: the number of calls so far, including this call.
    """
    if kind == "leave":
        return LEFT
    parts = ["the first use of comm.mpi" if kind == "mpi" else kind]
    if x is not None:
        parts.append(f"of {x.dtype}{list(x.shape)}")
        if is_fortran(x):
            parts.append("in Fortran order")
        if namespace(x) is not np:
            parts.append("on a GPU")
    if op:
        parts.append(f"op {op}")
    if choice and kind in REDUCING and op in ("sum", "mean"):
        parts.append("with rounded partial sums")
    elif choice:
        parts.append(choice if isinstance(choice, str) else f"root {choice}")
    if algorithm != "auto":
        parts.append(f"by {algorithm}")
    return " ".join(parts) + f" (call {calls})"


def name_ranks(ranks: list[int]) -> str:
    """Return the ranks as text, such as "ranks 1, 2".

    Ranks beyond the first MAX_NAMED_RANKS are only counted.
    """
    noun = "ranks" if len(ranks) > 1 else "rank"
    text = ", ".join(map(str, ranks[:MAX_NAMED_RANKS]))
    if len(ranks) > MAX_NAMED_RANKS:
        text += f" and {len(ranks) - MAX_NAMED_RANKS} more"
    return f"{noun} {text}"


def array_problem(kind: str, x: Array, op: str) -> Exception | None:
    """Return the error for an invalid array or operation, else None."""
    problem = hints.second_array_problem(kind, "an op", op) or memory_problem(kind, x)
    if not problem and kind in REDUCING:
        problem = op_problem(kind, op) or fold_problem(kind, x.dtype, op)
    if problem:
        return problem
    if not getattr(x.flags, "writeable", True):  # GPU memory is always writeable
        return ValueError(
            f"{kind} works in place: expected a writeable array, got a read-only one; pass "
            "out=, or first write x = x.copy()"
        )
    return None


def bucket_problem(
    call: CompressedCall, runs: Sequence[Array], residual: Array | None
) -> Exception | None:
    """Return the error for arrays that do not fit a compressed call, else None."""
    arrays = list(runs)
    lengths = call.lengths
    if residual is not None:
        arrays.append(residual)
        lengths = [*lengths, max(residual.size, call.extent)]
    if [x.size for x in arrays] != lengths:
        return ValueError(
            f"{call.form} expected arrays of the lengths {lengths}, got {[x.size for x in arrays]}"
        )
    xp = namespace(runs[0])
    f32 = np.dtype(np.float32)  # comparing with the scalar type would convert it for each array
    has_16_bits = xp is not np and runs[0].dtype in (bfloat16, np.float16)
    of_runs = runs[0].dtype if has_16_bits else f32
    for x in arrays:
        is_plain = isinstance(x, xp.ndarray) and (
            x.flags.carray if xp is np else x.flags.c_contiguous
        )
        if not is_plain or x.dtype != (f32 if x is residual else of_runs):
            return ValueError(
                f"{call.form} expected contiguous, writeable f32 arrays on one device, got "
                f"{x.dtype}{list(x.shape)}"
            )
    return None


def op_problem(kind: str, op: Any) -> Exception | None:
    """Return the error for an unknown operation, else None."""
    if isinstance(op, str) and op in OPERATIONS[1:]:
        return None
    shown = "of mpi4py" if type(op).__module__ == "mpi4py.MPI" else repr(op)
    unknown = ValueError(
        f"{kind}: unknown op {shown}; there are {', '.join(OPERATIONS[1:])}, and mpi4py's of "
        "these names"
    )
    return hints.second_array_problem(kind, "an op", op) or unknown


def fold_problem(kind: str, dtype: np.dtype, op: str) -> Exception | None:
    """Return the error for a dtype that a known operation does not support, else None."""
    if op in BIT_OPERATIONS and dtype.kind not in "biu":
        return TypeError(
            f"{kind} with op {op!r} expected integers or bools, got {dtype}; compare first, as in "
            "x != 0"
        )
    if dtype.kind == "c" and op in ("max", "min"):
        return TypeError(
            f'{kind} of {dtype} expected op "sum", "mean" or "prod", got {op!r}, which needs an '
            "order"
        )
    if dtype.kind == "b" and op in ("sum", "mean"):
        return TypeError(
            f'{kind} of bool expected op "max" (or) or "min" (and); to count, convert by '
            "x = x.astype(np.int64), or for a tensor x = x.long()"
        )
    if dtype not in FOLD_CODES and dtype.kind != "b":
        return TypeError(
            f"{kind} supports f16, bf16, f32, f64, complex64, complex128 and integers; got "
            f"{dtype}{_conversion_advice(dtype)}"
        )
    return None


def _conversion_advice(dtype: np.dtype) -> str:
    """Return advice for a dtype that cannot be reduced: the least lossy conversion, if any."""
    if not dtype.isnative and dtype.newbyteorder("=") in FOLD_CODES:
        return f": convert with x = x.astype(np.{dtype.name}) first, to this machine's byte order"
    if dtype.kind == "c":
        return ": convert with x = x.astype(np.complex128) first"
    if dtype.kind == "f" or np.can_cast(dtype, np.float64):
        return ": convert with x = x.astype(np.float64) first"
    return ""


def rows_problem(kind: str, x: Array, size: int) -> Exception | None:
    """Return the error for an alltoall or scatter without one row per rank, else None."""
    if kind in ("alltoall", "scatter") and (x.ndim == 0 or len(x) != size):
        rows = f"a row for each of {counted(size, 'rank')}"
        return ValueError(
            f"{kind} expected {rows}, got shape {x.shape}; reshape it, or for uneven parts call "
            "alltoallv"
        )
    return None


def chunk_problem(kind: str, x: Array) -> Exception | None:
    """Return the error for a reduce_scatter whose chunk would be a writeable copy, else None.

    cupy has no read-only arrays.
    """
    is_gpu_chunk = kind == "reduce_scatter" and namespace(x) is not np
    if is_gpu_chunk and x.ndim > 1 and not x.flags.c_contiguous:
        order = "in Fortran order" if is_fortran(x) else f"with strides {x.strides}"
        return ValueError(
            f"reduce_scatter expected a GPU array in C order, got shape {x.shape} {order}, whose "
            "chunk would be a copy that loses changes; pass out=, or first write x = x.flatten()"
        )
    return None


def type_problem(kind: str, x: Any) -> Exception | None:
    """Return the error for a value that is not an array of plain bytes, else None."""
    library = namespace(x)
    if not isinstance(x, library.ndarray):
        return _not_an_array_error(kind, x)
    if problem := subclass_problem(x):
        return TypeError(f"{kind} {problem}")
    if x.dtype.hasobject:
        return TypeError(
            f"{kind} moves bytes and cannot move Python objects (dtype {x.dtype}); use "
            "allgather_object"
        )
    return None


def memory_problem(kind: str, x: Array) -> Exception | None:
    """Return the error for an array that cannot be sent without a copy, else None."""
    if problem := type_problem(kind, x):
        return problem
    if not x.flags.c_contiguous and (kind in POSITIONAL or not x.flags.f_contiguous):
        return ValueError(
            f"{kind} works in place: expected a contiguous array, or a writeable view whose "
            f"elements do not overlap, got shape {x.shape} with strides {x.strides}; first write "
            "x = x.copy(), or for a tensor x = x.clone()"
        )
    return None


def _not_an_array_error(kind: str, x: Any) -> TypeError:
    """Return the error for a value that cannot be viewed as a numpy or cupy array."""
    name = f"{type(x).__module__}.{type(x).__qualname__}"
    obstacle = foreign.why_not_writable(x) if foreign.is_foreign(x) else ""
    if foreign.is_torch(x) and "sparse" in str(x.layout):
        obstacle = "it is sparse; write x = x.to_dense() first"
    elif foreign.is_torch(x) and (x.is_conj() or x.is_neg()):
        obstacle = "its conjugation or negation is pending; write x = x.clone() first"
    if foreign.is_on_gpu(x):
        return TypeError(
            f"{kind} expected a GPU array that cupy can write to, got {name}: {obstacle}"
        )
    reason = f", which numpy cannot write to ({obstacle})" if obstacle else ""
    can_be_copied = hasattr(x, "__array__") and obstacle in ("", foreign.NOT_WRITABLE)
    advice = "; pass y = np.array(x), which then holds the result" if can_be_copied else ""
    if not hasattr(x, "shape") and kind in OBJECT_CALLS:
        advice = f"; for Python values, use {OBJECT_CALLS[kind]}"
    if _is_mpi4py_buffer_spec(x):
        advice += (
            "; in place of mpi4py's [array, ...], pass the array itself, and any counts as an "
            "argument"
        )
    return TypeError(f"{kind} expected a numpy array, got {name}{reason}{advice}")


def _is_mpi4py_buffer_spec(x: Any) -> bool:
    """Return whether `x` looks like mpi4py's `[array, counts, datatype]`."""
    if not isinstance(x, (list, tuple)) or len(x) <= 1:
        return False
    return isinstance(x[0], np.ndarray) and not isinstance(x[-1], np.ndarray)


def reducible_copy(flat: Array, op: str) -> Array:
    """Return `flat` if the kernels can reduce it as it is, else an aligned numeric copy."""
    if op in LOGICAL:
        return flat.astype(bool).astype(np.uint8)
    if op and flat.dtype == bool:  # on 0 and 1, "max" is logical or, and "min" is logical and
        return flat.astype(np.int32)
    if op == "mean" and flat.dtype.kind in "iu" and flat.itemsize < 4:
        # so that the sum does not overflow
        return flat.astype(np.int64)
    if op and not getattr(flat.flags, "aligned", True):
        return flat.copy()
    return flat


def may_overflow(x: Array, size: int) -> bool:
    """Return whether the sum of `size` arrays of integers as large as these may overflow."""
    limit = np.iinfo(x.dtype).max // size
    return x.size > 0 and (int(x.min()) < -limit or int(x.max()) > limit)


def integer_mean_into(x: Array, size: int, sum_up: Callable[[Array], None]) -> None:
    """Replace x by its mean over `size` ranks, truncated toward zero.

    Quotients and remainders are summed separately, since the sum of x itself might overflow.
    `sum_up` sums an array over the ranks in place.
    """
    remainder = x.copy()  # `x % size` would be a scalar for a 0-d array
    remainder %= size
    x //= size
    sum_up(x)
    sum_up(remainder)
    x += remainder // size
    x += (x < 0) & (remainder % size > 0)  # from rounding down to rounding toward zero


def root_problem(kind: str, root: Any, size: int) -> Exception | None:
    """Return the error for an invalid root, else None."""
    if not is_integer(root) or not 0 <= root < size:
        not_a_rank = ValueError(
            f"{kind}: root {root!r} is not one of {counted(size, 'rank')}, 0 to {size - 1}"
        )
        return hints.second_array_problem(kind, "a root", root) or not_a_rank
    return None


def choice_problem(
    kind: str,
    root: Any,
    algorithm: Any,
    transport: Transport,
    in_memory: bool,
    on_gpu: bool = False,
) -> Exception | None:
    """Return the error for an invalid root or algorithm, else None.

    in_memory: whether the ranks share memory.
    """
    if problem := root_problem(kind, root, transport.size):
        return problem
    known: Sequence[str] = _ALGORITHMS_OF_ALL_KINDS
    if kind in NCCL_KINDS:
        known = ALGORITHM_NAMES if kind == "allreduce" else (*known, "nccl")
    if not isinstance(algorithm, str) or algorithm not in known:
        return ValueError(f"{kind}: unknown algorithm {algorithm!r}; there are {', '.join(known)}")
    if algorithm in ("mpi", "nccl") and is_encrypted(transport):
        return identity.refusal(f'algorithm="{algorithm}"', 'use "auto"')
    if algorithm == "nccl" and not on_gpu:
        return ValueError('algorithm="nccl" is for arrays on GPUs; use "auto"')
    if algorithm == "node" and not in_memory and transport.size > 1:
        return ValueError(
            'algorithm="node" needs ranks that share memory, and the native kernels; use "auto" '
            'or "ring"'
        )
    if algorithm == "mpi" and not hasattr(transport, "library_allreduce"):
        return ValueError(
            f'algorithm="mpi" needs MPI; this communicator runs on {type(transport).__name__}'
        )
    return None


def is_integer(value: Any) -> bool:
    """Return whether the value is a Python or numpy integer.

    Bools are not: as a rank they are a mistake.
    """
    return isinstance(value, (int, np.integer)) and not isinstance(value, bool)


def peer_problem(kind: str, peer: Any, lane: Any, rank: int, size: int) -> Exception | None:
    """Return the error for an invalid peer or lane, else None.

    Only `send` and `receive` accept this rank itself as the peer.
    """
    is_rank = is_integer(peer) and 0 <= peer < size
    if not is_rank or (peer == rank and kind not in ("send", "receive")):
        others = "there are no others" if size == 1 else f"the ranks are 0 to {size - 1}"
        return ValueError(
            f"{kind} expected the number of another rank, got {peer!r}; this is rank {rank} of "
            f"{size}, {others}"
        )
    if not is_integer(lane) or lane not in (0, 1):
        return ValueError(f"{kind} has lanes 0 and 1, got {lane!r}")
    return None


def split_problem(color: Any, order: Any) -> Exception | None:
    """Return the error for an invalid color or key, else None.

    A color is None, a bool, or a non-negative 32-bit integer.
    """
    is_bool = isinstance(color, (bool, np.bool_))
    is_in_range = is_integer(color) and 0 <= color < 1 << 31
    if not (color is None or is_bool or is_in_range):
        return ValueError(
            "split expected a color from 0 to 2**31 - 1, or None for a rank that joins no group, "
            f"got {color!r}"
        )
    if order is not None and not (is_integer(order) and -(1 << 31) <= order < 1 << 31):
        return ValueError(
            f"split expected an integer of 32 bits as key, or None for the rank, got {order!r}"
        )
    return None


def group_problem(ranks: Any, tag: Any, rank: int, size: int) -> Exception | None:
    """Return the error for invalid members or an invalid tag of a group, else None."""
    members = list(ranks) if isinstance(ranks, Sequence) else []
    are_ranks = all(is_integer(member) and 0 <= member < size for member in members)
    if not members or not are_ranks or len(set(members)) < len(members):
        return ValueError(f"group expected different ranks from 0 to {size - 1}, got {ranks!r}")
    if rank not in members:
        return ValueError(
            f"only its members call group, but rank {rank} is not among "
            f"{name_ranks([int(member) for member in members])}"
        )
    if not is_integer(tag) or not 0 <= tag < 1 << 15:
        return ValueError(f"group expected a tag from 0 to 32767, got {tag!r}")
    return None


def library_problem(xp: Any) -> Exception | None:
    """Return the error for an array library that is neither numpy nor cupy, else None."""
    name = getattr(xp, "__name__", None)
    if name in ("numpy", "cupy"):
        return None
    return TypeError(
        f"symmetric_empty expected numpy or cupy as xp, got {name or repr(xp)}; view the result "
        "by DLPack"
    )


def empty_problem(shape: Any, dtype: Any) -> Exception | None:
    """Return the error for an invalid shape or dtype of a symmetric array, else None."""
    try:
        numpy_dtype = np.dtype(dtype)
    except TypeError:
        return TypeError(f"symmetric_empty expected a dtype, got {dtype!r}")
    if numpy_dtype.hasobject or numpy_dtype.itemsize == 0 or numpy_dtype.subdtype is not None:
        return TypeError(
            "symmetric_empty makes arrays of numbers and other fixed bytes, got dtype "
            f"{numpy_dtype}"
        )
    is_sequence = isinstance(shape, Sequence) and not isinstance(shape, str)
    lengths = tuple(shape) if is_sequence else (shape,)
    if not all(is_integer(length) for length in lengths):
        return TypeError(f"symmetric_empty expected a shape of integers, got {shape!r}")
    is_negative = any(length < 0 for length in lengths)
    is_too_large = not is_negative and math.prod(lengths) * numpy_dtype.itemsize >= 1 << OFFSET_BITS
    if is_negative or is_too_large or len(lengths) > 32:
        return ValueError(
            f"symmetric_empty expected lengths from 0, less than 2**{OFFSET_BITS} bytes and 32 "
            f"dimensions at most, got {shape!r}"
        )
    return None
