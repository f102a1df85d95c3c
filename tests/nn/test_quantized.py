"""Quantized parameters: levels near the weight, and checkpoints that do not fit are refused."""

import numpy as np
import pytest

from hpcai import nn
from hpcai.common.xp import int4
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import models, quantized

INT8 = np.dtype(np.int8)


@pytest.mark.parametrize(("dtype", "group"), [(INT8, 0), (int4, 32), (int4, 64)])
@pytest.mark.parametrize("axis", [0, 1])
@pytest.mark.parametrize("shape", [(1, 1), (64, 7), (100, 33), (33, 100)])
def test_a_weight_is_off_by_half_a_step_at_most_unless_it_is_clipped(dtype, group, axis, shape):
    weight = np.random.default_rng(0).normal(size=shape).astype(np.float32)
    levels, scale = quantized.quantize(weight, dtype, axis, group)
    k = shape[axis]
    assert levels.dtype == dtype
    assert levels.shape == shape
    assert scale.shape[axis] == (-(-k // group) if group else 1)
    assert scale.shape[1 - axis] == shape[1 - axis]
    whole = np.repeat(scale, group or k, axis).take(range(k), axis)
    inside = np.abs(levels.astype(int)) < quantized.MAX_LEVEL[dtype]
    actual = quantized.dequantize(levels, scale, group)
    assert (np.abs(actual - weight) <= whole * 0.5001)[inside].all()
    assert ((actual - weight) ** 2).sum() <= (whole**2 / 4).sum()


def test_outputs_that_are_all_zero_stay_so():
    weight = np.zeros((5, 3), np.float32)
    weight[:, 1] = 1
    levels, scale = quantized.quantize(weight, INT8, 0)
    assert (quantized.dequantize(levels, scale) == weight).all()
    assert np.isfinite(scale).all()


def arrays_of(model, flat):
    arrays = {}
    for layer, params in zip(model.layers, models.per_layer(model, flat), strict=True):
        for key, x in params.items():
            name = f"{layer.name}.{key}"
            arrays[name] = x
            if key == layer.matrix:
                arrays[name], arrays[f"{name}.scale"] = quantized.quantize(
                    x, INT8, int(layer.transposed)
                )
                arrays[f"{name}.inputs"] = np.array([0.05, 128], np.float32)
    return arrays


def test_a_quantised_model_is_close_to_the_original():
    model = models.mlp((20,), 5, models.default_loss(5), (33,))
    flat = models.initialize(model, 0)
    x = np.random.default_rng(1).normal(size=(9, 20)).astype(np.float32)
    expected = models.forward(model, models.per_layer(model, flat), models.caches(model), x)
    actual = models.forward(
        model, quantized.per_layer(model, model, arrays_of(model, flat)), models.caches(model), x
    )
    assert 0 < np.abs(actual - expected).max() < 0.05


@pytest.mark.parametrize("name", ["linear1.weight", "linear1.weight.scale", "linear2.bias"])
def test_a_parameter_that_is_missing_or_of_another_shape_is_named(name):
    model = models.mlp((20,), 5, models.default_loss(5), (33,))
    arrays = arrays_of(model, models.initialize(model, 0))
    for other in ({}, {name: np.ones((2, 2), arrays[name].dtype)}):
        with pytest.raises(CheckpointError, match=name.removesuffix(".scale")):
            quantized.per_layer(
                model, model, {key: x for key, x in arrays.items() if key != name} | other
            )


def test_a_model_without_matrices_is_not_quantised():
    with pytest.raises(UsageError, match="the model bare has no matrix to quantize"):
        quantized.matrices(nn.sequential("bare", nn.relu(), loss=nn.mean_squared_error()))


def test_a_matrix_whose_sums_could_overflow_int32_is_refused():
    assert quantized.MAX_INT8_TERMS * 127 * 127 < 2**31
    assert (
        len(quantized.matrices(nn.softmax((quantized.MAX_INT8_TERMS,), 1, nn.mean_squared_error())))
        == 1
    )
    with pytest.raises(UsageError, match="inputs, whose sum could overflow int32"):
        quantized.matrices(nn.softmax((quantized.MAX_INT8_TERMS + 1,), 1, nn.mean_squared_error()))
