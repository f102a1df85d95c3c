"""A recurrent network of Equinox, whose batches come from an endless generator."""

import equinox as eqx
import jax
import numpy as np
import optax

import hpcai  # added


def shuffled_batches(series, size):
    while True:
        yield from series[np.random.permutation(len(series))].reshape(-1, size, 3, 1)


@eqx.filter_grad
def gradient(model, batch):
    cell, head = model
    hidden = np.zeros((len(batch), 4), np.float32)
    for time in range(2):
        hidden = jax.vmap(cell)(batch[:, time], hidden)
    return ((jax.vmap(head)(hidden) - batch[:, 2]) ** 2).mean()


np.random.seed(0)
batches = shuffled_batches(np.random.randn(24, 3).astype(np.float32), 12)
model = eqx.nn.GRUCell(1, 4, key=jax.random.key(0)), eqx.nn.MLP(4, 1, 4, 1, key=jax.random.key(1))
adam = optax.adam(0.01)
moments = adam.init(eqx.filter(model, eqx.is_array))

reducer = hpcai.GradientReducer()  # added
with hpcai.Run("run") as run:  # added
    model, moments = run.track(model=model, moments=moments)  # added
    for batch in run.batches(batches, steps=5):  # changed
        grads = reducer.mean(gradient(model, batch[run.comm.chunk(12)]))  # changed
        updates, moments = adam.update(grads, moments)
        model = eqx.apply_updates(model, updates)
        run.track(model=model, moments=moments)  # added
