"""Layers: values that describe their parameters and compute forward and backward.

A layer keeps no arrays. Parameters and gradients are views into arenas. Forward leaves arrays for
backward in a `cache`, a dict that the caller owns and clears. Images are (batch, height, width,
channels).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from math import prod, sqrt
from types import FunctionType
from typing import Any, NamedTuple, NoReturn, TypeVar
from weakref import WeakSet

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, accumulation_dtype, namespace
from hpcai.errors import UsageError
from hpcai.nn import memory
from hpcai.ops.reference.layers import convolved_sides
from hpcai.ops.shapes import HALVES, describe_argument
from hpcai.ops.signature import ARRAY_TYPES

Cache = dict[str, Any]
Params = dict[str, Array]
Multiply = Callable[[Array, Array | None], Array]
"""(x, bias) -> x W + bias, for weights that are not a plain array."""
Compute = TypeVar("Compute", bound=Callable[..., Any])

FUSABLE: WeakSet[Callable[..., Any]] = WeakSet()
"""The functions of the layers that fusion.py may replace.

A layer whose function was wrapped or replaced runs as it is.
"""

_TAKE_16_BITS: WeakSet[Callable[..., Any]] = WeakSet()
"""The functions of layers and losses that take f16 and bf16 arrays on a GPU; see half.py."""

_TAKE_ADDENDS: WeakSet[Callable[..., Any]] = WeakSet()
"""The `gradients` functions that add to Addends by themselves. Their wrappers do not."""

_IGNORE_PARAMS: WeakSet[Callable[..., Any]] = WeakSet()
"""The `gradients` functions that read no parameters, which ZeRO 3 then need not gather."""


class Addends(dict[str, Array]):
    """A layer's gradients so far, as from earlier micro-batches, to which more must be added."""


class Parameter(NamedTuple):
    """The shape and initial values of a parameter.

    Attributes:
        shape: on this rank.
        scale: see `initial`.
        initial: "uniform" within +-scale, "normal" with std `scale`, "constant" with the value
            `scale`, or "given" in `values`. "isotropic 3" is uniform, for a 3x3 kernel that equals
            its flips and its transpose.
        full_shape: the shape of the full array, if ranks split it.
        part: this rank's slices of the full array, which are then reshaped to `shape`.
    """

    shape: tuple[int, ...]
    scale: float
    initial: str = "uniform"
    full_shape: tuple[int, ...] | None = None
    part: tuple[slice, ...] = ()
    values: Array | None = None


class Layer(NamedTuple):
    """One layer of a model: its parameters, forward and backward.

    Attributes:
        forward: (params, cache, x) -> y.
        backward: (params, cache, dy) -> dx, the gradient of the input.
        gradients: (params, grads, cache, dy) writes the parameters' gradients into `grads`; None
            for a layer without parameters. It may be called after backward, or before it, so that
            the gradients are sent meanwhile. Neither function changes dy.
        shares_cache_with: the name of another layer, whose cache this layer uses.
        shares_parameters_with: the name of another layer, whose parameters this layer uses.
        matrix: the name of the parameter W in x W, if there is one. In inference its value may be a
            function (Multiply).
        transposed: whether that parameter is W^T.
        kind: names the operation for exporters, such as "conv2d". Only layers of a known kind can
            be written to ONNX.
        settings: of that operation, such as kernel and pad.
        build: only for a lazy layer, which lacks sizes. It gets the shape of the layer's input for
            a batch of one sample, and returns the layers that `sequential` puts in its place.
    """

    name: str
    parameters: dict[str, Parameter]
    forward: Callable[[Params, Cache, Array], Array]
    backward: Callable[[Params, Cache, Array], Array]
    gradients: Callable[[Params, Params, Cache, Array], None] | None = None
    shares_cache_with: str | None = None
    shares_parameters_with: str | None = None
    matrix: str = ""
    transposed: bool = False
    kind: str = ""
    settings: Mapping[str, Any] = {}
    build: Callable[[tuple[int, ...]], Sequence[Layer]] | None = None

    def slot_name(self, key: str) -> str:
        """Return the name that the layer's parameter `key` has in a model's layout."""
        return f"{self.shares_parameters_with or self.name}.{key}"


def mark_16_bits(function: Compute) -> Compute:
    """Declare that a function of a layer or a loss takes 16-bit arrays on a GPU.

    A wrapper of it needs a mark of its own.
    """
    _TAKE_16_BITS.add(getattr(function, "__func__", function))  # a bound method is short-lived
    return function


