"""PowerSGD: sends matrices as the two thin factors of a low-rank approximation.

The factors are found by one step of subspace iteration.

M is a gradient matrix (n, m), r the approximation rank. P = M Q (n, r) is averaged and
orthonormalized. Then Q = M^T P (m, r) is averaged, and P Q^T is the mean that all ranks get. Q
starts the next step, since the subspace changes little (warm start).

Source: Vogels, Karimireddy & Jaggi, arXiv:1905.13727. Here Cholesky QR in f64 orthonormalizes each
    P.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from itertools import pairwise
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.comm.base.protocols import Collectives
from hpcai.common.xp import Array, copy_into, namespace
from hpcai.ops import random, signature
from hpcai.ops.gpu.device import address
from hpcai.ops.gpu.low_rank_launches import LowRank
from hpcai.ops.shapes import describe_argument
from hpcai.ops.signature import takes
from hpcai.reduce.reducers.lengths import with_length_check
from hpcai.reduce.reducers.reducer import Reduced, Reducer, State

ArraySpec = tuple[int, tuple[int, ...]]
"""The start of an array in the flat array, and the array's shape."""

BLOCK_ELEMENTS = 1 << 16
"""Elements of a matrix that are processed at a time."""


class Factors(NamedTuple):
    """The state of `power_sgd` if it factors arrays of three or more axes.

    Stored states hold these field names, so they cannot change.

    Attributes:
        matrices: the Q's of the arrays with two axes.
        reshaped: the Q's of the arrays with more.
    """

    matrices: tuple[Array, ...]
    reshaped: tuple[Array, ...]


def matrix_shape(shape: tuple[int, ...]) -> tuple[int, int]:
    """Return the matrix with the smallest factors among the splits of `shape` between two axes.

    For most convolutions that separates the output channels, whether they come first or last.

    >>> matrix_shape((128, 64, 3, 3)), matrix_shape((3, 3, 64, 128))
    ((128, 576), (576, 128))
    """
    splits = [(prod(shape[:axis]), prod(shape[axis:])) for axis in range(1, len(shape))]
    return min(splits, key=sum)


def _factored(places: Sequence[ArraySpec], r: int) -> list[ArraySpec]:
    """Return, as matrices, the arrays that are larger than their factors."""
    matrices = [(start, matrix_shape(shape)) for start, shape in places]
    return [(start, shape) for start, shape in matrices if r * sum(shape) < prod(shape)]


