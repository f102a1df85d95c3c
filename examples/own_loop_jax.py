"""A loop in JAX that survives pre-emption: mpirun -n 2 python examples/own_loop_jax.py"""

import jax
import jax.numpy as jnp

import hpcai  # added

x = jax.random.normal(jax.random.key(0), (3000, 128))
y = x @ jax.random.normal(jax.random.key(1), (128, 64))
batches = jax.random.randint(jax.random.key(2), (100, 96), 0, len(x))
params = {"w": jnp.zeros((128, 64)), "b": jnp.zeros(64)}


def loss(params, batch):
    """Return the mean squared error on these samples."""
    return jnp.mean((x[batch] @ params["w"] + params["b"] - y[batch]) ** 2)


gradient = jax.jit(jax.grad(loss))

reducer = hpcai.GradientReducer(compress="int8")  # added
with hpcai.Run("runs/jax") as run:  # added
    params, reducer = run.track(params=params, reducer=reducer)  # added
    for step in run.steps(100):
        grads = gradient(params, batches[step][run.comm.chunk(96)])
        grads = reducer.mean(grads)  # added
        params = jax.tree.map(lambda p, g: p - 1.6 * g, params, grads)
        run.track(params=params)  # added

print(f"loss {loss(params, jnp.arange(len(x))):.2f}")