def takes_16_bits(function: Callable[..., Any]) -> bool:
    """Return whether `mark_16_bits` has marked the function."""
    function = getattr(function, "__func__", function)
    return isinstance(function, FunctionType) and function in _TAKE_16_BITS


def takes_addends(gradients: Compute) -> Compute:
    """Declare that a layer's `gradients` adds to its `grads` if they are Addends."""
    _TAKE_ADDENDS.add(gradients)
    return gradients


def ignores_params(gradients: Compute) -> Compute:
    """Declare that a layer's `gradients` does not read its `params`."""
    _IGNORE_PARAMS.add(gradients)
    return gradients


def gradients_need_params(layer: Layer) -> bool:
    """Return whether the layer's `gradients` may read its `params`."""
    return not (isinstance(layer.gradients, FunctionType) and layer.gradients in _IGNORE_PARAMS)


def write_gradients(layer: Layer, params: Params, grads: Params, cache: Cache, dy: Array) -> None:
    """Write a layer's gradients into `grads`, or add them if these are Addends."""
    function = layer.gradients
    assert function is not None
    if isinstance(function, FunctionType) and function in _TAKE_ADDENDS:
        function(params, grads, cache, dy)
    elif isinstance(grads, Addends):
        add_through_scratch(function, params, grads, cache, dy)
    else:
        _assign(function, params, grads, cache, dy)


def _assign(
    gradients: Callable[..., None], params: Params, grads: Params, cache: Cache, dy: Array
) -> None:
    written = dict(grads)
    gradients(params, written, cache, dy)
    for key, view in grads.items():
        if written[key] is not view:  # a user's layer has assigned an array of its own
            view[...] = written[key]


def add_through_scratch(
    gradients: Callable[..., None], params: Params, addends: Params, cache: Cache, dy: Array
) -> None:
    """Let a layer's `gradients` write into scratch memory, and add that to `addends`."""
    scratch = {key: buffer(view.shape, view) for key, view in addends.items()}
    _assign(gradients, params, scratch, cache, dy)
    for key, view in addends.items():
        view += scratch[key]


def supports_16_bits(layer: Layer) -> Layer:
    """Declare that the layer takes 16-bit arrays on a GPU, and return it.

    This covers x, y, dy, dx and the parameters; `grads` stay f32.
    """
    for function in functions_of(layer):
        mark_16_bits(function)
    return layer


def has_16_bit_support(layer: Layer) -> bool:
    """Return whether all functions of the layer take 16-bit arrays on a GPU."""
    return all(map(takes_16_bits, functions_of(layer)))


def functions_of(layer: Layer) -> list[Callable[..., Any]]:
    """Return a layer's forward, backward and, if it has one, gradients."""
    return [
        function
        for function in (layer.forward, layer.backward, layer.gradients)
        if function is not None
    ]


def lazy(name: str, build: Callable[[tuple[int, ...]], Sequence[Layer]]) -> Layer:
    """Return a layer whose sizes `sequential` infers. build: see Layer."""
    require_sizes(name)

    def raise_unbuilt(*arguments: Any) -> NoReturn:
        raise UsageError(
            f"layer {name!r} has no sizes yet; put it into nn.sequential(..., inputs=data.shape)"
        )

    return Layer(name, {}, raise_unbuilt, raise_unbuilt, build=build)


def require_sizes(name: str, minimum: int = 1, **sizes: Any) -> None:
    """Raise UsageError unless `name` is a string and all sizes are integers in [minimum, 2**31)."""
    if not isinstance(name, str):
        raise UsageError(
            f"expected a layer's name as its first argument, got {describe_argument(name)}"
        )
    for key, size in sizes.items():
        if not isinstance(size, (int, np.integer)) or not minimum <= size < 2**31:
            message = (
                f"layer {name!r}: expected {key} to be an integer from {minimum} to below 2**31, "
                f"got {describe_argument(size)}"
            )
            if key == "outputs" and size is None:
                message += "; to infer the inputs, give only outputs=N"
            raise UsageError(message)


def image_channels(name: str, shape: tuple[int, ...]) -> int:
    """Return the channels of a layer's input.

    Raises: UsageError if `shape` is not that of a batch of images.
    """
    if len(shape) != 4:
        raise UsageError(
            f"layer {name!r}: expected images of (height, width, channels), got samples of shape "
            f"{shape[1:]}; put nn.reshape before the layer"
        )
    return shape[3]


