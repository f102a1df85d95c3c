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
from hpcai.comm import READING, WorkGroup
from hpcai.common import progress
from hpcai.common.xp import Array, bfloat16
from hpcai.errors import UsageError
from hpcai.nn import memory
from hpcai.nn.grouped import Heads
from hpcai.nn.layers import Params
from hpcai.ops import generation
from hpcai.ops.generation import Call
from hpcai.ops.packed import PAGE, padded
from hpcai.tools.inference import weights
from hpcai.tools.inference.model import Restored
from hpcai.tools.inference.weights import PackedLinear

F32 = np.float32
MAX_INLINE_BYTES = 8192
"""An all-reduce of up to this many bytes needs only one synchronization.

Larger arrays are summed in symmetric memory.
"""

MAX_PLANS = 64
"""The maximum number of batch sizes whose lists of calls are cached."""


class TokenBatch(NamedTuple):
    """The input of a forward pass, with one token a row.

    Attributes:
        tokens: of each row.
        slots: of each row's sequence.
        positions: of each row in its sequence.
        sample_rows: the rows after which a next token is sampled.
        block_tables: (slots, pages of a context), the KV cache's pages of each slot's sequence.
    """

    tokens: Array
    slots: Array
    positions: Array
    sample_rows: Array
    block_tables: Array


class ResidualBranch(NamedTuple):
    """A residual branch: a norm and two linear layers, with attention, a gate or GELU between them.

    Attributes:
        norm: the parameters of the norm at its start.
        first: the qkv or up projection.
        second: the output or down projection.
        post_norm: the parameters of a norm at its end; empty if there is none.
        inner: the bias of `first`, if GELU follows it: one kernel applies both.
        keys: the KV cache of an attention branch; None for an MLP branch.
        values: likewise.
        heads: the settings of grouped-query attention.
        head_norms: the weights of the norms of its queries and keys.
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

    Attributes:
        x: the residual stream.
        normalized: the output of a norm.
        moments: a norm's mean and inverse standard deviation of each row.
        wide: the input of attention or a gate, flat.
        narrow: its output, flat.
        summands: a branch's output, if it is small.
        symmetric: a branch's output, if it is large enough for an all-reduce in symmetric memory.
        slots: as in TokenBatch.
        positions: as in TokenBatch.
        angles: the cosines and sines of each row, by the id of a Rotary.
    """

    x: Array
    normalized: Array
    moments: Array
    wide: Array
    narrow: Array
    summands: Array
    symmetric: Array
    slots: Array
    positions: Array
    angles: dict[int, Array]


