"""Clipped sums from factors equal those from one backward pass for each sample, and unknown layers
are refused by name.
"""

import tracemalloc

import numpy as np
import pytest

from hpcai import nn
from hpcai.common import arena
from hpcai.errors import UsageError
from hpcai.nn import clipping, models, per_sample, rounding, sparse
from hpcai.nn.clipping import OuterProducts
from hpcai.nn.gpt_model import Shape, gpt
from hpcai.nn.llama_model import LlamaShape, llama
from hpcai.nn.split import UNSPLIT
from tests.support.nn.per_sample import ALL_SETTINGS, backward, clipped, one_by_one

SAMPLES = 7
CLASSES = nn.softmax_cross_entropy()


def images_net():
    parts = (
        nn.channels_last("image", (2, 12, 12)),
        nn.conv2d("strided", 2, 24, kernel=5, pad=1, stride=2),
        nn.gelu(),
        nn.avg_pool(),
        nn.dropout(0.3),
        nn.conv2d("few pixels", 24, 32),
        nn.flatten(),
        nn.linear("scores", outputs=3),
    )
    return nn.sequential("images", *parts, loss=CLASSES, inputs=(2, 12, 12))


MODELS = {
    "regression": (lambda: nn.softmax((5,), 2, nn.mean_squared_error()), (5,)),
    "mlp": (lambda: nn.mlp((6,), 3, CLASSES, (40, 9)), (6,)),
    "cnn": (lambda: nn.cnn((8, 8), 3, CLASSES, (4, 6), 10), (8, 8)),
    "images": (images_net, (2, 12, 12)),
    "resnet": (lambda: nn.resnet((8, 8, 3), 3, CLASSES, (8, 16), dropout=0.2), (8, 8, 3)),
    "short gpt": (lambda: gpt(Shape(2, 16, 2, 4, 11, dropout=0.2)), 4),
    "long gpt": (lambda: gpt(Shape(1, 8, 2, 24, 11, "rms", gelu="tanh")), 24),
    "tied gpt": (lambda: gpt(Shape(1, 8, 2, 12, 11, tied=True)), 12),
    "gpt with more positions": (lambda: gpt(Shape(1, 8, 2, 6, 11, positions=9)), 6),
    "llama": (lambda: llama(LlamaShape(2, 16, 4, 2, 6, 11, dropout=0.2)), 6),
    "llama with all settings": (
        lambda: llama(LlamaShape(2, 16, 4, 2, 6, 11, True, architecture=ALL_SETTINGS)),
        6,
    ),
}
"""Name -> the model, and the shape of a sample or the context of a text."""


def problem(name, dtype, samples=SAMPLES):
    make, shape = MODELS[name]
    model = make()
    rng = np.random.default_rng(0)
    flat = models.initialize(model, 0, dtype) + rng.normal(0, 0.05, model.layout.size).astype(dtype)
    if isinstance(shape, int):
        return model, flat, *rng.integers(0, 11, (2, samples, shape))
    target = rng.normal(size=(samples, 2)) if name == "regression" else rng.integers(0, 3, samples)
    return model, flat, rng.normal(size=(samples, *shape)).astype(dtype), target


def from_factors(model, flat, x, target, limit):
    deferred = []
    total = np.zeros_like(flat)
    caches = backward(model, flat, x, target, 0, None, deferred=deferred)
    gradients = per_sample.gradients(
        [
            per_sample.LayerPass(model.layers[i], caches[i], dy, len(x), UNSPLIT)
            for i, dy in deferred
        ]
    )
    weights = clipping.factors(
        sum(map(clipping.squared_norms, gradients.values()), np.zeros(len(x))), limit
    )
    for name, out in arena.views(total, model.layout).items():
        clipping.sum_into(out, gradients[name], weights)
    return total


@pytest.mark.slow
@pytest.mark.parametrize("dtype, tolerance", [(np.float64, 1e-12), (np.float32, 1e-6)])
@pytest.mark.parametrize("name", MODELS)
def test_the_clipped_sum_is_that_of_one_backward_pass_a_sample(monkeypatch, name, dtype, tolerance):
    monkeypatch.setattr(clipping, "BLOCK_ELEMENTS", 1000)
    model, flat, x, target = problem(name, dtype)
    per_sample.require(
        model, x[:1].astype(np.float32) if x.dtype.kind == "f" else x[:1], target[:1]
    )
    rows = one_by_one(model, flat, x, target)
    limit = np.median(np.linalg.norm(rows, axis=1))
    got, expected = (
        arena.views(total, model.layout)
        for total in (from_factors(model, flat, x, target, limit), clipped(rows, limit))
    )
    for key, sizes in arena.views(clipped(np.abs(rows), limit), model.layout).items():
        assert np.linalg.norm(got[key] - expected[key]) <= tolerance * np.linalg.norm(sizes), key


