"""What comm/algorithms/test_compressed.py shares with other tests."""

import numpy as np

from hpcai.comm.algorithms import compressed
from hpcai.comm.algorithms.compressed import CompressedCall


def cut_into_short_stages(monkeypatch):
    monkeypatch.setattr(compressed, "MIN_SHARE", 512)
    monkeypatch.setattr(compressed, "SHARE_PER_NODE", 1024)
    monkeypatch.setattr(compressed, "SEGMENT_BLOCKS", 3)


def random_call(rng, form):
    """Return a bucket of a few runs, whose arrays lie in the residual in any order."""
    lengths = rng.choice([0, 1, 17, 255, 256, 257, 3000, 9001], 7)
    arrays = rng.permutation(np.column_stack([lengths.cumsum() - lengths, lengths])).tolist()
    arrays = tuple(map(tuple, arrays))
    return CompressedCall(form, (arrays[:4], arrays[4:5], (), arrays[5:]))


def steps_of(comm, call, xp=np, steps=2):
    """Return the sum of a rank's gradients, that of its means, and its residual; all flat."""
    rng = np.random.default_rng(comm.rank)
    places = [
        np.array([i for start, length in run for i in range(start, start + length)], int)
        for run in call.runs
    ]
    given, delivered = np.zeros((2, call.extent))
    residual = xp.zeros(call.extent, np.float32)
    for step in range(steps):
        x = rng.standard_normal(call.extent, np.float32)
        given += x
        runs = [xp.asarray(x[place]) for place in places]
        comm.compressed_mean(call, runs, residual, 100 * step + comm.rank)
        for place, run in zip(places, runs, strict=True):
            delivered[place] += run.tolist()
    return given, delivered, np.array(residual.tolist())