class ModelRunner:
    """Runs batches of tokens through this rank's layers. Its construction is collective.

    Args:
        restored: a language model.
        pages: of the KV cache, 16 positions each.
        quantize: a key of weights.BITS, or "".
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
        self._architecture = model.architecture
        self._is_llama = model.family == "llama"
        self._layers = {
            layer.name: (layer, params)
            for layer, params in zip(restored.model.layers, restored.params, strict=True)
        }
        vocabulary = model.tokens
        self._token_ranges = [
            range(rank * vocabulary // self.tp.size, (rank + 1) * vocabulary // self.tp.size)
            for rank in range(self.tp.size)
        ]
        # For the embedding, and for the KV cache of grouped-query attention.
        self._storage_dtype = np.dtype(bfloat16 if quantize else F32)
        load = partial(self._load, pages, model.heads // self.tp.size)
        WorkGroup(restored.mesh.world).on_all(load, READING)
        self._rotaries = {
            id(branch.heads.rotary): branch.heads.rotary for branch in self.branches if branch.heads
        }
        self._plans: dict[int, list[Call]] = {}
        self._buffers = self._allocate(1)
        self._block_tables = np.empty(0)
        self._gathered = np.empty(0, F32)

    def embed(self, rows: TokenBatch) -> Array:
        """Return the first layer's activations."""
        table = self.embedding["token"]
        local_ids = rows.tokens - self._token_ranges[self.tp.rank].start
        x: Array = table.take(local_ids, 0, mode="clip").astype(F32, copy=False)
        if self.tp.size > 1:
            x[(local_ids < 0) | (local_ids >= len(table))] = 0  # other ranks have these tokens
        if self.tp.rank == 0 and "position" in self.embedding:
            x += self.embedding["position"][rows.positions]
        if self._architecture.embedding_scale != 1:
            x *= self._architecture.embedding_scale
        return self.tp.allreduce(x, out=x) if self.tp.size > 1 else x

    def run(self, x: Array, rows: TokenBatch) -> Array:
        """Run this rank's layers on the activations x of `rows`, in place, and return x.

        The layers are a list of calls bound to fixed buffers, cached for each number of rows.
        """
        row_count = len(x)
        if row_count > len(self._buffers.x):
            self._plans = {}
            self._buffers = self._allocate(_next_power_of_two(row_count))
        # Bound calls refer to the block tables.
        if rows.block_tables is not self._block_tables or len(self._plans) > MAX_PLANS:
            self._plans = {}
            self._block_tables = rows.block_tables
        if row_count not in self._plans:
            self._plans[row_count] = [
                call for branch in self.branches for call in self._bind(branch, row_count)
            ]
        buffers = self._buffers
        buffers.x[:row_count] = x
        buffers.slots[:row_count] = rows.slots
        buffers.positions[:row_count] = rows.positions
        for key, rotary in self._rotaries.items():
            cos, sin = rotary.at(rows.positions)
            buffers.angles[key][:row_count, 0] = cos
            buffers.angles[key][:row_count, 1] = sin
        for call in self._plans[row_count]:
            call()
            progress.note_layer()
        x[...] = buffers.x[:row_count]
        return x

    def compute_logits(self, x: Array, rows: TokenBatch) -> Array:
        """Return the logits after each row of `sample_rows`, (sample rows, vocabulary)."""
        assert self.head is not None
        hidden = x[rows.sample_rows]
        row_count = len(hidden)
        normalized = self._buffers.normalized[:row_count]
        self._bind_norm(normalized, hidden, self.norm)()
        logits = memory.empty((row_count, self._token_ranges[-1].stop), F32)
        if self.tp.size == 1:
            self.head.bind(logits, normalized)()
        else:
            # Each rank computes the logits of its tokens, into its row of an all-gather.
            rank_size = row_count * max(map(len, self._token_ranges))
            total_size = self.tp.size * rank_size
            if self._gathered.size < total_size:
                self._gathered = self.tp.symmetric_empty(_next_power_of_two(total_size))
            gathered = self._gathered[:total_size].reshape(self.tp.size, rank_size)
            parts = [
                _front(part, row_count, len(tokens))
                for part, tokens in zip(gathered, self._token_ranges, strict=True)
            ]
            self.head.bind(parts[self.tp.rank], normalized)()
            self.tp.allgather(gathered)
            np.concatenate(parts, 1, out=logits)
        cap = self._architecture.logit_cap
        return cap * np.tanh(logits / cap) if cap else logits

    # Building the layers.

    def _load(self, pages: int, gpt_heads: int) -> None:
        """Copy and pack the parameters.

        Raises: CheckpointError if a lazy parameter cannot be read.
        """
        self.embedding = {
            key: np.array(x, self._storage_dtype) for key, x in self._params("embedding").items()
        }
        self.norm = self._norm("head/norm")
        names = [name.rpartition("/")[0] for name in self._layers if name.endswith(("/qkv", "/up"))]
        branches = [self._branch(name, pages, gpt_heads) for name in names]

        # All matrices are packed into one buffer, in the order of their use.
        linears = [linear for branch in branches for linear in (branch.first, branch.second)]
        has_head = "head" in self._layers
        if has_head:
            linears.append(self._linear("head", max(self._bits, weights.HEAD_BITS)))
        packed = weights.pack(linears)
        self.branches = [
            branch._replace(first=packed[2 * i], second=packed[2 * i + 1])
            for i, branch in enumerate(branches)
        ]
        self.head = packed[-1] if has_head else None
        self.weight_bytes = sum(getattr(linear.weight, "nbytes", 0) for linear in packed)
        self._layers.clear()  # so that the memory of the restored parameters can be freed

    def _params(self, name: str) -> Params:
        """Return a layer's parameters by name; {} if this rank lacks the layer."""
        if name not in self._layers:
            return {}
        _, params = self._layers[name]
        return params

    def _norm(self, name: str) -> Params:
        """Return copies of a norm's parameters, plus the model's offset; {} if there is none."""
        offset = F32(self._architecture.norm_offset)
        params = {key: np.array(x, F32) for key, x in self._params(name).items()}
        if offset:
            params = {key: x + offset for key, x in params.items()}
        return params

    def _linear(self, name: str, bits: int, adds_bias: bool = True) -> PackedLinear:
        """Return a linear layer whose matrix is not packed yet."""
        layer, params = self._layers[name]
        shape = layer.parameters[layer.matrix].shape
        inputs, outputs = shape[::-1] if layer.transposed else shape
        weight = params[layer.matrix]
        if layer.transposed and not callable(weight):
            weight = weight.T
        bias = np.array(params["bias"], F32) if adds_bias and "bias" in params else None
        return PackedLinear(weight, bits, inputs, outputs, bias)

    def _branch(self, name: str, pages: int, gpt_heads: int) -> ResidualBranch:
        """Return a branch whose matrices are not packed yet, with its KV cache."""
        is_attention = f"{name}/qkv" in self._layers
        in_name, out_name = ("qkv", "out") if is_attention else ("up", "down")
        in_projection = self._linear(f"{name}/{in_name}", self._bits)
        # The ranks' outputs are summed, so only one adds the bias.
        out_projection = self._linear(f"{name}/{out_name}", self._bits, adds_bias=self.tp.rank == 0)
        norm = self._norm(f"{name}/norm")
        post_norm = self._norm(f"{name}/post_norm")
        branch = ResidualBranch(norm, in_projection, out_projection, post_norm)
        if not is_attention:
            if self._is_llama:
                return branch
            # The GELU kernel adds the first layer's bias, so the layer itself must not.
            return branch._replace(
                first=in_projection._replace(bias=None), inner=in_projection.bias
            )

        heads: Heads | None = None
        if self._is_llama:
            heads_layer, _ = self._layers[f"{name}/heads"]
            heads = heads_layer.settings["heads"]
        if heads:
            kv_heads = heads.kv_heads
            head_width = heads.width
            dtype = self._storage_dtype
        else:
            kv_heads = gpt_heads
            head_width = out_projection.inputs // gpt_heads
            dtype = np.dtype(F32)
        norms = self._norm(f"{name}/head_norm")
        return branch._replace(
            keys=memory.empty((pages, kv_heads, head_width, PAGE), dtype),
            values=memory.empty((pages, kv_heads, PAGE, padded(head_width)), dtype),
            heads=heads,
            head_norms=np.stack([norms["query"], norms["key"]]) if norms else None,
        )

    # Binding the calls.

    def _allocate(self, rows: int) -> _Buffers:
        """Return buffers for `rows` rows. Collective over the tensor-parallel ranks."""
        x = memory.empty((rows, self._width), F32)
        normalized = memory.empty((rows, self._width), F32)
        summands = memory.empty((rows, self._width), F32)
        max_wide = max((branch.first.outputs for branch in self.branches), default=0)
        max_narrow = max((branch.second.inputs for branch in self.branches), default=0)
        wide = memory.empty((rows * max_wide,), F32)
        narrow = memory.empty((rows * max_narrow,), F32)
        symmetric = summands
        if self.tp.size > 1 and x.nbytes > MAX_INLINE_BYTES:
            symmetric = self.tp.symmetric_empty(x.size).reshape(x.shape)
        angles = {
            key: np.empty((rows, 2, len(rotary.frequencies)), F32)
            for key, rotary in self._rotaries.items()
        }
        slots, positions = np.empty((2, rows), np.int64)
        moments = np.empty((2, rows), F32)
        return _Buffers(
            x, normalized, moments, wide, narrow, summands, symmetric, slots, positions, angles
        )

    def _bind(self, branch: ResidualBranch, rows: int) -> Iterator[Call]:
        """Yield the calls that add a branch to the first rows of the buffer x."""
        buffers = self._buffers
        x = buffers.x[:rows]
        normalized = buffers.normalized[:rows]
        wide = _front(buffers.wide, rows, branch.first.outputs)
        narrow = _front(buffers.narrow, rows, branch.second.inputs)
        out_buffer = buffers.summands if x.nbytes <= MAX_INLINE_BYTES else buffers.symmetric
        out = out_buffer[:rows]

        yield self._bind_norm(normalized, x, branch.norm)
        yield branch.first.bind(wide, normalized)
        if branch.keys is not None:
            yield self._bind_attention(narrow, wide, branch)
            yield branch.second.bind(out, narrow)
        elif branch.inner is None:
            yield generation.bind_gate(narrow, wide, self._architecture.gelu)
            yield branch.second.bind(out, narrow)
        else:  # GELU works in place, with `narrow` as scratch space
            yield partial(ops.bias_gelu_into.unchecked, wide, narrow, branch.inner, self.tanh_gelu)
            yield branch.second.bind(out, wide)
        if self.tp.size > 1:
            yield partial(self.tp.allreduce, out)
        if branch.post_norm:
            yield self._bind_norm(normalized, out, branch.post_norm)
            yield generation.bind_add(x, normalized)
        else:
            yield generation.bind_add(x, out)

    def _bind_norm(self, y: Array, x: Array, norm: Params) -> Call:
        mean, inverse_std = self._buffers.moments[:, : len(x)]
        return generation.bind_norm(
            y, mean, inverse_std, x, norm["weight"], norm.get("bias"), self._architecture.epsilon
        )

    def _bind_attention(self, y: Array, x: Array, branch: ResidualBranch) -> Call:
        """Return the paged attention call of one block, bound to its buffers."""
        buffers = self._buffers
        heads = branch.heads
        rows = len(x)
        cache = (branch.keys, branch.values)
        addresses = (buffers.slots[:rows], buffers.positions[:rows], self._block_tables)
        if heads is None:
            return partial(ops.paged_attention_into.unchecked, y, *cache, x, *addresses)
        angles = buffers.angles[id(heads.rotary)][:rows]
        scale = heads.scale / sqrt(heads.width)
        settings = (scale, heads.window, heads.cap, self._architecture.epsilon)
        return generation.bind_grouped_attention(
            y, *cache, heads.grouped(x), *addresses, angles, branch.head_norms, *settings
        )


def _next_power_of_two(n: int) -> int:
    return 1 << (n - 1).bit_length()


def _front(flat: Array, *shape: int) -> Array:
    """Return the beginning of a flat buffer in this shape."""
    return flat[: prod(shape)].reshape(shape)
