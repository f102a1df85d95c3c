"""Fused passes give the bits of separate passes; grouped convolutions work wherever plain ones do."""

import functools

import numpy as np
import pytest

from hpcai import nn, ops
from hpcai.errors import UsageError
from hpcai.nn import clipping, fusion, models, per_sample
from hpcai.nn.split import UNSPLIT

X = np.random.default_rng(0).standard_normal((5, 21, 18, 2), np.float32)


def network(change=lambda layer: layer):
    """Each order of convolution, pooling and ReLU."""
    parts = [
        *(nn.conv2d("a", 2, 16), nn.max_pool("pool"), nn.relu()),
        *(nn.conv2d("b", 16, 32), nn.relu(), nn.max_pool()),
        *(nn.conv2d("depthwise", 32, 32, groups=32), nn.max_pool(size=1)),
        *(nn.conv2d("grouped", 32, 12, groups=4), nn.max_pool(size=3)),
        *(nn.flatten((12,)), nn.linear("scores", 12, 3)),
    ]
    return nn.sequential("own", *map(change, parts), loss=nn.softmax_cross_entropy())


def passes(model, forward=(models.ALL,), backward=(models.ALL,)):
    """Return outputs, the input's gradient and the parameters' gradients, from passes over these
    spans.
    """
    flat = models.initialize(model, 0)
    grads = np.zeros_like(flat)
    params = models.per_layer(model, flat)
    caches = models.caches(model)
    y = X
    for span in forward:
        y = models.forward(model, params, caches, y, span)
    dy = np.cos(y)
    for span in reversed(backward):
        dy = models.backward(
            model,
            params,
            models.per_layer(model, grads),
            caches,
            dy,
            span=span,
            need_input_grad=True,
        )
    return y, dy, grads


def test_a_model_may_be_cut_anywhere_in_either_pass():
    model = network()
    each = [slice(i, i + 1) for i in range(len(model.layers))]
    expected = passes(model, each, each)
    for cut in range(len(model.layers)):
        two = [slice(0, cut), slice(cut, None)]
        for forward, backward in (two, two), (two, each), (each, two):
            for actual, separate in zip(passes(model, forward, backward), expected, strict=True):
                np.testing.assert_array_equal(actual, separate)


@pytest.mark.skipif(not ops.is_native(), reason="only the kernels fuse")
def test_convolutions_take_over_the_pooling_and_relu_after_them():
    model = network()
    fused = fusion.fused(model.layers, models.caches(model), range(len(model.layers)), X)
    assert [i for i, layer in enumerate(fused) if layer is not model.layers[i]] == [
        0,
        1,
        2,
        3,
        4,
        8,
        9,
    ]


@pytest.mark.parametrize("function", ["forward", "backward"])
@pytest.mark.parametrize("name", ["a", "pool", "relu"])
def test_a_wrapped_layer_is_still_called(name, function):
    calls = []

    def wrap(layer):
        inner = getattr(layer, function)
        wrapper = functools.wraps(inner)(lambda *arguments: calls.append(1) or inner(*arguments))
        return layer._replace(**{function: wrapper}) if layer.name == name else layer

    np.testing.assert_array_equal(passes(network(wrap))[2], passes(network())[2])
    assert len(calls) == (2 if name == "relu" else 1)


def test_weights_may_be_functions():
    model = network()
    params = models.per_layer(model, models.initialize(model, 0))
    functions = [
        p | {"weight": lambda x, bias, w=p["weight"]: x @ w + bias} if p else p for p in params
    ]
    np.testing.assert_allclose(
        models.forward(model, functions, models.caches(model), X), passes(model)[0], atol=1e-6
    )


def test_a_grouped_convolution_is_a_plain_one_with_a_block_diagonal_weight():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(2, 5, 5, 6))
    weight = rng.normal(size=(9 * 2, 12))
    bias = rng.normal(size=12)
    whole = np.einsum("tigo,gh->tgiho", weight.reshape(9, 2, 3, 4), np.eye(3)).reshape(9 * 6, 12)
    grouped = nn.conv2d("c", 6, 12, groups=3).forward({"weight": weight, "bias": bias}, {}, x)
    np.testing.assert_allclose(
        grouped, nn.conv2d("c", 6, 12).forward({"weight": whole, "bias": bias}, {}, x)
    )


@pytest.mark.parametrize("side", [1, 6])
def test_per_sample_gradients_of_a_grouped_convolution(side):
    rng = np.random.default_rng(0)
    layer = nn.conv2d("c", 16, 8, groups=2)
    x = rng.normal(size=(3, side, side, 16))
    dy = rng.normal(size=(3, side, side, 8))
    each = np.empty((3, 72, 8))
    for i in range(3):
        layer.gradients(
            {}, {"weight": each[i], "bias": np.empty(8)}, {"x": x[i : i + 1]}, dy[i : i + 1]
        )
    terms = per_sample.gradients([per_sample.LayerPass(layer, {"x": x}, dy, 3, UNSPLIT)])[
        "c.weight"
    ]
    np.testing.assert_allclose(clipping.squared_norms(terms), (each**2).sum((1, 2)))
    weights = np.array([0.5, 0.0, 2.0])
    total = np.empty((72, 8))
    clipping.sum_into(total, terms, weights)
    np.testing.assert_allclose(total, np.tensordot(weights, each, 1))


@pytest.mark.parametrize(
    ("groups", "message"), [(0, "integer"), (1.5, "integer"), (4, "divides 6"), (3, "and 8 out")]
)
def test_wrong_groups_are_refused(groups, message):
    with pytest.raises(UsageError, match=message):
        nn.sequential(
            "own",
            nn.conv2d("c", outputs=8, groups=groups),
            loss=nn.softmax_cross_entropy(),
            inputs=(4, 4, 6),
        )


@pytest.mark.parametrize("branch, skipped", [(2, ["inner0"]), (0, [])])
def test_a_branch_beside_the_first_shortcut_computes_no_gradient_of_the_input(branch, skipped):
    ran = []

    def noting(layer):
        def backward(*arguments):
            ran.append(layer.name)
            return layer.backward(*arguments)

        return layer._replace(backward=backward)

    inner = [noting(nn.linear(f"inner{i}", 3, 3)) for i in range(branch)]
    parts = nn.residual("skip", *inner, shortcut=[nn.linear("shortcut", 3, 3)])
    model = nn.sequential("model", *parts, loss=nn.mean_squared_error())
    rng = np.random.default_rng(0)
    params = [
        {key: rng.normal(size=value.shape) for key, value in layer.parameters.items()}
        for layer in model.layers
    ]
    x = rng.normal(size=(5, 3))

    def gradients(need_input_grad):
        ran.clear()
        grads = [{key: np.zeros_like(value) for key, value in own.items()} for own in params]
        caches = models.caches(model)
        y = models.forward(model, params, caches, x)
        models.backward(model, params, grads, caches, y, need_input_grad=need_input_grad)
        return [value.tobytes() for own in grads for value in own.values()], set(ran)

    expected, all_layers = gradients(need_input_grad=True)
    assert gradients(need_input_grad=False) == (expected, all_layers - set(skipped))