def linear(name: str, inputs: int | None = None, outputs: int | None = None) -> Layer:
    """y = x W + b.

    x: (b, inputs), W: (inputs, outputs); initial W and b uniform in +-1/sqrt(inputs).

    inputs: None infers them.
    """
    if inputs is None or outputs is None:
        require_sizes(name, outputs=outputs)
        return lazy(name, lambda shape: (linear(name, shape[-1], outputs),))
    bound = 1 / sqrt(inputs)
    return matmul(name, Parameter((inputs, outputs), bound), Parameter((outputs,), bound))


def matmul(
    name: str,
    weight: Parameter,
    bias: Parameter | None,
    adds_bias: bool = True,
    transposed: bool = False,
    key: str = "weight",
) -> Layer:
    """y = x W + b, for x (b, inputs) and W (inputs, outputs). See also `matmul_gelu`.

    Args:
        bias: None for y = x W.
        adds_bias: whether this rank adds b. If ranks split the inputs and sum their partial
            results, only one of them does.
        transposed: whether the parameter is W^T. Its gradient is then faster to compute if there
            are more outputs than inputs.
        key: the name of that parameter.
    """
    outputs = weight.shape[0 if transposed else 1]

    @dims(2)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        cache["x"] = x
        b = params["bias"] if bias and adds_bias else None
        if cache.get("pads_rows") and b is None and not callable(params[key]):  # see chunked.py
            from hpcai.ops.gpu import cublas

            y = cublas.with_padded_rows(len(x), outputs, x)
            return cublas.gemm(y, x, _transposed_if(params[key], transposed))
        return apply_linear(x, params[key], outputs, transposed, b)

    @takes_addends
    @dims(2)
    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        adds = isinstance(grads, Addends)
        if transposed:
            ops.matmul_into(grads[key], dy.T, cache["x"], None, adds)
        else:
            ops.matmul_into(grads[key], cache["x"].T, dy, None, adds)
        if bias and adds:
            grads["bias"] += ops.column_sums_into(buffer(bias.shape, grads["bias"]), dy)
        elif bias:
            ops.column_sums_into(grads["bias"], dy)

    @dims(2)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return ops.matmul_into(
            buffer(cache["x"].shape, dy), dy, _transposed_if(params[key], not transposed)
        )

    parameters = {key: weight, "bias": bias} if bias else {key: weight}
    layer = Layer(
        name,
        parameters,
        forward,
        backward,
        gradients,
        matrix=key,
        transposed=transposed,
        kind="linear",
    )
    return supports_16_bits(layer)


def apply_linear(
    x: Array, weight: Any, outputs: int, transposed: bool = False, bias: Array | None = None
) -> Array:
    """Return x W + b, (len(x), outputs).

    weight: W, or W^T if `transposed`, or a function (Multiply).
    """
    if callable(weight):
        return weight(x, bias)
    return ops.matmul_into(
        buffer((len(x), outputs), x), x, _transposed_if(weight, transposed), bias
    )


def _transposed_if(weight: Array, transposed: bool) -> Array:
    return weight.T if transposed else weight


def matmul_gelu(
    name: str, weight: Parameter, bias: Parameter, transposed: bool = False, by_tanh: bool = False
) -> Layer:
    """y = gelu(x W + b), as `matmul` then `gelu`.

    One pass over y computes bias, GELU and GELU's derivative, which the cache keeps for backward.
    by_tanh: approximate GELU by tanh.
    """
    product = matmul(name, weight, None, transposed=transposed)

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        y = product.forward(params, cache, x)
        cache["slope"] = buffer(y.shape, y)
        return ops.bias_gelu_into(y, cache["slope"], params["bias"], by_tanh)

    def preactivation_gradient(cache: Cache, dy: Array) -> Array:
        """Return the gradient of x W + b.

        The first call computes it, overwriting the slope, and also the gradient of the bias.
        """
        if "slope" in cache:
            cache["dbias"] = buffer(bias.shape, dy, accumulation_dtype(dy.dtype))
            cache["dz"] = ops.multiply_and_sum_into(cache.pop("slope"), dy, cache["dbias"])
        return cache["dz"]

    @takes_addends
    @dims(2)
    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        assert product.gradients is not None
        product.gradients(params, grads, cache, preactivation_gradient(cache, dy))
        if isinstance(grads, Addends):
            grads["bias"] += cache["dbias"]
        else:
            grads["bias"][...] = cache["dbias"]

    @dims(2)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return product.backward(params, cache, preactivation_gradient(cache, dy))

    parameters = {"weight": weight, "bias": bias}
    return supports_16_bits(
        Layer(
            name, parameters, forward, backward, gradients, matrix="weight", transposed=transposed
        )
    )


