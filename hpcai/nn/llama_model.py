"""Llama-type language models, unsplit or split between ranks.

One description: Llama, Mistral, Qwen, SmolLM2, Gemma and Phi-3.

Layers have the names of a gpt's. transformer.py has the settings in which these models differ.
"""

from __future__ import annotations

from typing import NamedTuple

from hpcai.nn import grouped, layers
from hpcai.nn.gpt_model import TransformerLayers
from hpcai.nn.layers import Layer
from hpcai.nn.models import Model, sequential
from hpcai.nn.rotary import rotary
from hpcai.nn.split import UNSPLIT, Split
from hpcai.nn.transformer import Transformer


class LlamaShape(NamedTuple):
    """The sizes of a Llama-type model.

    Attributes:
        kv_heads: the heads of keys and values; None: `heads`.
        head_width: None: width / heads.
        hidden_width: the units of the gated MLP; None: 4 * width.
        architecture: further settings as a JSON object, as for --architecture.
    Source: Touvron et al., arXiv:2302.13971.
    """

    layers: int = 4
    width: int = 128
    heads: int = 4
    kv_heads: int | None = None
    context: int = 128
    tokens: int = 256
    tied: bool = False
    dropout: float = 0.0
    head_width: int | None = None
    hidden_width: int | None = None
    architecture: str | None = None


def describe(shape: LlamaShape | Transformer) -> Transformer:
    """Return the transformer of this shape. Raises: UsageError."""
    if isinstance(shape, Transformer):
        return shape
    return Transformer.from_settings("llama", shape._asdict(), shape.tokens)


def llama(shape: LlamaShape | Transformer, seed: int = 0, split: Split = UNSPLIT) -> Model:
    """Return a Llama-type model: embeddings, `layers` blocks, a final norm, and the logits.

    A block is attention, then a gated MLP. Both are residual branches that begin with an RMSNorm.

    Args:
        seed: of the dropout masks.
        split: this rank's tensor-parallel part of every block.
    Raises: UsageError for an invalid shape, or one that `split` does not divide.
    """
    shape = describe(shape)
    build = TransformerLayers(shape, seed, split)
    config = shape.architecture
    d = shape.head_width
    group = shape.group_size
    local_heads = split.share(shape.kv_heads)
    local_units = split.share(shape.hidden_width)

    def column_parallel(name: str, full_shape: tuple[int, ...], part: tuple[slice, ...]) -> Layer:
        weight, bias = build.column_parallel(full_shape, part)
        has_bias = name.rpartition("/")[2] in config.biases
        return layers.matmul(name, weight, bias if has_bias else None, transposed=True)

    def local_rows(per_kv_head: int) -> slice:
        """Return this rank's rows of a matrix with so many heads for each key-value head."""
        return slice(local_heads.start * per_kv_head * d, local_heads.stop * per_kv_head * d)

    def attention_branch(name: str, heads: grouped.Heads) -> tuple[Layer, ...]:
        """Return a block's attention branch for this rank's key-value heads and their queries."""
        qkv_width = shape.kv_heads * (group + 2) * d
        inner = [column_parallel(f"{name}/qkv", (qkv_width,), (local_rows(group + 2),))]
        if config.head_norm:
            inner.append(
                grouped.head_norm(
                    f"{name}/head_norm", heads, config.epsilon, config.norm_offset, split
                )
            )
        inner.append(grouped.attention(f"{name}/heads", heads, shape.context))
        has_bias = "out" in config.biases
        out = build.row_parallel(f"{name}/out", shape.heads * d, local_rows(group), has_bias)
        return build.branch(name, *inner, out)

    def mlp_branch(name: str) -> tuple[Layer, ...]:
        has_bias = "down" in config.biases
        return build.branch(
            name,
            column_parallel(f"{name}/up", (2, shape.hidden_width), (slice(None), local_units)),
            grouped.gate(f"{name}/gate", config.gelu),
            build.row_parallel(f"{name}/down", shape.hidden_width, local_units, has_bias),
        )

    full_attention = grouped.Heads(
        kv_heads=local_heads.stop - local_heads.start,
        group=group,
        width=d,
        rotary=rotary(config.rope, d),
        scale=config.score_scale,
        window=0,
        cap=config.score_cap,
    )
    windowed_attention = full_attention._replace(
        window=config.window,
        rotary=rotary(config.window_rope, d) if config.window_rope else full_attention.rotary,
    )
    parts = build.embedding(positions=0)
    if config.embedding_scale != 1:
        parts.append(grouped.scaled("embedding/scale", config.embedding_scale))
    for i in range(1, shape.layers + 1):
        has_window = config.window and i not in config.full_blocks
        heads = windowed_attention if has_window else full_attention
        parts += attention_branch(f"block{i}/attention", heads)
        parts += mlp_branch(f"block{i}/hidden")
    parts += build.head()
    if config.logit_cap:
        parts.append(grouped.capped("head/cap", config.logit_cap))
    return sequential("llama", *parts, loss=build.loss())
