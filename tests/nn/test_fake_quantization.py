"""Training with rounded numbers: what PyTorch's fake quantization computes, and what the small
model will compute.
"""

import numpy as np
import pytest

from hpcai.common import arena
from hpcai.common.xp import int4
from hpcai.errors import UsageError
from hpcai.nn import fake_quantization, models, quantized
from hpcai.nn.gpt_model import Shape, gpt
from hpcai.nn.quantized import Form
from hpcai.nn.sequence import BatchPosition
from hpcai.parallel import tensor
from tests.support import device
from tests.support.serve.trained import on_mesh

INT8 = np.dtype(np.int8)


@pytest.mark.slow
@pytest.mark.parametrize("library", ["numpy", "cupy"])
@pytest.mark.parametrize(
    "form", [Form(INT8, 0), Form(INT8, 1), Form(int4, 0, 32), Form(int4, 1, 64)]
)
@pytest.mark.parametrize("shape", [(1, 1), (64, 7), (100, 33), (33, 100), (128, 128)])
def test_weights_are_those_that_the_levels_stand_for(library, form, shape):
    weight = np.random.default_rng(0).normal(size=shape).astype(np.float32)
    weight[:, 0] = 0
    expected = quantized.dequantize(
        *quantized.quantize(weight, *form, search_clip=False), form.group
    )
    for dtype in (np.float32, np.float64):
        actual = fake_quantization.fake_quantize_weight(
            device.on(device.library(library), weight.astype(dtype)), form
        )
        assert actual.dtype == dtype
        assert (device.off(actual) == expected).all()


def learned(model, flat, x, dy):
    """Output and gradients of a forward and a backward pass in training."""
    params = models.per_layer(model, flat)
    caches = models.caches(model)
    grads = np.zeros_like(flat)
    y = models.forward(model, params, caches, x, moment=BatchPosition(0, 0)).copy()
    models.backward(model, params, models.per_layer(model, grads), caches, dy)
    return y, grads


@pytest.mark.slow
@pytest.mark.parametrize("name", ["int8", "int4:32"])
def test_outputs_and_gradients_are_those_of_pytorch(name):
    """torch rounds weights by channel (int4: by group) and inputs as a whole; a quarter of the
    inputs lie beyond the levels.
    """
    torch = pytest.importorskip("torch")
    whole = models.mlp((128,), 5, models.default_loss(5), (64,))
    model, ranges = fake_quantization.with_fake_quantization(whole, name)
    rng = np.random.default_rng(1)
    flat, x, dy = (
        models.initialize(whole, 0),
        *(rng.normal(size=(40, n)).astype(np.float32) for n in (128, 5)),
    )
    if ranges is not None:
        ranges.known[...] = [[0.5, 1.2], [0.0, 0.3]]
    actual, grads = learned(model, flat, x, dy)

    def rounded(weight):
        group = len(weight) if name == "int8" else 32
        rows = weight.T.reshape(-1, group)
        top = 127 if name == "int8" else 7
        scale = rows.detach().abs().amax(1) / top
        zero = torch.zeros(len(rows), dtype=torch.int32)
        return (
            torch.fake_quantize_per_channel_affine(rows, scale, zero, 0, -top, top)
            .reshape(weight.T.shape)
            .T
        )

    def narrowed(x, i):
        if ranges is None:
            return x
        below, above = ranges.known[i].tolist()
        scale = (below + above) / 255
        return torch.fake_quantize_per_tensor_affine(x, scale, round(below / scale), 0, 255)

    own = {
        key: torch.tensor(x, requires_grad=True)
        for key, x in arena.views(flat, whole.layout).items()
    }
    hidden = torch.relu(
        narrowed(torch.tensor(x), 0) @ rounded(own["linear1.weight"]) + own["linear1.bias"]
    )
    y = narrowed(hidden, 1) @ rounded(own["linear2.weight"]) + own["linear2.bias"]
    y.backward(torch.tensor(dy))
    np.testing.assert_allclose(actual, y.detach().numpy(), atol=2e-5)
    for key, grad in arena.views(grads, whole.layout).items():
        np.testing.assert_allclose(grad, own[key].grad.numpy(), atol=1e-4, err_msg=key)
    if ranges is not None:
        np.testing.assert_array_equal(ranges.seen[0], [-x.min(), x.max()])


def test_inputs_are_rounded_only_once_their_range_is_known():
    whole = models.mlp((4,), 3, models.default_loss(3), (8,))
    model, ranges = fake_quantization.with_fake_quantization(whole, "int8")
    flat = models.initialize(whole, 0)
    x = np.random.default_rng(0).normal(size=(5, 4)).astype(np.float32)
    learned(model, flat, x, np.ones((5, 3), np.float32))
    assert fake_quantization.fake_quantize_inputs(x, *ranges.known[0]) == (x, None)
    first = ranges.seen.copy()
    ranges.follow(first)
    assert (ranges.known == first).all()
    ranges.follow(2 * first)
    np.testing.assert_allclose(ranges.known, 1.1 * first, rtol=1e-6)


def test_scales_that_ranks_would_share_are_refused():
    shape = Shape(layers=1, width=64, heads=2, context=4)

    def program(mesh):
        model = gpt(shape, split=tensor.split(mesh.tp))
        fake_quantization.with_fake_quantization(model, "int4:32")
        with pytest.raises(
            UsageError,
            match=r"block1/attention/out\.weight .* 64 inputs into parts of 32; take dp and pp$",
        ):
            fake_quantization.with_fake_quantization(model, "int4")
        with pytest.raises(
            UsageError, match="all inputs of block1/attention/out.weight .* or --quantize int4"
        ):
            fake_quantization.with_fake_quantization(model, "int8")

    on_mesh("tp=2", program)