def relu(name: str = "relu") -> Layer:
    """y = max(x, 0)."""

    @dims(0)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        cache["y"] = ops.relu_into(buffer(x.shape, x), x)
        return cache["y"]

    @dims(0)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return ops.relu_backward_into(buffer(dy.shape, dy), dy, cache["y"])

    FUSABLE.update((forward, backward))
    return supports_16_bits(Layer(name, {}, forward, backward, kind="relu"))


def gelu(name: str = "gelu") -> Layer:
    """y = x Phi(x), exact. Source: Hendrycks & Gimpel, arXiv:1606.08415."""

    @dims(0)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        cache["x"] = x
        return ops.gelu_into(buffer(x.shape, x), x)

    @dims(0)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return ops.gelu_backward_into(buffer(dy.shape, dy), dy, cache["x"])

    return supports_16_bits(Layer(name, {}, forward, backward, kind="gelu"))


def reshape(name: str, shape: tuple[int, ...]) -> Layer:
    """(b, ...) becomes (b, *shape); a view."""

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        cache["shape"] = x.shape
        return x.reshape(len(x), *shape)

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return dy.reshape(cache["shape"])

    return supports_16_bits(
        Layer(name, {}, forward, backward, kind="reshape", settings={"shape": shape})
    )


def channels_last(name: str, shape: tuple[int, int, int]) -> Layer:
    """(b, ...) images of `shape` (channels, height, width) become (b, height, width, channels)."""

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        cache["shape"] = x.shape
        return namespace(x).ascontiguousarray(x.reshape(len(x), *shape).transpose(0, 2, 3, 1))

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return namespace(dy).ascontiguousarray(dy.transpose(0, 3, 1, 2)).reshape(cache["shape"])

    return supports_16_bits(
        Layer(name, {}, forward, backward, kind="channels_last", settings={"shape": shape})
    )


def flatten(shape: tuple[int, ...] | None = None) -> Layer:
    """(b, *shape) becomes (b, k), k the product of `shape`; a view. shape: None infers it."""
    if shape is None:
        return lazy("flatten", lambda batch: (flatten(batch[1:]),))
    return reshape("flatten", (prod(shape),))


