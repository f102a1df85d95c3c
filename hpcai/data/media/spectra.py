"""The arithmetic of sounds: mel bands, spectrograms and sample rates.

Each function takes one sound and calls no BLAS, so the bits of its result depend neither on the
batch nor on threads.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array
from hpcai.errors import UsageError

MAX_CHANNELS = 8

_FRAMES_AT_ONCE = 256
"""Bounds the memory for a long sound."""

_HZ_PER_MEL = 200 / 3
_KNEE_MEL = 15.0
_LOG_STEP = math.log(6.4) / 27
"""Slaney's mel scale is linear up to 1 kHz, and logarithmic above."""


class MelBank(NamedTuple):
    """A Hann window, and triangular mel filters in CSR form.

    Filter i has the `bins` and `weights` from starts[i] to starts[i + 1].
    """

    window: Array
    bins: Array
    weights: Array
    starts: Array


def mel_bank(sample_rate: int, window: int, bands: int) -> MelBank:
    """Return filters of equal area, evenly spaced on the mel scale.

    Raises: UsageError if a filter covers no frequency bin.
    """
    max_mel = sample_rate / 2 / _HZ_PER_MEL
    if max_mel >= _KNEE_MEL:
        max_mel = _KNEE_MEL + math.log(max_mel / _KNEE_MEL) / _LOG_STEP
    mels = np.linspace(0, max_mel, bands + 2)
    above_knee = _KNEE_MEL * np.exp(_LOG_STEP * (mels - _KNEE_MEL))
    edges = _HZ_PER_MEL * np.where(mels < _KNEE_MEL, mels, above_knee)
    hz = np.fft.rfftfreq(window, 1 / sample_rate)
    filters = np.array(
        [
            np.interp(hz, edges[i : i + 3], (0, 2 / (edges[i + 2] - edges[i]), 0))
            for i in range(bands)
        ]
    )
    if empty := int((filters.max(1) < 1e-12).sum()):
        raise UsageError(
            f"log_mel: expected bands that a window of {window} values resolves, got {bands} of "
            f"which {empty} would be empty; give fewer bands or a longer window"
        )
    rows, bins = np.nonzero(filters)
    hann = np.hanning(window + 1)[:-1].astype(np.float32)
    weights = filters[rows, bins].astype(np.float32)
    return MelBank(hann, bins, weights, starts=np.searchsorted(rows, np.arange(bands)))


def log_mel(sound: Array, bank: MelBank, hop: int, floor: float) -> Array:
    """Return the log-mel spectrogram of a sound, (time,): (1 + time // hop, bands) f32, in dB."""
    window = len(bank.window)
    padded = np.zeros(len(sound) + window, np.float32)
    padded[window // 2 : window // 2 + len(sound)] = sound
    frames = sliding_window_view(padded, window)[::hop]
    out = np.empty((len(frames), len(bank.starts)), np.float32)
    for begin in range(0, len(frames), _FRAMES_AT_ONCE):
        spectrum = np.fft.rfft(frames[begin : begin + _FRAMES_AT_ONCE] * bank.window)
        power = spectrum.real**2 + spectrum.imag**2
        out[begin : begin + _FRAMES_AT_ONCE] = np.add.reduceat(
            power[:, bank.bins] * bank.weights, bank.starts, 1
        )
    return 10 * np.log10(np.maximum(out, np.float32(floor)))


def resampled(sound: Array, rate: int, new_rate: int) -> Array:
    """Resample a sound, (time, ...), by FFT. The result is f32, band-limited to both rates."""
    if rate == new_rate:
        return sound.astype(np.float32)
    down = rate // math.gcd(rate, new_rate)
    up = new_rate // math.gcd(rate, new_rate)
    # 50 ms of silence keep the end from wrapping around into the beginning.
    padded_length = len(sound) + rate // 20 + 1
    periods = _fast_length(ceil_div(padded_length, down))
    shared_bins = (periods * min(up, down) + 1) // 2
    spectrum = np.fft.rfft(sound, periods * down, 0)[:shared_bins]
    new_length = ceil_div(len(sound) * up, down)
    result = np.fft.irfft(spectrum, periods * up, 0)[:new_length]
    return (result * (up / down)).astype(np.float32)


def _fast_length(min_length: int) -> int:
    """Return the smallest length from `min_length` on that is 1, 3, 5, 9 or 15 times 2**k."""
    return min(odd << (ceil_div(min_length, odd) - 1).bit_length() for odd in (1, 3, 5, 9, 15))
