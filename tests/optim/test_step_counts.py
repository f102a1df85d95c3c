"""A loop may count its steps from 0 or from 1."""

import copy
import pickle

import numpy as np
import pytest

from hpcai.common import arena
from hpcai.optim import optimizers

LAYOUT = arena.layout({"w": (2, 2), "b": (2,)})
OPTIMIZERS = {
    "adam": (lambda: optimizers.adam(0.8, 0.9), [0.846886, -1.925178, 3.2889, 0.244804]),
    "adamw": (
        lambda: optimizers.adamw(0.8, 0.9, 1e-8, 0.1),
        [0.809451, -1.85366, 3.173208, 0.229203],
    ),
    "lamb": (lambda: optimizers.lamb(LAYOUT, 0.8, 0.9), [0.70714, -2.148915, 3.574415, -0.301367]),
    "momentum": (lambda: optimizers.momentum(0.5, 0.1), [0.925431, -1.966444, 3.064794, 0.279043]),
}
"""Makers, and the parameters after four steps."""


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_loop_may_count_steps_from_0_or_1_and_goes_on_from_a_copy(name, first):
    make, wanted = OPTIMIZERS[name]
    params = np.zeros(LAYOUT.size)
    params[:4] = 1, -2, 3, 0.5
    state = make().init(params)
    for step in range(4):
        make().update(params, np.sin(params + step + 1), state, step + first, 0.1, 1.0)
        state = (copy.deepcopy, lambda one: pickle.loads(pickle.dumps(one)))[step % 2](state)
    np.testing.assert_allclose(params[:4], wanted, atol=1e-6)


def test_arrays_of_a_checkpoint_go_on_where_they_were():
    adam = optimizers.adam()
    params = np.ones(3)
    for first in (0, 1):
        runs = []
        for stops in (False, True):
            there = params.copy()
            state = adam.init(params)
            for step in range(6):
                if stops and step in (1, 3):
                    saved = dict(state)
                    state = adam.init(params)
                    for key, array in saved.items():
                        state[key][...] = array
                    state.first_step = first or None
                adam.update(there, np.cos(there * (step + 1)), state, step + first, 0.1, 1.0)
            runs.append(there.tobytes())
        assert runs[0] == runs[1]