def test_the_models_above_have_every_known_layer():
    makers = {
        per_sample.maker(layer.forward) for make, _ in MODELS.values() for layer in make().layers
    }
    # in test_step.py
    assert {*per_sample.GRADIENTS, *per_sample.WITHOUT_PARAMETERS} - makers == {
        "hpcai.parallel.tensor._Rows"
    }


@pytest.mark.parametrize("value", [np.nan, np.inf, 3e38])
@pytest.mark.parametrize("name", ["regression", "mlp", "cnn", "images", "resnet"])
def test_a_wild_sample_changes_the_sum_by_at_most_the_limit(name, value):
    model, flat, x, target = problem(name, np.float32)
    x[-1] = value
    with np.errstate(all="ignore"):
        difference = from_factors(model, flat, x, target, 0.5) - from_factors(
            model, flat, x[:-1], target[:-1], 0.5
        )
    assert np.linalg.norm(difference) <= 0.5 * (1 + 1e-5)


def test_terms_that_cancel_do_not_hide_a_long_gradient():
    """In f32 the Gram matrices of these rows sum to rounding errors, which may be far below the
    true norm.
    """
    rng = np.random.default_rng(0)
    left, right = (
        np.repeat(rng.normal(size=(200, 1, 64)), 2, 1).astype(np.float32) * 1e3 for _ in range(2)
    )
    right[:, 1] = rng.normal(0, 0.01, (200, 64)) - right[:, 0]
    true = np.square(left.swapaxes(1, 2).astype(np.float64) @ right).sum((1, 2))
    assert (clipping.squared_norms([OuterProducts(left, right)]) >= true).all()


def test_no_gradient_of_a_matrix_is_kept_for_each_sample(monkeypatch):
    model = nn.mlp((256,), 3, CLASSES, (256,))
    rng = np.random.default_rng(0)
    arguments = (
        model,
        models.initialize(model, 0),
        rng.random((512, 256), np.float32),
        np.zeros(512, np.int64),
        1.0,
    )
    from_factors(*arguments[:2], arguments[2][:2], arguments[3][:2], 1.0)  # compiles
    monkeypatch.setattr("hpcai.nn.memory.SMALL", 1 << 62)  # tracemalloc does not see the pool
    tracemalloc.start()
    from_factors(*arguments)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 512 * model.layout.size * 4 / 20


def centered(params, cache, x):
    return x - x.mean(0)


LINEAR = nn.linear("scores", 6, 3)
REFUSED = {
    "layer 'center'": (nn.Layer("center", {}, centered, centered), LINEAR),
    "layer 'disguised'": (nn.relu("disguised")._replace(forward=centered), LINEAR),
    "layer 'again'": (
        nn.linear("first", 6, 6),
        nn.linear("again", 6, 6)._replace(shares_parameters_with="first"),
        LINEAR,
    ),
    "layer 'across' cannot compute one sample": (
        nn.linear("qkv", 6, 18),
        nn.attention("across", 1, 2),
        LINEAR,
    ),
}


@pytest.mark.parametrize("message", REFUSED)
def test_layers_that_may_mix_samples_are_refused(message):
    with pytest.raises(UsageError, match=message):
        per_sample.require(
            nn.sequential("own", *REFUSED[message], loss=CLASSES),
            np.zeros((1, 6), np.float32),
            np.zeros(1, np.int64),
        )


@pytest.mark.parametrize(
    "model",
    [
        nn.sequential("own", LINEAR, loss=nn.softmax_cross_entropy([1, 2, 3])),
        nn.sequential(
            "own",
            LINEAR,
            loss=nn.Loss("softmax_cross_entropy", lambda dy, y, target, scale: (0.0, 0)),
        ),
        nn.external({"w": np.zeros(3)}, lambda p, x, target: (0.0, p)),
        rounding.with_rounding(nn.sequential("own", LINEAR, loss=CLASSES), np.dtype(np.float16)),
        sparse.logistic(6, 2, CLASSES),
    ],
    ids=["class weights", "own loss", "own gradients", "rounded", "sparse"],
)
def test_other_models_are_refused(model):
    with pytest.raises(UsageError, match="--private: expected"):
        per_sample.require(model, np.zeros((1, 6), np.float32), np.zeros(1, np.int64))
