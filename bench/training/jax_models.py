"""bench.training.step's models in JAX, as its users write them.

There is one jitted step with donated parameters, data-parallel over JAX's own Gloo.

Each rank has one core: XLA computes with as many threads as the process may use cores, so bind the
ranks before `load`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import numpy as np

from bench.harness.processes import free_port
from hpcai.comm.communicator import Communicator
from hpcai.nn.layers import Layer
from hpcai.nn.models import Model
from hpcai.train.options.options import Options


def load(comm: Communicator) -> Any:
    """jax, started among the ranks; None where it is not installed. Collective."""
    os.environ.setdefault("JAX_PLATFORMS", "cpu")
    try:
        import jax
    except ImportError:
        return None

    if comm.size > 1:
        jax.config.update("jax_cpu_collectives_implementation", "gloo")
        port = comm.on_root(lambda: free_port("127.0.0.1"))
        jax.distributed.initialize(f"127.0.0.1:{port}", comm.size, comm.rank)
    return jax


def step(
    jax: Any,
    options: Options,
    comm: Communicator,
    model: Model,
    initial: dict[str, Any],
    x: Any,
    y: Any,
) -> Callable[[], float]:
    """Return a function that makes a training step and returns the mean loss over all ranks."""
    from jax.sharding import Mesh, NamedSharding, PartitionSpec

    mesh = Mesh(np.array(jax.devices()), ("data",))
    rows = NamedSharding(mesh, PartitionSpec("data"))
    replicated = NamedSharding(mesh, PartitionSpec())

    def replicate(value: Any) -> Any:
        return jax.make_array_from_process_local_data(replicated, np.asarray(value))

    inputs, labels = (
        jax.make_array_from_process_local_data(rows, np.ascontiguousarray(array))
        for array in (x, y.astype(np.int32))
    )
    start, update = (adam_state, adamw) if options.model == "gpt" else (momentum_state, momentum)
    params = {name: replicate(value) for name, value in initial.items()}
    state = jax.tree.map(replicate, start(initial))

    def loss_of(params: Any, x: Any, y: Any) -> Any:
        output = (
            gpt(jax, options, params, x)
            if options.model == "gpt"
            else layers(jax, model, params, x)
        )
        logits = output.reshape(y.size, -1)
        chosen = jax.numpy.take_along_axis(jax.nn.log_softmax(logits), y.reshape(-1, 1), 1)
        return -chosen.mean()

    def train_step(params: Any, state: Any, x: Any, y: Any) -> Any:
        loss, grads = jax.value_and_grad(loss_of)(params, x, y)
        return *update(jax, options, params, grads, state), loss

    jitted = jax.jit(
        train_step, donate_argnums=(0, 1), out_shardings=(replicated, replicated, replicated)
    )

    def call() -> float:
        nonlocal params, state
        params, state, loss = jitted(params, state, inputs, labels)
        return float(loss)

    return call


def layers(jax: Any, model: Model, params: Any, x: Any) -> Any:
    """The layers of an mlp, a cnn or a resnet."""
    skipped = []
    for layer in model.layers:
        if layer.kind == "fork":
            skipped.append(x)
        elif layer.kind == "switch":
            x, skipped[-1] = skipped[-1], x
        elif layer.kind == "join":
            x = x + skipped.pop()
        elif layer.parameters:
            x = (
                _weighted(jax, layer, params[f"{layer.name}.weight"], x)
                + params[f"{layer.name}.bias"]
            )
        elif layer.kind == "max_pool":
            x = jax.lax.reduce_window(x, -np.inf, jax.lax.max, (1, 2, 2, 1), (1, 2, 2, 1), "VALID")
        elif layer.kind == "reshape":
            x = x.reshape(len(x), *layer.settings["shape"])
        else:
            x = {"relu": jax.nn.relu, "global_avg_pool": lambda x: x.mean((1, 2))}[layer.kind](x)
    return x


def _weighted(jax: Any, layer: Layer, weight: Any, x: Any) -> Any:
    """A layer with parameters, without its bias."""
    if layer.kind == "linear":
        return x @ weight
    if layer.kind == "conv2d":
        kernel, pad, stride = (layer.settings[key] for key in ("kernel", "pad", "stride"))
        filters = weight.reshape(kernel, kernel, x.shape[3], -1)
        orders = ("NHWC", "HWIO", "NHWC")
        return jax.lax.conv_general_dilated(
            x, filters, (stride, stride), [(pad, pad)] * 2, dimension_numbers=orders
        )
    grouped = x.reshape(*x.shape[:3], layer.settings["groups"], -1)
    return jax.nn.standardize(grouped, (1, 2, 4), epsilon=1e-5).reshape(x.shape) * weight


def gpt(jax: Any, options: Options, params: Any, x: Any) -> Any:
    """Pre-norm blocks of causal attention and GELU."""
    heads = options.heads

    def norm(name: str, x: Any) -> Any:
        mean = x.mean(-1, keepdims=True)
        variance = x.var(-1, keepdims=True)
        normalized = (x - mean) * jax.lax.rsqrt(variance + 1e-5)
        return normalized * params[f"{name}.weight"] + params[f"{name}.bias"]

    def linear(name: str, x: Any, *, transposed: bool) -> Any:
        weight = params[f"{name}.weight"]
        return x @ (weight.T if transposed else weight) + params[f"{name}.bias"]

    hidden = params["embedding.token"][x] + params["embedding.position"]
    for i in range(1, options.layers + 1):
        batch, context, width = hidden.shape
        qkv = linear(
            f"block{i}/attention/qkv", norm(f"block{i}/attention/norm", hidden), transposed=True
        )
        q, k, v = (
            part.reshape(batch, context, heads, width // heads)
            for part in jax.numpy.split(qkv, 3, -1)
        )
        mixed = jax.nn.dot_product_attention(q, k, v, is_causal=True).reshape(batch, context, width)
        hidden = hidden + linear(f"block{i}/attention/out", mixed, transposed=False)
        up = jax.nn.gelu(
            linear(f"block{i}/hidden/up", norm(f"block{i}/hidden/norm", hidden), transposed=True),
            approximate=False,
        )
        hidden = hidden + linear(f"block{i}/hidden/down", up, transposed=False)
    return norm("head/norm", hidden) @ params["head.token"].T


def momentum_state(initial: dict[str, Any]) -> Any:
    return {name: np.zeros_like(value) for name, value in initial.items()}


def momentum(jax: Any, options: Options, params: Any, grads: Any, state: Any) -> Any:
    state = jax.tree.map(lambda m, g: options.momentum * m + g, state, grads)
    return jax.tree.map(lambda p, m: p - options.lr * m, params, state), state


def adam_state(initial: dict[str, Any]) -> Any:
    return (np.zeros((), np.float32), momentum_state(initial), momentum_state(initial))


def adamw(jax: Any, options: Options, params: Any, grads: Any, state: Any) -> Any:
    count, m, v = state
    count = count + 1
    m = jax.tree.map(lambda m, g: 0.9 * m + 0.1 * g, m, grads)
    v = jax.tree.map(lambda v, g: 0.999 * v + 0.001 * g * g, v, grads)

    def stepped(p: Any, m: Any, v: Any) -> Any:
        direction = (m / (1 - 0.9**count)) / (jax.numpy.sqrt(v / (1 - 0.999**count)) + 1e-8)
        return p - options.lr * (direction + 0.01 * p)

    return jax.tree.map(stepped, params, m, v), (count, m, v)