def conv2d(
    name: str,
    inputs: int | None = None,
    outputs: int | None = None,
    kernel: int = 3,
    pad: int | None = None,
    stride: int = 1,
    groups: int = 1,
) -> Layer:
    """Cross-correlation of x (b, h, w, inputs), which gives (b, h', w', outputs).

    h' = (h + 2 pad - kernel) // stride + 1. W is (kernel * kernel * inputs / groups, outputs), and
    initialized as in `linear`.

    Args:
        inputs: None infers them; then samples of (h, w) count as images of one channel.
        pad: zeros on each side. None: kernel // 2, which keeps h' = h for an odd kernel and
            stride 1.
        groups: inputs and outputs are divided into this many groups, and a group of outputs reads
            only its own inputs.
    """
    require_sizes(name, outputs=outputs, kernel=kernel, stride=stride, groups=groups)
    pad = kernel // 2 if pad is None else pad
    require_sizes(name, minimum=0, pad=pad)

    def build(shape: tuple[int, ...]) -> tuple[Layer, ...]:
        """Return the layers for this input shape; images without channels get one channel."""
        if len(shape) == 3:
            add_channel = reshape("image", (*shape[1:], 1))
            return add_channel, conv2d(name, 1, outputs, kernel, pad, stride, groups)
        return (conv2d(name, image_channels(name, shape), outputs, kernel, pad, stride, groups),)

    if inputs is None or outputs is None:
        return lazy(name, build)
    require_sizes(name, inputs=inputs)
    if inputs % groups or outputs % groups:
        raise UsageError(
            f"layer {name!r}: expected a number of groups that divides {inputs} inputs and "
            f"{outputs} outputs, got {groups}"
        )
    fan_in = kernel * kernel * inputs // groups
    sizes = (kernel, pad, stride, groups)
    bound = 1 / sqrt(fan_in)

    @dims(4)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Return the convolution of images x. Raises: ValueError if the kernel exceeds them."""
        cache["x"] = x
        b = len(x)
        h, w = convolved_sides(x, kernel, pad, stride)
        if min(h, w) < 1:
            raise ValueError(
                f"conv2d: expected padded images at least as large as the kernel of {kernel}, got "
                f"{x.shape[1:3]}"
            )
        if callable(params["weight"]):
            return forward_by_im2col(params, x, b * h * w).reshape(b, h, w, outputs)
        y = buffer((b, h, w, outputs), x)
        # The last arguments turn off what fusion.py uses: pooling, its indices, and ReLU.
        return ops.conv2d_into(
            y, x, contiguous(params["weight"]), params["bias"], *sizes, 1, None, False
        )

    def forward_by_im2col(params: Params, x: Array, pixels: int) -> Array:
        """Convolve by im2col, for a weight that is a function (Multiply).

        The function computes all outputs for each group's inputs; the group keeps only its own.
        """
        cols = buffer((pixels, fan_in), x)
        y = buffer((pixels, groups, outputs // groups), x)
        for g in range(groups):
            by_group = x.reshape(*x.shape[:3], groups, x.shape[3] // groups)
            group_x = contiguous(by_group[:, :, :, g])
            patches = ops.im2col_into(cols, group_x, kernel, pad, stride)
            products = apply_linear(patches, params["weight"], outputs, bias=params["bias"])
            if groups == 1:
                return products
            y[:, g] = products.reshape(y.shape)[:, g]
        return y

    @dims(4)
    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        # The last arguments say that no pooling and no ReLU are fused.
        ops.conv2d_gradients_into(
            grads["weight"], grads["bias"], contiguous(dy), cache["x"], *sizes, 1, None, None
        )

    @dims(4)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        dy = contiguous(dy)
        weight = contiguous(params["weight"])
        # The last arguments say that no pooling and no ReLU are fused.
        return ops.conv2d_backward_into(
            buffer(cache["x"].shape, dy), dy, weight, *sizes, 1, None, None
        )

    shapes = {"weight": Parameter((fan_in, outputs), bound), "bias": Parameter((outputs,), bound)}
    settings = {"kernel": kernel, "pad": pad, "stride": stride}
    if groups > 1:
        settings["groups"] = groups
    FUSABLE.update((forward, backward, gradients))
    return supports_16_bits(
        Layer(
            name,
            shapes,
            forward,
            backward,
            gradients,
            matrix="weight",
            kind="conv2d",
            settings=settings,
        )
    )


def contiguous(x: Array) -> Array:
    """Return x, or a contiguous copy of it."""
    return x if x.flags.c_contiguous else x.copy()


def max_pool(name: str = "max_pool", size: int = 2) -> Layer:
    """Maximum over size x size tiles: (b, h, w, c) to (b, h // size, w // size, c).

    Leftover rows and columns are dropped.
    """

    @dims(4)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        b, h, w, c = x.shape
        cache["input"] = x.shape
        y = buffer((b, h // size, w // size, c), x)
        winner = cache["winner"] = buffer(y.shape, x, np.uint8)  # the argmax within each tile
        return ops.max_pool_into(y, winner, x, size)

    @dims(4)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        winner = cache["winner"]
        return ops.max_pool_backward_into(buffer(cache["input"], dy), dy, winner, size)

    FUSABLE.update((forward, backward))
    return supports_16_bits(
        Layer(name, {}, forward, backward, kind="max_pool", settings={"size": size})
    )


def dims(count: int) -> Callable[[Compute], Compute]:
    """Return a decorator that checks the number of dims of a layer's array (0: at least one).

    Operations check the rest.
    """

    def decorate(compute: Compute) -> Compute:
        """Wrap a layer's forward, backward or gradients with the check."""

        @wraps(compute)
        def checked(*args: Any) -> Any:
            """Raise TypeError unless the last argument, x or dy, is an array with these dims."""
            x = args[-1]
            is_array = type(x) in ARRAY_TYPES or namespace(x) is not np
            if not is_array or (x.ndim != count if count else x.ndim == 0):
                expected = count or "one or more"
                raise TypeError(
                    f"a layer expected an array of {expected} dims, got {describe_argument(x)}"
                )
            return compute(*args)

        return checked  # type: ignore[return-value]

    return decorate


def buffer(shape: tuple[int, ...], like: Array, dtype: Any = None) -> Array:
    """Return an uninitialized array from the pool (memory.py); by default of `like`'s dtype."""
    dtype = like.dtype if dtype is None else dtype
    xp = namespace(like)
    return memory.empty(shape, dtype) if xp is np else xp.ndarray(shape, dtype)


def to_f32(x: Array) -> Array:
    """Return an f32 copy of an f16 or bf16 array; any other array as it is."""
    return _cast(x, np.float32) if x.dtype in HALVES else x


def to_16_bits(x: Array, dtype: np.dtype) -> Array:
    """Return an f32 array rounded to `dtype`, f16 or bf16; any other array as it is."""
    return _cast(x, dtype) if x.dtype == np.float32 else x


def _cast(x: Array, dtype: Any) -> Array:
    out = buffer(x.shape, x, dtype)
    ops.cast_into(out.reshape(-1), contiguous(x).reshape(-1))
    return out
