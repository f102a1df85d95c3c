"""The angles of rotary positions, and the scalings by which models extend their context.

Settings have the names of transformers' `rope_parameters`. Frequencies and angles are f32, as they
were in the models' training.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import ceil, floor, log, pi, sqrt
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.errors import UsageError

F32 = np.float32
RopeSettings = Mapping[str, Any]

MIN_RAMP_WIDTH = 1e-3
"""Replaces the width of a blend whose two ends are equal, to avoid a division by 0."""


class Rotary(NamedTuple):
    """Rotary position embeddings (RoPE).

    Attributes:
        frequencies: the angle per position, for each pair of a head's elements.
        factor: multiplies the cosines and sines.
    """

    frequencies: Array
    factor: float = 1.0

    def at(self, positions: Array, dtype: Any = F32) -> tuple[Array, Array]:
        """Return the cosines and sines of these positions, each (positions, pairs)."""
        angles = (positions.astype(F32)[:, None] * self.frequencies).astype(np.float64)
        cos = (np.cos(angles) * self.factor).astype(dtype)
        sin = (np.sin(angles) * self.factor).astype(dtype)
        return cos, sin


def _llama3(inv_freq: Array, settings: RopeSettings) -> Rotary:
    """Divide low frequencies by the factor, keep high ones, blend in between.

    Source: Grattafiori et al., arXiv:2407.21783.
    """
    rotations = settings["original_max_position_embeddings"] / (2 * pi / inv_freq)
    low = settings["low_freq_factor"]
    high = settings["high_freq_factor"]
    smooth = np.clip((rotations - low) / ((high - low) or MIN_RAMP_WIDTH), 0, 1)
    return Rotary((1 - smooth) * inv_freq / settings["factor"] + smooth * inv_freq)


def _yarn(inv_freq: Array, settings: RopeSettings) -> Rotary:
    """Blend like `_llama3`, but by a pair's number, and sharpen attention.

    Source: Peng et al., arXiv:2309.00071.
    """
    factor = settings["factor"]
    context = settings["original_max_position_embeddings"]

    def correction_dim(rotations: float) -> float:
        """Return the index of the pair that rotates so many times within the original context."""
        return len(inv_freq) * log(context / (2 * pi * rotations)) / log(settings["rope_theta"])

    def magnitude(mscale: float) -> float:
        return 1 + 0.1 * mscale * log(max(factor, 1))

    low = correction_dim(settings.get("beta_fast") or 32)
    high = correction_dim(settings.get("beta_slow") or 1)
    if settings.get("truncate", True):
        low = floor(low)
        high = ceil(high)
    low = max(low, 0)
    high = min(high, 2 * len(inv_freq) - 1)
    ramp_width = (high - low) or MIN_RAMP_WIDTH
    ramp = np.clip((np.arange(len(inv_freq), dtype=F32) - low) / ramp_width, 0, 1)
    mscale = settings.get("mscale")
    mscale_all_dim = settings.get("mscale_all_dim")
    if mscale and mscale_all_dim:
        default = magnitude(mscale) / magnitude(mscale_all_dim)
    else:
        default = magnitude(1)
    frequencies = inv_freq / factor * ramp + inv_freq * (1 - ramp)
    return Rotary(frequencies, settings.get("attention_factor") or default)


def _longrope(inv_freq: Array, settings: RopeSettings) -> Rotary:
    """Apply the factors for sequences up to the original context.

    Source: Ding et al., arXiv:2402.13753.
    """
    default = sqrt(
        1 + log(max(settings["factor"], 1)) / log(settings["original_max_position_embeddings"])
    )
    return Rotary(
        inv_freq / np.array(settings["short_factor"], F32).reshape(inv_freq.shape),
        settings.get("attention_factor") or default,
    )


SCALINGS: dict[str, Callable[[Array, RopeSettings], Rotary]] = {
    "default": lambda inv_freq, settings: Rotary(inv_freq),
    # "dynamic" changes frequencies only beyond the model's context.
    "dynamic": lambda inv_freq, settings: Rotary(inv_freq),
    "linear": lambda inv_freq, settings: Rotary(inv_freq / settings["factor"]),
    "llama3": _llama3,
    "yarn": _yarn,
    "longrope": _longrope,
}
"""The values of `rope_type`."""


def rotary(settings: RopeSettings, head_width: int) -> Rotary:
    """Return the frequencies for heads of this width. Raises: UsageError for invalid settings.

    >>> rotary({"rope_theta": 16}, 4).frequencies
    array([1.  , 0.25], dtype=float32)
    """
    settings = {
        "rope_type": "default",
        "rope_theta": 10000.0,
        "partial_rotary_factor": 1.0,
        **settings,
    }
    if settings["rope_type"] not in [*SCALINGS]:  # a list, since the value may be unhashable
        raise UsageError(
            f"expected a rope_type of {', '.join(SCALINGS)}, got {settings['rope_type']!r}"
        )
    try:
        rotary_dim = int(head_width * settings["partial_rotary_factor"])
        if rotary_dim % 2 or not 0 < rotary_dim <= head_width:
            raise ValueError(
                f"they turn {rotary_dim} of the elements in a head of width {head_width}, which "
                "must form pairs"
            )
        with np.errstate(all="raise"):
            exponents = (np.arange(0, rotary_dim, 2, dtype=F32) / rotary_dim).astype(np.float64)
            powers = float(settings["rope_theta"]) ** exponents
            scaling = SCALINGS[settings["rope_type"]]
            frequencies, factor = scaling(1 / powers.astype(F32), settings)
        if not (np.isfinite(frequencies).all() and 0 < factor < np.inf):
            raise ValueError("they give angles that are not finite")
    except (KeyError, TypeError, ValueError, ArithmeticError) as error:
        problem = f"{error} is missing" if isinstance(error, KeyError) else error
        raise UsageError(
            f"the settings of rotary positions (rope_type {settings['rope_type']}) are invalid: "
            f"{problem}"
        ) from None
    return Rotary(frequencies.astype(F32), factor)
