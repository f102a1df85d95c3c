"""Runs this rank's layers of a gpt on rows that continue many sequences at once.

A row is a token at a position of a sequence. It reads the keys and values of earlier positions from the paged KV cache, so each
token is computed once. Weights are packed for products with few rows. Tensor-parallel ranks split heads, hidden units and columns
as in training, but each has all rows: with few rows, one all-reduce after each branch is cheaper than a scatter and a gather.

A row gets the same bits whichever rows it is batched with: see ops/packed.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array
from hpcai.inference.model import Restored
from hpcai.inference.predictor import gather_columns
from hpcai.nn import memory
from hpcai.nn.layers import Multiply, Params
from hpcai.ops.packed import PAGE, padded

F32 = np.float32
MAX_INLINE_BYTES = 8192
"""An all-reduce of up to this many bytes needs only one synchronization. Larger arrays are summed in symmetric memory."""


class TokenBatch(NamedTuple):
    """The input of a forward pass: for each row its token, the slot of its sequence and its position in the sequence.

    ends: the rows for which a next token is sampled. tables: (slots, pages of a context), the pages of each slot's sequence.
    """

    tokens: Array
    slots: Array
    positions: Array
    ends: Array
    tables: Array


class PackedLinear(NamedTuple):
    """A linear layer: the function that multiplies rows with its matrix, and its bias."""

    multiply: Multiply
    bias: Array | None = None

    def __call__(self, x: Array) -> Array:
        """Return x times the matrix, plus the bias."""
        return self.multiply(x, self.bias)


class ResidualBranch(NamedTuple):
    """A residual branch: a norm, two products, and between them attention, or GELU with the bias `inner`.

    keys, values: the KV cache of an attention branch; None for an MLP branch.
    """

    norm: Params
    first: PackedLinear
    second: PackedLinear
    inner: Array | None = None
    keys: Array | None = None
    values: Array | None = None


class ModelRunner:
    """Computes rows on this rank's layers. pages: of the KV cache, 16 positions each."""

    def __init__(self, restored: Restored, pages: int):
        self.tp, self.tanh_gelu = restored.mesh.tp, restored.identity.get("gelu") == "tanh"
        layers = {layer.name: params for layer, params in zip(restored.model.layers, restored.params, strict=True)}
        params = {name: {key: _as_f32(x) for key, x in arrays.items()} for name, arrays in layers.items() if arrays}
        self.embedding, self.norm = _copy_params(params.get("embedding", {})), _copy_params(params.get("head/norm", {}))
        branches = [name.rpartition("/")[0] for name in params if name.endswith(("/qkv", "/up"))]
        heads = restored.identity["heads"] // self.tp.size
        weights = iter(_pack(_matrices(params, branches)))
        self.branches = [_build_branch(name, params, weights, heads, pages, self.tp) for name in branches]
        self.head = PackedLinear(next(weights)) if "head" in params else None
        self._symmetric = np.empty(0, F32)
        self._normalised, self._moments = np.empty((0, 0), F32), (np.empty(0, F32), np.empty(0, F32))

    def embed(self, rows: TokenBatch) -> Array:
        """Return the first layer's activations."""
        table, position_table = self.embedding["token"], self.embedding["position"]
        x = ops.embed_into(
            memory.empty((len(rows.tokens), position_table.shape[1]), F32), rows.tokens, table, self.tp.rank * len(table)
        )
        if self.tp.rank == 0:
            x += position_table[rows.positions]
        return self.tp.allreduce(x) if self.tp.size > 1 else x

    def run(self, x: Array, rows: TokenBatch) -> Array:
        """Add the branches to x in place, and return x."""
        for branch in self.branches:
            y = branch.first(self._layer_norm(x, branch.norm))
            if branch.keys is None:
                ops.bias_gelu_into.unchecked(y, memory.empty(y.shape, F32), branch.inner, self.tanh_gelu)
            else:
                y = self._attend(y, branch, rows)
            ops.fold_into.unchecked(x, self._allreduce(branch.second(y)), "sum")
        return x

    def score(self, x: Array, rows: TokenBatch) -> Array:
        """Return the scores of all tokens after each row of `ends`, (ends, tokens)."""
        assert self.head is not None
        return gather_columns(self.tp, self.head(self._layer_norm(x[rows.ends], self.norm)))

    def _attend(self, x: Array, branch: ResidualBranch, rows: TokenBatch) -> Array:
        y = memory.empty((len(x), x.shape[1] // 3), F32)
        return ops.paged_attention_into.unchecked(y, branch.keys, branch.values, x, rows.slots, rows.positions, rows.tables)

    def _layer_norm(self, x: Array, norm: Params) -> Array:
        """Return the normalised x. The buffers are reused, since steps on the same sequences have the same number of rows."""
        if self._normalised.shape != x.shape:
            self._normalised, self._moments = memory.empty(x.shape, F32), (np.empty(len(x), F32), np.empty(len(x), F32))
        return ops.layer_norm_into.unchecked(self._normalised, *self._moments, x, norm["weight"], norm.get("bias"))

    def _allreduce(self, x: Array) -> Array:
        """Return the sum of the ranks' x."""
        if self.tp.size == 1:
            return x
        if x.nbytes <= MAX_INLINE_BYTES:
            return self.tp.allreduce(x)
        if self._symmetric.size < x.size:
            self._symmetric = self.tp.symmetric_empty(x.size)
        summands = self._symmetric[: x.size].reshape(x.shape)
        summands[...] = x
        return self.tp.allreduce(summands)


def _copy_params(params: Params) -> Params:
    """Return copies, so that the memory of the restored parameters can be freed."""
    return {key: x.copy() for key, x in params.items()}


def _as_f32(x: Any) -> Any:
    """Return a parameter in f32. A matrix that is a function is returned unchanged."""
    return x if callable(x) else np.asarray(x, F32)


def _matrices(params: dict[str, Params], branches: Iterable[str]) -> list[Any]:
    """Return the matrices of products in the order of their use, each (inputs, outputs) or a function."""
    matrices = []
    for name in branches:
        first, second = ("qkv", "out") if f"{name}/qkv" in params else ("up", "down")
        matrices += [_transpose(params[f"{name}/{first}"]["weight"]), params[f"{name}/{second}"]["weight"]]
    return matrices + ([_transpose(params["head"]["token"])] if "head" in params else [])


def _transpose(weight: Any) -> Any:
    return weight if callable(weight) else weight.T


def _pack(weights: list[Any]) -> list[Multiply]:
    """Return a multiply function for each matrix. The matrices are packed into one buffer that begins at a cache line."""
    arrays = [weight for weight in weights if not callable(weight)]
    sizes = [k * padded(n) for k, n in (weight.shape for weight in arrays)]
    ends = np.cumsum(sizes, dtype=np.int64)
    flat = memory.empty((sum(sizes),), F32)
    parts = (ops.pack_into(flat[end - size : end], weight) for weight, size, end in zip(arrays, sizes, ends, strict=True))
    return [weight if callable(weight) else _packed_multiply(next(parts), weight.shape[1]) for weight in weights]


def _packed_multiply(packed: Array, columns: int) -> Multiply:
    def multiply(x: Array, bias: Array | None) -> Array:
        return ops.packed_product_into.unchecked(memory.empty((len(x), columns), F32), x, packed, bias)

    return multiply


def _build_branch(name: str, params: dict[str, Params], weights, heads: int, pages: int, tp: Communicator) -> ResidualBranch:
    attends = f"{name}/qkv" in params
    norm = _copy_params(params[f"{name}/norm"])
    first, second = (params[f"{name}/{layer}"]["bias"].copy() for layer in (("qkv", "out") if attends else ("up", "down")))
    products = PackedLinear(next(weights), first if attends else None), PackedLinear(next(weights), second)
    if tp.rank > 0:
        products = products[0], products[1]._replace(bias=None)  # rank 0 adds the bias, so that the sum has it once
    if not attends:
        return ResidualBranch(norm, *products, inner=first)
    head_width = len(first) // (3 * heads)
    keys, values = (
        memory.empty((pages, heads, head_width, PAGE), F32),
        memory.empty((pages, heads, PAGE, padded(head_width)), F32),
    )
    return ResidualBranch(norm, *products, keys=keys, values=values)
