"""Llama-type language models, whole or split between ranks.

One description: Llama, Mistral, Qwen, SmolLM2, Gemma and Phi-3.

Layers have the names of a gpt's. transformer.py has the settings in which these models differ.
"""

from __future__ import annotations

from typing import NamedTuple

from hpcai.nn import gpt, grouped, layers, losses, sequence
from hpcai.nn.layers import Layer, Parameter
from hpcai.nn.models import Model, sequential
from hpcai.nn.rotary import rotary
from hpcai.nn.split import WHOLE, Split
from hpcai.nn.transformer import Transformer


class LlamaShape(NamedTuple):
    """The sizes of a Llama-type model. Source: Touvron et al., arXiv:2302.13971.

    kv_heads: heads of keys and values (None: `heads`); head_width: None is width / heads;
    hidden_width: units of the gated layer (None: 4 * width); architecture: further settings as a
    JSON object, as for --architecture.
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


def llama(shape: LlamaShape | Transformer, seed: int = 0, split: Split = WHOLE) -> Model:
    """Return a Llama-type model: embeddings, `layers` blocks, a last norm, and a score for each
    token.

    A block is attention, then a gated layer. Each of the two has an RMSNorm before it and is added
    to its input. seed: of dropout's masks. split: the part of every block that this rank has.
    Raises: UsageError for an invalid shape, or one that `split` does not divide.
    """
    shape = describe(shape)
    shape.check(split.parts)
    style = shape.architecture
    width = shape.width
    d = shape.head_width
    group = shape.group_size
    own_heads = split.share(shape.kv_heads)
    own_units = split.share(shape.hidden_width)
    mask = iter(range(2 * shape.layers))

    def norm(name: str) -> Layer:
        return sequence.norm(name, width, "rms", split, style.epsilon, style.norm_offset)

    def first_product(name: str, whole: tuple[int, ...], part: tuple[slice, ...]) -> Layer:
        outputs = (part[-1].stop - part[-1].start) * (whole[0] if whole[1:] else 1)
        weight = Parameter((outputs, width), 0.02, "normal", (*whole, width), part)
        bias = (
            Parameter((outputs,), 0.0, "constant", whole, part)
            if name.rpartition("/")[2] in style.biases
            else None
        )
        return layers.product(name, weight, bias, transposed=True)

    def last_product(name: str, inputs: int, rows: slice) -> Layer:
        weight, bias = gpt.output_projection(shape.layers, width, rows, inputs)
        return layers.product(
            name,
            weight,
            bias if name.rpartition("/")[2] in style.biases else None,
            split.place == 0,
        )

    def branch(name: str, *inner: Layer) -> tuple[Layer, ...]:
        before = [norm(f"{name}/norm"), *split.gather(f"{name}/gather")]
        after = [*split.scatter(f"{name}/scatter")]
        after += [norm(f"{name}/post_norm")] * style.post_norms
        after.append(
            sequence.dropout(
                f"{name}/dropout", shape.dropout, seed, next(mask), shape.context, width, split
            )
        )
        return sequence.residual(name, *before, *inner, *after, in_place=True)

    def rows_of_heads(each: int) -> slice:
        return slice(own_heads.start * each * d, own_heads.stop * each * d)

    full = grouped.Heads(
        own_heads.stop - own_heads.start,
        group,
        d,
        rotary(style.rope, d),
        style.score_scale,
        0,
        style.score_cap,
    )
    windowed = full._replace(
        window=style.window,
        rotary=rotary(style.window_rope, d) if style.window_rope else full.rotary,
    )
    parts = [
        sequence.embedding(
            "embedding", shape.tokens, width, shape.context, split=split, positions=0
        ),
        *split.scatter("embedding/scatter"),
        *[grouped.scaled("embedding/scale", style.embedding_scale)] * (style.embedding_scale != 1),
    ]
    for i in range(1, shape.layers + 1):
        name = f"block{i}/attention"
        heads = windowed if style.window and i not in style.full_blocks else full
        parts += branch(
            name,
            first_product(
                f"{name}/qkv", (shape.kv_heads * (group + 2) * d,), (rows_of_heads(group + 2),)
            ),
            *[
                grouped.head_norm(
                    f"{name}/head_norm", heads, style.epsilon, style.norm_offset, split
                )
            ]
            * style.head_norm,
            grouped.attention(f"{name}/heads", heads, shape.context),
            last_product(f"{name}/out", shape.heads * d, rows_of_heads(group)),
        )
        name = f"block{i}/hidden"
        parts += branch(
            name,
            first_product(f"{name}/up", (2, shape.hidden_width), (slice(None), own_units)),
            grouped.gate(f"{name}/gate", style.gelu),
            last_product(f"{name}/down", shape.hidden_width, own_units),
        )
    parts += [
        norm("head/norm"),
        *split.gather("head/gather"),
        sequence.unembedding(
            "head", shape.tokens, width, "embedding" if shape.tied else None, split=split
        ),
        *[grouped.capped("head/cap", style.logit_cap)] * bool(style.logit_cap),
    ]
    return sequential("llama", *parts, loss=losses.token_cross_entropy(split, shape.tokens))
