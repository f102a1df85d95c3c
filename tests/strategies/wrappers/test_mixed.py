"""The scale of the loss with f16."""

from types import SimpleNamespace

import numpy as np

from hpcai.strategies.wrappers import mixed


def test_good_steps_are_counted_anew_after_each_change_of_the_scale(monkeypatch):
    monkeypatch.setattr(mixed, "GROW_AFTER", 3)
    state = mixed.Mixed(
        SimpleNamespace(buffers=SimpleNamespace(stored=np.zeros(1, np.float16))), scale=8.0
    )
    scales = []
    for step, finite in enumerate([True, True, False, *[True] * 6]):
        assert state.adapt_scale(finite, step) == finite
        scales.append(state.scale)
    assert scales == [8, 8, 4, 4, 4, 8, 8, 8, 16]
