"""The example of spoken words, on made-up words: whistles that rise, fall or stay, by three
speakers at several sample rates.
"""

import numpy as np
import pytest

from tests.support import pages
from tests.support.command import needs_mpirun, run

PROGRAM = pages.ROOT / "examples/spoken_digits/train.py"
pytestmark = [
    pytest.mark.slow,
    needs_mpirun,
    pytest.mark.skipif(not PROGRAM.exists(), reason="installed without examples"),
]

WORDS = {"rise": (600, 2400), "fall": (2400, 600), "stay": (1400, 1400)}
SPEAKERS = {"low": (0.95, 8000), "middle": (1.0, 16000), "high": (1.05, 22050)}
"""Each speaker's pitch and sample rate."""


@pytest.fixture
def recordings(tmp_path, monkeypatch):
    soundfile = pytest.importorskip("soundfile")
    monkeypatch.chdir(tmp_path)
    (folder := tmp_path / "recordings").mkdir()
    rng = np.random.default_rng(0)
    for word, (first_hz, last_hz) in WORDS.items():
        for speaker, (pitch, rate) in SPEAKERS.items():
            for take in range(12):
                hz = pitch * np.linspace(first_hz, last_hz, int(rng.uniform(0.4, 0.6) * rate))
                sound = rng.uniform(0.1, 0.8) * np.sin(2 * np.pi * hz.cumsum() / rate) + rng.normal(
                    0, 0.002, len(hz)
                )
                soundfile.write(folder / f"{word}_{speaker}_{take}.wav", sound, rate)
    return folder


@pytest.mark.parametrize(
    ("split", "name", "tested"), [("takes", "takes", 45), ("speakers", "all speakers", 108)]
)
def test_the_example_learns_words(recordings, split, name, tested):
    code, out, err = run(2, recordings, split, "epochs=8", "batch=16", program=(PROGRAM,))
    assert code == 0, err
    label, _, result = out.splitlines()[-1].partition(": ")
    correct, _, total, *_ = result.split()
    assert (label, int(total)) == (name, tested)
    assert int(correct) > 0.9 * tested


def test_a_file_with_another_name_is_refused(recordings):
    (recordings / "rise_low_0.wav").rename(recordings / "hello.wav")
    code, _, err = run(2, recordings, program=(PROGRAM,))
    assert code != 0
    assert err.count("expected names like 7_jackson_32.wav") == 1
    assert "hello.wav" in err
    assert "Traceback" not in err