def power_sgd(approximation_rank: int, places: Sequence[ArraySpec], seed: int = 0) -> Reducer:
    """Return a reducer that sends low-rank factors of matrices. It needs error feedback.

    It makes two all-reduces: one of all P's, and one of all Q's and the unfactored elements.

    Args:
        approximation_rank: r.
        places: the arrays in the flat array; matrices with r(n+m) < nm are sent as factors. An
            array of more axes, such as a convolution's, is reshaped to the squarest matrix.
        seed: the seed of the first Q's.
    State: the Q's, the same on all ranks; on a GPU they change in place.
    Cost: 8(P-1)/P bytes sent per rank for each of the r(n+m) elements of factors.
    """
    signature.require_counts(power_sgd, 1, approximation_rank=approximation_rank)
    random.check_seed(seed)
    r = int(approximation_rank)
    plain = _factored([(start, shape) for start, shape in places if len(shape) == 2], r)
    reshaped = _factored([(start, shape) for start, shape in places if len(shape) > 2], r)
    matrices = plain + reshaped
    row_counts = [shape[0] for _, shape in matrices]
    p_shapes = [(rows, r) for rows in row_counts]
    q_shapes = [(shape[1], r) for _, shape in matrices]
    matrix_starts = sorted(start for start, _ in matrices)
    matrix_ends = sorted(start + prod(shape) for start, shape in matrices)

    def init(x: Array) -> State:
        rng = random.generator(seed, x.size)
        qs = tuple(rng.normal(size=shape).astype(np.float32) for shape in q_shapes)
        return state_of(qs if namespace(x) is np else _make_adjacent(qs, q_shapes, namespace(x)))

    def state_of(qs: tuple[Array, ...]) -> State:
        return Factors(qs[: len(plain)], qs[len(plain) :]) if reshaped else qs

    def matrix_views(x: Array) -> list[Array]:
        return [x[start : start + prod(shape)].reshape(shape) for start, shape in matrices]

    def unfactored(n: int) -> list[slice]:
        """Return the slices before, between and after the matrices."""
        gaps = zip([0, *matrix_ends], [*matrix_starts, n], strict=True)
        return [slice(start, stop) for start, stop in gaps if start < stop]

    @cache
    def kernels_for(n: int) -> LowRank:
        """Return the GPU kernels for an array of n elements. Raises: ValueError if too short."""
        min_length = max([0, *matrix_ends])
        if min_length > n:
            raise ValueError(
                f"powersgd: expected an array of length {min_length} or more, the end of its "
                f"matrices, got {n}"
            )
        return LowRank(matrices, unfactored(n), r)

    def keep_on_gpu(x: Array, residual: Array, comm: Collectives, state: State) -> Reduced:
        """Do `keep` in the same few kernels for any number of matrices.

        The state changes in place: a state that was dropped could go back to another stream's pool
        before it has been read.
        """
        xp = namespace(x)
        kernels = kernels_for(x.size)
        state = _make_adjacent(state, q_shapes, xp)
        # The Q's are adjacent, so the kernels find all of them from the address of the first.
        previous_qs = state[0] if state else x[:0]

        ps = xp.empty(kernels.p_size, np.float32)
        kernels.left_factors(ps, residual, x, previous_qs)
        comm.allreduce(ps, "mean")
        ops.orthonormalize_into.trusted(ps.reshape(-1, r), row_counts)

        qs = xp.empty(kernels.q_size + kernels.tail_size, np.float32)
        kernels.right_factors(qs, residual, x, ps)
        comm.allreduce(qs, "mean")

        kernels.approximate(x, residual, ps, qs)
        kernels.keep_columns(previous_qs, qs)
        return Reduced(x, residual, state_of(state))

    @takes(x="f32 n", residual="f32 n", writes="x residual")
    def keep(x: Array, residual: Array, comm: Collectives, state: State) -> Reduced:
        """Replace x by the low-rank mean of x + residual, and leave the rest in `residual`.

        `state` holds the Q of each matrix from the previous step. Elements outside of the factored
        matrices are averaged exactly. Collective.
        """
        if reshaped:
            state = (*state.matrices, *state.reshaped)
        if namespace(x) is not np:
            return keep_on_gpu(x, residual, comm, state)
        xs = matrix_views(x)  # the gradient's matrices, and in the end their means
        ms = matrix_views(residual)  # gradient + residual, and in the end the new residual
        gaps = unfactored(x.size)
        for gap in gaps:
            residual[gap] += x[gap]

        # P = orthonormalize(mean(M Q))
        ps, flat = _allocate_factors(np, p_shapes)
        for X, M, Q, P in zip(xs, ms, state, ps, strict=True):
            for rows in _row_blocks(M):
                M[rows] += X[rows]
                np.matmul(M[rows], Q, out=P[rows])
        comm.allreduce(flat, "mean")
        ops.orthonormalize_into.trusted(flat.reshape(-1, r), row_counts)

        # Q = mean(M^T P). The unfactored elements travel at the tail of the same all-reduce.
        tail_size = sum(gap.stop - gap.start for gap in gaps)
        qs, flat = _allocate_factors(np, q_shapes, tail_size)
        for M, P, Q in zip(ms, ps, qs, strict=True):
            np.matmul(M.T, P, out=Q)
        tail = flat[flat.size - tail_size :]
        if gaps:
            np.concatenate([residual[gap] for gap in gaps], out=tail)
        comm.allreduce(flat, "mean")

        # The mean is P Q^T, and the rest of M stays in the residual.
        for X, M, P, Q in zip(xs, ms, ps, qs, strict=True):
            for rows in _row_blocks(M):
                np.matmul(P[rows], Q.T, out=X[rows])
                M[rows] -= X[rows]
        offset = 0
        for gap in gaps:
            length = gap.stop - gap.start
            x[gap] = tail[offset : offset + length]
            residual[gap] = 0
            offset += length

        # A column of Q that became zero keeps its old value, since a zero column would stay zero.
        next_qs = tuple(np.where(Q.any(0), Q, old_Q) for Q, old_Q in zip(qs, state, strict=True))
        return Reduced(x, residual, state_of(next_qs))

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        return keep(x, np.zeros_like(x), comm, state)

    return with_length_check(Reducer(f"powersgd:{r}", init, reduce, keep))


def _make_adjacent(
    factors: Sequence[Array], shapes: list[tuple[int, int]], xp: Any
) -> tuple[Array, ...]:
    """Return the factors adjacent in GPU memory. They are copied only if they are not yet."""
    expected = [(shape, np.float32) for shape in shapes]
    if [(factor.shape, factor.dtype) for factor in factors] != expected:
        got = [describe_argument(factor) for factor in factors]
        raise ValueError(
            f"powersgd: expected a state of f32 factors of the shapes {shapes}, got {got}; use "
            "the reducer's init"
        )
    are_adjacent = all(address(a) + a.nbytes == address(b) for a, b in pairwise(factors))
    are_usable = (namespace(factor) is xp and factor.flags.c_contiguous for factor in factors)
    if are_adjacent and all(are_usable):
        return tuple(factors)
    copies, _ = _allocate_factors(xp, shapes)
    for copy, factor in zip(copies, factors, strict=True):
        copy_into(copy, factor)
    return tuple(copies)


def _row_blocks(M: Array) -> list[slice]:
    """Return blocks of rows that stay in the cache from one operation to the next."""
    step = max(1, BLOCK_ELEMENTS // M.shape[1])
    return [slice(start, start + step) for start in range(0, len(M), step)]


def _allocate_factors(
    xp: Any, shapes: list[tuple[int, int]], extra: int = 0
) -> tuple[list[Array], Array]:
    """Return consecutive views of these shapes, and the flat array that holds them.

    The flat array ends with `extra` further elements.
    """
    flat = xp.empty(sum(map(prod, shapes)) + extra, np.float32)
    factors = []
    offset = 0
    for shape in shapes:
        factors.append(flat[offset : offset + prod(shape)].reshape(shape))
        offset += prod(shape)
    return factors, flat
