"""The configuration of a gpt or a llama, shared by builders, decoder, importers and exporters.

`Transformer.from_settings` reads the options of hpcai.train, which a manifest stores under the same
names. The modules in checkpoint/pretrained/ convert from and to the config.json of transformers.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Literal, NamedTuple

from hpcai.common.integers import round_up
from hpcai.errors import UsageError
from hpcai.nn.rotary import RopeSettings, rotary

Family = Literal["gpt", "llama"]
"""gpt: learned positions, biases everywhere, a hidden layer with GELU.

llama: rotary positions and a gated hidden layer.
"""

BYTE_TOKENS = 256
"""The vocabulary of a model without a tokenizer."""

BLOCK_MATRICES = ("qkv", "out", "up", "down")
"""The matrices of a block."""

_EXPECTED = {
    int: "an integer from 0",
    float: "a number from 0",
    bool: "true or false",
    list: "a list",
    dict: "an object",
}


class Architecture(NamedTuple):
    """The settings in which transformers differ besides their sizes; see --architecture.

    Attributes:
        positions: the longest sequence in generation (0: the context of training). A gpt has no
            other setting.
        epsilon: of the norms.
        rope: see rotary.py.
        window: the number of keys that a query sees (0: all).
        full_blocks: the blocks without a window, counted from 1.
        window_rope: replaces `rope` in blocks with a window.
        biases: the matrices that have a bias, among qkv, out, up and down.
        head_norm: whether queries and keys are normalized.
        post_norms: whether each branch ends with a norm.
        norm_offset: is added to the norms' weights.
        gelu: whether the gate is GELU's tanh approximation, not SiLU.
        embedding_scale: multiplies the embeddings.
        score_scale: multiplies the attention logits, in addition to 1 / sqrt(head width).
        score_cap: the soft cap of the attention logits (0: none).
        logit_cap: the soft cap of the output logits (0: none).
    """

    positions: int = 0
    epsilon: float = 1e-5
    rope: RopeSettings = {}
    window: int = 0
    full_blocks: tuple[int, ...] = ()
    window_rope: RopeSettings = {}
    biases: tuple[str, ...] = ()
    head_norm: bool = False
    post_norms: bool = False
    norm_offset: float = 0.0
    gelu: bool = False
    embedding_scale: float = 1.0
    score_scale: float = 1.0
    score_cap: float = 0.0
    logit_cap: float = 0.0

    @classmethod
    def from_json(cls, text: str | None) -> Architecture:
        """Return the settings in a JSON object; None: the defaults. Raises: UsageError."""
        return cls.from_settings(_parse(text))

    @classmethod
    def from_settings(cls, settings: Mapping[str, Any]) -> Architecture:
        """Return these settings, which are checked JSON values."""
        fields: dict[str, Any] = {
            name: tuple(value) if isinstance(value, list) else value
            for name, value in settings.items()
        }
        return cls(**fields)

    def to_json(self) -> str | None:
        """Return the settings that differ from their defaults, as a value of --architecture.

        >>> Architecture(window=64, biases=("qkv",)).to_json(), Architecture().to_json()
        ('{"biases": ["qkv"], "window": 64}', None)
        """
        changed = {name: getattr(self, name) for name in self.changed()}
        return json.dumps(changed, sort_keys=True) if changed else None

    def changed(self) -> list[str]:
        """Return the names of the settings that differ from their defaults."""
        return [
            name for name, default in self._field_defaults.items() if getattr(self, name) != default
        ]


def merged_architecture(stored: str | None, given: str) -> str | None:
    """Return an --architecture with the given settings in place of the stored ones.

    A run resumes only with the same text, so the stored text is kept unless a setting changes.

    Raises: UsageError.
    """
    settings = json.loads(stored or "{}")
    changed = settings | _parse(given)
    return stored if changed == settings else json.dumps(changed, sort_keys=True)


def _parse(text: str | None) -> dict[str, Any]:
    """Return the checked settings of an --architecture. Raises: UsageError."""
    try:
        settings = json.loads(text or "{}")
    except (ValueError, RecursionError):
        settings = None
    if not isinstance(settings, dict):
        excerpt = (text or "")[:80]
        raise UsageError(
            f'--architecture: expected a JSON object such as {{"window": 64}}, got {excerpt!r}'
        )
    for name, value in settings.items():
        _check_setting(name, value)
    for name in settings.get("biases", ()):
        if name not in BLOCK_MATRICES:
            raise UsageError(
                f"--architecture: expected biases of qkv, out, up and down, got {name!r}"
            )
    return settings


def _check_setting(name: str, value: Any) -> None:
    """Raise UsageError unless `name` is a field of Architecture, and `value` has its JSON type.

    Numbers must be finite and not negative.
    """
    if name not in Architecture._fields:
        raise UsageError(
            f"--architecture: expected settings of {', '.join(Architecture._fields)}, got {name!r}"
        )
    default = Architecture._field_defaults[name]
    kind = list if isinstance(default, tuple) else type(default)
    has_type = type(value) is kind or (kind is float and type(value) is int)
    if not has_type or (kind in (int, float) and not 0 <= value < inf):
        raise UsageError(f"--architecture: expected {name} to be {_EXPECTED[kind]}, got {value!r}")


@dataclass(frozen=True, kw_only=True)
class Transformer:
    """A decoder-only transformer, with all sizes filled in.

    Attributes:
        kv_heads: the heads of keys and values; a gpt has one for each head.
        head_width: of each head's queries, keys and values.
        hidden_width: the units of the MLP in each block.
        context: the tokens of a window in training and evaluation.
        tokens: the size of the vocabulary.
        norm: "layer" or "rms".
        gelu: of a gpt's MLP, "exact" or "tanh".
    Raises: UsageError for sizes that do not fit together.
    """

    family: Family
    layers: int
    width: int
    heads: int
    kv_heads: int
    head_width: int
    hidden_width: int
    context: int
    tokens: int
    norm: str
    gelu: str = "exact"
    tied: bool = False
    dropout: float = 0.0
    architecture: Architecture = dataclasses.field(default_factory=Architecture)

    def __post_init__(self) -> None:
        """Raise UsageError for sizes that are out of range or do not fit together."""
        _require_positive(
            layers=self.layers, width=self.width, heads=self.heads, context=self.context
        )
        if not 0 <= self.dropout < 1:
            raise UsageError(f"--dropout must be from 0 to below 1, got {self.dropout}")
        if self.heads % self.kv_heads:
            raise UsageError(
                f"expected --kv-heads that divide --heads {self.heads}, got {self.kv_heads}"
            )
        positions = self.architecture.positions
        if self.family == "gpt" and self.context > positions > 0:
            raise UsageError(
                f"expected a --context of at most {positions}, the model's positions, got "
                f"{self.context}"
            )

    @classmethod
    def from_settings(
        cls, family: Family, settings: Mapping[str, Any], tokens: int = BYTE_TOKENS
    ) -> Transformer:
        """Return the transformer with these options of hpcai.train. Raises: UsageError.

        settings: has layers, width, heads and context. Others may be missing or None, and then
        follow from these.
        """
        width = settings["width"]
        heads = settings["heads"]
        _require_positive(width=width, heads=heads)
        if width % heads and settings.get("head_width") is None:
            raise UsageError(
                f"--width {width} is not divisible by --heads {heads}; "
                f"{_near_divisors(width, heads)}"
            )
        text = settings.get("architecture")
        architecture = Architecture.from_json(text)
        if family == "gpt" and set(architecture.changed()) - {"positions"}:
            raise UsageError(
                f"--architecture: expected only positions for --model gpt, got {text}; take "
                "--model llama"
            )
        return cls(
            family=family,
            layers=settings["layers"],
            width=width,
            heads=heads,
            kv_heads=settings.get("kv_heads") or heads,
            head_width=settings.get("head_width") or width // heads,
            hidden_width=settings.get("hidden_width") or 4 * width,
            context=settings["context"],
            tokens=tokens,
            norm="rms" if family == "llama" else settings.get("norm", "layer"),
            gelu=settings.get("gelu", "exact"),
            tied=settings.get("tied", False),
            dropout=settings.get("dropout", 0.0),
            architecture=architecture,
        )

    @property
    def max_positions(self) -> int:
        """The longest sequence. Fine-tuning with a shorter context does not reduce it."""
        return max(self.context, self.architecture.positions)

    @property
    def group_size(self) -> int:
        """The number of query heads that share a head of keys and values."""
        return self.heads // self.kv_heads

    @property
    def max_stages(self) -> int:
        """The maximum of pipeline stages: the embedding, two branches a block, and the head."""
        return 2 * self.layers + 2

    def with_context(self, context: int) -> Transformer:
        """Return the same model for windows of another length. It keeps its positions."""
        architecture = self.architecture._replace(positions=self.max_positions)
        return dataclasses.replace(self, context=context, architecture=architecture)

    def tp_sizes(self) -> list[int]:
        """Return the possible tensor-parallel sizes, ascending, given a suitable context."""
        if self.family == "llama":
            return [*range(1, self._max_llama_tp + 1)]
        max_tp = min(self.heads, self.tokens, self.max_positions)
        return [
            tp
            for tp in range(1, max_tp + 1)
            if self.heads % tp == 0 and self.hidden_width % tp == 0
        ]

    def check(self, tp: int = 1) -> None:
        """Raise UsageError if the model cannot be built, split among `tp` tensor-parallel ranks."""
        if self.family == "gpt":
            self._check_gpt(tp)
        else:
            self._check_llama(tp)

    @property
    def _max_llama_tp(self) -> int:
        return min(self.kv_heads, self.hidden_width, self.tokens)

    def _check_gpt(self, tp: int) -> None:
        """Raise UsageError if a gpt of this shape cannot be split over `tp` ranks."""
        if self.tokens < tp:
            raise UsageError(
                f"expected at most tp={self.tokens}, the size of the vocabulary, got tp={tp}"
            )
        sizes = {
            "--heads": self.heads,
            "--hidden-width": self.hidden_width,
            "--context": self.context,
        }
        for flag, size in sizes.items():
            if size % tp:
                raise UsageError(
                    f"{flag} {size} is not divisible by tp={tp}; {_near_divisors(size, tp)}"
                )

    def _check_llama(self, tp: int) -> None:
        """Raise UsageError if a llama of this shape cannot be split over `tp` ranks."""
        # `rotary` raises UsageError for invalid settings; its result is not needed here.
        rotary(self.architecture.rope, self.head_width)
        if self.architecture.window_rope:
            rotary(self.architecture.window_rope, self.head_width)
        if tp > self._max_llama_tp:
            raise UsageError(
                f"expected at most tp={self._max_llama_tp}, since each rank needs a key-value "
                f"head of its own, got tp={tp}; give the other ranks to pp or dp in --mesh"
            )
        if self.context % tp:
            raise UsageError(
                f"--context {self.context} is not divisible by tp={tp}; take "
                f"{round_up(self.context, tp)}"
            )


def _require_positive(**sizes: int) -> None:
    for name, size in sizes.items():
        if size < 1:
            raise UsageError(f"--{name} must be at least 1, got {size}")


def _near_divisors(size: int, wanted: int) -> str:
    """Name the divisors of `size` that are nearest to `wanted`."""
    divisors = [divisor for divisor in range(1, size + 1) if size % divisor == 0]
    nearest = sorted(divisors, key=lambda divisor: abs(divisor - wanted))[:3]
    return f"near divisors are {', '.join(map(str, sorted(nearest)))}"
