"""The transforms of sounds, against librosa and against tones whose results are known."""

import numpy as np
import pytest

from hpcai.data import transforms as t


def run(transform, sounds, rate=8000):
    batch = {"sound": sounds, "sample_rate": np.broadcast_to(rate, len(sounds))}
    return t.apply([transform], batch, t.sample_seeds(0, 0, np.arange(len(sounds))))["sound"]


def tone(hz, rate, seconds=0.5):
    """A tone that swells and fades, so that it has no other frequencies."""
    time = np.arange(round(seconds * rate)) / rate
    return np.sin(2 * np.pi * hz * time) * np.sin(np.pi * time / seconds) ** 2


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # librosa's imports
@pytest.mark.parametrize(
    ("rate", "bands", "window", "hop", "length"),
    [
        (16000, 40, 400, 160, 50_000),
        (8000, 24, 256, 160, 3200),
        (22050, 64, 551, 220, 9001),
        (1000, 8, 64, 100, 777),
    ],
)
def test_log_mel_agrees_with_librosa(rate, bands, window, hop, length):
    librosa = pytest.importorskip("librosa")
    sound = np.random.default_rng(0).normal(0, 0.01, length) + np.sin(
        np.arange(length) ** 2 / length
    )
    sound[length // 2 : length // 2 + 3 * window] = 0
    power = librosa.feature.melspectrogram(
        y=sound, sr=rate, n_fft=window, hop_length=hop, n_mels=bands
    )
    expected = librosa.power_to_db(power, amin=1e-10, top_db=None).T
    np.testing.assert_allclose(
        run(t.log_mel(rate, bands, window, hop), sound[None], rate)[0], expected, atol=2e-3
    )


def test_log_mel_finds_a_tone_in_its_band_and_counts_decibels():
    sounds = np.stack([tone(1000, 16000), 0.1 * tone(1000, 16000), np.zeros(8000)])
    loud, soft, silent = out = run(t.log_mel(), sounds, 16000)
    assert (out.shape, out.dtype) == ((3, 51, 40), np.float32)
    assert np.unravel_index(loud.argmax(), loud.shape) == (
        25,
        13,
    )  # 1 kHz is 15 of 45.2 mels, and band i has its peak at (i + 1) / 41
    assert loud.max() - soft.max() == pytest.approx(20, abs=1e-3)
    np.testing.assert_allclose(silent, -100, atol=1e-4)


def test_log_mel_averages_channels_and_takes_sounds_of_any_length():
    stereo = np.stack([tone(500, 8000), tone(900, 8000)], 1)
    two, one, single, empty = run(
        t.log_mel(8000), t.stack([stereo, stereo.mean(1), np.ones(1), np.ones(0)])
    )
    np.testing.assert_array_equal(two, one)
    assert single.shape == empty.shape == (1, 40)


@pytest.mark.parametrize(
    ("rate", "new_rate"), [(44100, 16000), (8000, 22050), (48000, 8000), (8002, 8000), (8000, 8000)]
)
def test_resample_keeps_low_tones_and_drops_those_that_would_alias(rate, new_rate):
    high = tone(0.55 * new_rate, rate) if 0.55 * new_rate < rate / 2 else 0
    stereo = np.stack([tone(440, rate) + high, tone(3000, rate)], 1)
    expected = np.stack([tone(440, new_rate), tone(3000, new_rate)], 1)
    np.testing.assert_allclose(
        run(t.resample(new_rate), stereo[None], rate)[0], expected, atol=1e-4
    )


def test_resample_takes_the_rate_of_each_sound_and_records_the_new_one():
    rates = np.array([8000, 44100, 22050])
    batch = {
        "sound": t.stack([tone(440, 8000), tone(440, 44100), np.zeros(0)]),
        "sample_rate": rates,
    }
    out = t.apply([t.resample(16000)], batch, np.arange(3))
    assert (out["sample_rate"].tolist(), [*map(len, out["sound"])]) == (
        [16000] * 3,
        [8000, 8000, 0],
    )
    np.testing.assert_allclose(out["sound"][0], out["sound"][1], atol=1e-4)


def test_fixed_length_keeps_the_middle():
    sounds = t.stack([np.arange(1.0, 7), np.arange(1.0, 3)])
    assert run(t.fixed_length(4, fill=-1), sounds).tolist() == [[2, 3, 4, 5], [-1, 1, 2, -1]]


def test_shift_moves_by_each_distance():
    moved = run(t.shift(1, fill=9), np.tile([1, 2, 3], (40, 1)))
    assert {*map(tuple, moved.tolist())} == {(9, 1, 2), (1, 2, 3), (2, 3, 9)}


def test_mask_blanks_whole_frames_and_bands_in_one_run_each():
    blank = run(t.mask(frames=3, bands=2), np.ones((300, 10, 6))) == 0
    frames = blank.all(2)
    bands = blank.all(1)
    np.testing.assert_array_equal(blank, frames[:, :, None] | bands[:, None])
    for runs, most in ((frames, 3), (bands, 2)):
        assert set(runs.sum(1)) == set(range(most + 1))
        assert runs.any(0).all()
        assert np.diff(runs, prepend=False, append=False).sum(1).max() == 2
