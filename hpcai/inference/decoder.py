"""Runs this rank's layers of a language model on rows that continue many sequences at once.

A row is a token at a position of a sequence. It reads the keys and values of earlier positions from
the paged KV cache, so each token is computed once. Weights are packed for products with few rows.
Tensor-parallel ranks split heads, hidden units and columns as in training, but each has all rows:
with few rows, one all-reduce after each branch is cheaper than a scatter and a gather.

For each number of rows the layers become a list of bound calls on fixed buffers, which later steps
repeat. A row gets the same bits whichever rows it is batched with. See ops/generation.py for both.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from math import prod, sqrt
from typing import NamedTuple

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array, bfloat16
from hpcai.errors import UsageError
from hpcai.inference import weights
from hpcai.inference.model import Restored
from hpcai.inference.weights import PackedLinear
from hpcai.nn import memory
from hpcai.nn.grouped import Heads
from hpcai.nn.layers import Layer, Params
from hpcai.ops import generation
from hpcai.ops.generation import Call
from hpcai.ops.packed import PAGE, padded

F32 = np.float32
MAX_INLINE_BYTES = 8192
"""An all-reduce of up to this many bytes needs only one synchronization.

Larger arrays are summed in symmetric memory.
"""

MAX_PLANS = 64
"""The numbers of rows whose calls are kept."""


class TokenBatch(NamedTuple):
    """The input of a forward pass: for each row its token, the slot of its sequence and its
    position in the sequence.

    ends: the rows for which a next token is sampled. tables: (slots, pages of a context), the pages
    of each slot's sequence.
    """

    tokens: Array
    slots: Array
    positions: Array
    ends: Array
    tables: Array


class ResidualBranch(NamedTuple):
    """A residual branch: a norm, two products, and between them attention, a gate, or GELU with the
    bias `inner`.

    keys, values: the KV cache of an attention branch; None for an MLP branch. heads: of
    grouped-query attention; head_norms: the weights of the norms of its queries and keys.
    post_norm: ends the branch, if it has weights.
    """

    norm: Params
    first: PackedLinear
    second: PackedLinear
    post_norm: Params
    inner: Array | None = None
    keys: Array | None = None
    values: Array | None = None
    heads: Heads | None = None
    head_norms: Array | None = None


class _Buffers(NamedTuple):
    """The arrays that bound calls work on, for `len(x)` rows.

    wide, narrow: before and after attention or a gate; flat.

    summands, symmetric: a branch's output, small or large. angles: by the id of a Rotary.
    """

    x: Array
    normalised: Array
    moments: Array
    wide: Array
    narrow: Array
    summands: Array
    symmetric: Array
    slots: Array
    positions: Array
    angles: dict[int, Array]


class ModelRunner:
    """Computes rows on this rank's layers.

    pages: of the KV cache, 16 positions each. quantize: see weights.BITS.

    Its construction is collective.
    Raises: CheckpointError; UsageError if the weights cannot be quantized so.
    """

    def __init__(self, restored: Restored, pages: int, quantize: str = ""):
        described = restored.described
        self._bits = weights.bits_of(quantize)
        if quantize and described.quantized:
            raise UsageError(
                f"{restored.path} is quantized already, to {described.quantized}; leave out "
                "--quantize"
            )
        model = described.transformer
        self.tp = restored.mesh.tp
        self.tanh_gelu = model.gelu == "tanh"
        self._width = model.width
        self._style = model.architecture
        self._gated = model.family == "llama"
        self._layers = {
            layer.name: (layer, params)
            for layer, params in zip(restored.model.layers, restored.params, strict=True)
        }
        tokens = model.tokens
        self._token_ranges = [
            range(r * tokens // self.tp.size, (r + 1) * tokens // self.tp.size)
            for r in range(self.tp.size)
        ]
        # of the embedding, and of grouped-query attention's cache
        self._kept = np.dtype(bfloat16 if quantize else F32)
        restored.mesh.world.on_all(lambda: self._load(pages, model.heads // self.tp.size))
        self._rotaries = {
            id(branch.heads.rotary): branch.heads.rotary for branch in self.branches if branch.heads
        }
        self._plans: dict[int, list[Call]] = {}
        self._buffers = self._allocate(1)
        self._tables = np.empty(0)
        self._gathered = np.empty(0, F32)

    def embed(self, rows: TokenBatch) -> Array:
        """Return the first layer's activations."""
        table = self.embedding["token"]
        own = rows.tokens - self._token_ranges[self.tp.rank].start
        x: Array = table.take(own, 0, mode="clip").astype(F32, copy=False)
        if self.tp.size > 1:
            x[(own < 0) | (own >= len(table))] = 0
        if self.tp.rank == 0 and "position" in self.embedding:
            x += self.embedding["position"][rows.positions]
        if self._style.embedding_scale != 1:
            x *= self._style.embedding_scale
        return self.tp.allreduce(x) if self.tp.size > 1 else x

    def run(self, x: Array, rows: TokenBatch) -> Array:
        """Add the branches to x in place, and return x."""
        count = len(x)
        if count > len(self._buffers.x):
            self._plans, self._buffers = {}, self._allocate(1 << (count - 1).bit_length())
        if rows.tables is not self._tables or len(self._plans) > MAX_PLANS:
            self._plans = {}
            self._tables = rows.tables
        if count not in self._plans:
            self._plans[count] = [
                call for branch in self.branches for call in self._bind(branch, count)
            ]
        buffers = self._buffers
        buffers.x[:count], buffers.slots[:count], buffers.positions[:count] = (
            x,
            rows.slots,
            rows.positions,
        )
        for key, rotary in self._rotaries.items():
            buffers.angles[key][:count, 0], buffers.angles[key][:count, 1] = rotary.at(
                rows.positions
            )
        for call in self._plans[count]:
            call()
        x[...] = buffers.x[:count]
        return x

    def score(self, x: Array, rows: TokenBatch) -> Array:
        """Return the scores of all tokens after each row of `ends`, (ends, tokens)."""
        assert self.head is not None
        last = x[rows.ends]
        normalised = self._buffers.normalised[: len(rows.ends)]
        self._bind_norm(normalised, last, self.norm)()
        scores = memory.empty((len(last), self._token_ranges[-1].stop), F32)
        if self.tp.size == 1:
            self.head.bind(scores, normalised)()
        else:
            size = len(last) * max(map(len, self._token_ranges))
            if self._gathered.size < self.tp.size * size:
                self._gathered = self.tp.symmetric_empty(
                    1 << (self.tp.size * size - 1).bit_length()
                )
            flat = self._gathered[: self.tp.size * size].reshape(self.tp.size, size)
            parts = [
                _front(part, len(last), len(tokens))
                for part, tokens in zip(flat, self._token_ranges, strict=True)
            ]
            self.head.bind(parts[self.tp.rank], normalised)()
            self.tp.allgather(flat)
            np.concatenate(parts, 1, out=scores)
        cap = self._style.logit_cap
        return cap * np.tanh(scores / cap) if cap else scores

    # Building the layers.

    def _load(self, pages: int, gpt_heads: int) -> None:
        """Copy and pack the parameters.

        Raises: CheckpointError if a lazy parameter cannot be read.
        """
        self.embedding = {
            key: np.array(x, self._kept) for key, x in self._params("embedding").items()
        }
        self.norm = self._norm("head/norm")
        names = [name.rpartition("/")[0] for name in self._layers if name.endswith(("/qkv", "/up"))]
        branches = [self._branch(name, pages, gpt_heads) for name in names]
        head = (
            [self._linear("head", max(self._bits, weights.HEAD_BITS))]
            if "head" in self._layers
            else []
        )
        linears = weights.pack(
            [linear for branch in branches for linear in (branch.first, branch.second)] + head
        )
        self.branches = [
            branch._replace(first=linears[2 * i], second=linears[2 * i + 1])
            for i, branch in enumerate(branches)
        ]
        self.head = linears[-1] if head else None
        self.weight_bytes = sum(getattr(linear.weight, "nbytes", 0) for linear in linears)
        self._layers.clear()  # so that the memory of the restored parameters can be freed

    def _params(self, name: str) -> Params:
        return self._layers[name][1] if name in self._layers else {}

    def _norm(self, name: str) -> Params:
        """Return copies of a norm's parameters, with the offset of its weights added; nothing if
        the model has no such norm.
        """
        offset = F32(self._style.norm_offset)
        return {
            key: np.array(x, F32) + offset if offset else np.array(x, F32)
            for key, x in self._params(name).items()
        }

    def _linear(self, name: str, bits: int, adds_bias: bool = True) -> PackedLinear:
        """Return a product whose matrix is not packed yet."""
        layer: Layer = self._layers[name][0]
        params = self._params(name)
        shape = layer.parameters[layer.matrix].shape
        weight = params[layer.matrix]
        (inputs, outputs) = shape[::-1] if layer.transposed else shape
        bias = np.array(params["bias"], F32) if adds_bias and "bias" in params else None
        return PackedLinear(
            weight.T if layer.transposed and not callable(weight) else weight,
            bits,
            inputs,
            outputs,
            bias,
        )

    def _branch(self, name: str, pages: int, gpt_heads: int) -> ResidualBranch:
        attends = f"{name}/qkv" in self._layers
        first = self._linear(f"{name}/{'qkv' if attends else 'up'}", self._bits)
        # the sum has one bias
        second = self._linear(
            f"{name}/{'out' if attends else 'down'}", self._bits, self.tp.rank == 0
        )
        branch = ResidualBranch(
            self._norm(f"{name}/norm"), first, second, self._norm(f"{name}/post_norm")
        )
        if not attends:
            return (
                branch
                if self._gated
                else branch._replace(first=first._replace(bias=None), inner=first.bias)
            )
        heads: Heads | None = (
            self._layers[f"{name}/heads"][0].settings["heads"] if self._gated else None
        )
        count, width, dtype = (
            (heads.kv_heads, heads.width, self._kept)
            if heads
            else (gpt_heads, second.inputs // gpt_heads, F32)
        )
        norms = self._norm(f"{name}/head_norm")
        return branch._replace(
            keys=memory.empty((pages, count, width, PAGE), dtype),
            values=memory.empty((pages, count, PAGE, padded(width)), dtype),
            heads=heads,
            head_norms=np.stack([norms["query"], norms["key"]]) if norms else None,
        )

    # Binding the calls.

    def _allocate(self, rows: int) -> _Buffers:
        """Return buffers for so many rows. Collective over the tensor-parallel ranks."""
        x, normalised, summands = (memory.empty((rows, self._width), F32) for _ in range(3))
        wide = memory.empty(
            (rows * max((branch.first.outputs for branch in self.branches), default=0),), F32
        )
        narrow = memory.empty(
            (rows * max((branch.second.inputs for branch in self.branches), default=0),), F32
        )
        shared = self.tp.size > 1 and x.nbytes > MAX_INLINE_BYTES
        symmetric = self.tp.symmetric_empty(x.size).reshape(x.shape) if shared else summands
        angles = {
            key: np.empty((rows, 2, len(rotary.frequencies)), F32)
            for key, rotary in self._rotaries.items()
        }
        slots, positions = np.empty((2, rows), np.int64)
        return _Buffers(
            x,
            normalised,
            np.empty((2, rows), F32),
            wide,
            narrow,
            summands,
            symmetric,
            slots,
            positions,
            angles,
        )

    def _bind(self, branch: ResidualBranch, rows: int) -> Iterator[Call]:
        """Yield the calls that add a branch to the first rows of the buffer x."""
        buffers = self._buffers
        x = buffers.x[:rows]
        normalised = buffers.normalised[:rows]
        wide = _front(buffers.wide, rows, branch.first.outputs)
        narrow = _front(buffers.narrow, rows, branch.second.inputs)
        out = (buffers.summands if x.nbytes <= MAX_INLINE_BYTES else buffers.symmetric)[:rows]
        yield self._bind_norm(normalised, x, branch.norm)
        yield branch.first.bind(wide, normalised)
        if branch.inner is None:
            attends = branch.keys is not None
            yield (
                self._bind_attention(narrow, wide, branch)
                if attends
                else generation.bind_gate(narrow, wide, self._style.gelu)
            )
            yield branch.second.bind(out, narrow)
        else:
            yield partial(ops.bias_gelu_into.unchecked, wide, narrow, branch.inner, self.tanh_gelu)
            yield branch.second.bind(out, wide)
        if self.tp.size > 1:
            yield partial(self.tp.allreduce, out)
        if branch.post_norm:
            yield self._bind_norm(normalised, out, branch.post_norm)
        yield generation.bind_add(x, normalised if branch.post_norm else out)

    def _bind_norm(self, y: Array, x: Array, norm: Params) -> Call:
        mean, inverse = self._buffers.moments[:, : len(x)]
        return generation.bind_norm(
            y, mean, inverse, x, norm["weight"], norm.get("bias"), self._style.epsilon
        )

    def _bind_attention(self, y: Array, x: Array, branch: ResidualBranch) -> Call:
        buffers = self._buffers
        heads = branch.heads
        rows = len(x)
        cache = (branch.keys, branch.values)
        places = (buffers.slots[:rows], buffers.positions[:rows], self._tables)
        if heads is None:
            return partial(ops.paged_attention_into.unchecked, y, *cache, x, *places)
        angles = buffers.angles[id(heads.rotary)][:rows]
        settings = heads.scale / sqrt(heads.width), heads.window, heads.cap, self._style.epsilon
        return generation.bind_grouped_attention(
            y, *cache, heads.grouped(x), *places, angles, branch.head_norms, *settings
        )


def _front(flat: Array, *shape: int) -> Array:
    """Return the beginning of a flat buffer in this shape."""
    return flat[: prod(shape)].reshape(shape)
