"""Matrices that are mostly zero: the same scores by another kernel; other matrices are left as they
are.
"""

import numpy as np
import pytest

from bench.tools import random_gpt
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.model import with_sparse_kernels


@pytest.fixture(autouse=True)
def small_ones_too(monkeypatch):
    monkeypatch.setattr("hpcai.tools.inference.model.MIN_SPARSE_WEIGHTS", 0)


def pruned(restored, density):
    """The model with that share of the weights of each matrix."""
    rng = np.random.default_rng(0)
    params = []
    for layer, own in zip(restored.model.layers, restored.params, strict=True):
        kept = {
            key: x * (rng.random(x.shape) < (density if key == layer.matrix else 1))
            for key, x in own.items()
        }
        params.append({key: x.astype(np.float32) for key, x in kept.items()})
    return restored._replace(params=params)


@pytest.mark.parametrize("norm", ["layer", "rms"])
def test_a_gpt_continues_texts_as_with_the_dense_kernel(norm):
    dense = pruned(random_gpt.restored(shape=random_gpt.SHAPE._replace(norm=norm)), 0.1)
    quick = with_sparse_kernels(dense)
    generated = []
    matrices = [
        own[layer.matrix]
        for layer, own in zip(quick.model.layers, quick.params, strict=True)
        if layer.matrix
    ]
    assert matrices
    assert all(callable(matrix) for matrix in matrices)
    for model in (dense, quick):
        engine = Engine(model, slots=1)
        engine.submit(0, GenerationRequest((1, 2, 3), 20))
        generated.append(
            [(output.token, output.logprob) for _ in range(20) for output in engine.step()]
        )
    (tokens, dense_logprobs), (others, logprobs) = (zip(*steps, strict=True) for steps in generated)
    assert tokens == others
    np.testing.assert_allclose(logprobs, dense_logprobs, atol=1e-4)


def test_a_matrix_with_more_weights_is_left_to_the_dense_kernel():
    restored = pruned(random_gpt.restored(), 0.2)
    quick = with_sparse_kernels(restored)
    assert all(
        x is y
        for params, other in zip(restored.params, quick.params, strict=True)
        for x, y in zip(params.values(), other.values(), strict=True)
    )
