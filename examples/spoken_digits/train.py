"""Recognize spoken words.

    mpirun -n 2 python examples/spoken_digits/train.py FOLDER [takes|speakers] [name=value ...]

FOLDER holds sounds named WORD_SPEAKER_TAKE, such as 7_jackson_32.wav of the Free Spoken Digit
Dataset. With `takes` the takes 0 to 4 are the test set, which is that data set's official split.
With `speakers` each speaker is the test set of one run. Further words are options of hpcai.fit,
such as epochs=30.
"""

import re
import sys
from pathlib import Path
from typing import Any

import numpy as np

import hpcai
from hpcai import DataError, UsageError
from hpcai.data import transforms

RATE = 8000
TEST_TAKES = 5
SILENCE_DB = 30
RANGE_DB = 70


def word_alone(sample, rng):
    """Trim the silence from a spectrogram, and standardize it so that loudness does not count."""
    levels = sample["sound"].max(1)
    loud = np.flatnonzero(levels >= levels.max() - SILENCE_DB)
    word = np.maximum(sample["sound"][loud[0] : loud[-1] + 1], levels.max() - RANGE_DB)
    return sample | {"sound": (word - word.mean()) / (word.std() + 1e-3)}


FEATURES = [
    transforms.resample(RATE),
    transforms.log_mel(RATE, bands=24, window=256, hop=128),
    transforms.per_sample(word_alone, random=False),
    transforms.resize((24, 24), column="sound"),  # slow and fast words get the same length
]
OPTIONS: dict[str, Any] = {
    "model": "cnn",
    "channels": (16, 32, 64),
    "augment": "crop:1,erase:6",
    "epochs": 20,
    "batch": 32,
    "optimizer": "adam",
    "lr": 0.003,
    "lr_schedule": "cosine",
    "run_dir": "runs/spoken",
}


def load(folder, comm):
    """Return spectrograms, words, speakers and takes, in the order of the files' names.

    Each rank computes its share.
    """
    batches = hpcai.data.loader(folder, 256, comm=comm, transform=FEATURES, shuffle=False)
    mine = [
        (str(file), sound)
        for batch in batches
        for file, sound in zip(batch["file"], batch["sound"], strict=True)
    ]
    sounds = dict(pair for share in comm.allgather_object(mine) for pair in share)
    files = sorted(sounds)
    names = [re.fullmatch(r"([^_]+)_(.+)_(\d+)", Path(file).stem) for file in files]
    if None in names:
        raise DataError(
            "expected names like 7_jackson_32.wav (word, speaker, take), got "
            f"{files[names.index(None)]}; rename it"
        )
    words, speakers, takes = np.array([name.groups() for name in names if name]).T
    return np.stack([sounds[file] for file in files]), words, speakers, takes.astype(int)


def main(words):
    """Train a net for each test set, and print the accuracies."""
    comm = hpcai.init()
    options = OPTIONS | dict(word.split("=", 1) for word in words[1:] if "=" in word)
    split = [word for word in words[1:] if "=" not in word] or ["takes"]
    if not words or split not in (["takes"], ["speakers"]):
        raise UsageError(
            "expected FOLDER [takes|speakers] [name=value ...], got "
            f"{' '.join(words) or 'no arguments'}"
        )
    x, y, speakers, takes = load(words[0], comm)
    if split == ["takes"]:
        tests = {"takes": takes < TEST_TAKES}
        expected = f"takes below {TEST_TAKES} and takes from {TEST_TAKES}"
    else:
        tests = {name: speakers == name for name in np.unique(speakers)}
        expected = "at least 2 speakers"
    if any(test.all() or not test.any() for test in tests.values()):
        raise DataError(
            f"expected {expected}, got takes {takes.min()} to {takes.max()} of "
            f"{len(set(speakers))}; record more"
        )
    runs = Path(options.pop("run_dir"))
    correct = {}
    for name, test in tests.items():
        trained = hpcai.fit(
            data=(x[~test], y[~test], x[test], y[test]), comm=comm, run_dir=runs / name, **options
        )
        correct[name] = trained.predict(x[test]) == y[test]
    if len(correct) > 1:
        correct["all speakers"] = np.concatenate(list(correct.values()))
    if comm.rank > 0:
        return
    for name, hits in correct.items():
        print(
            f"{name}: {hits.sum():,} of {len(hits):,} test recordings right, "
            f"{100 * hits.mean():.1f} %"
        )


if __name__ == "__main__":
    main(sys.argv[1:])
