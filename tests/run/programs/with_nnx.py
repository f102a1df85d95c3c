"""A model of Flax NNX with BatchNorm and dropout, which the loop changes in place."""

import numpy as np
import optax
from flax import nnx

import hpcai  # added

np.random.seed(0)
rngs = nnx.Rngs(0)
layers = (nnx.Linear(4, 4, rngs=rngs), nnx.BatchNorm(4, rngs=rngs), nnx.Dropout(0.2, rngs=rngs))
model = nnx.Sequential(*layers, nnx.relu)
optimizer = nnx.Optimizer(model, optax.adamw(0.01), wrt=nnx.Param)
gradient = nnx.grad(lambda model, x: ((model(x) - x**2) ** 2).mean())

reducer = hpcai.GradientReducer()  # added
with hpcai.Run("run") as run:  # added
    run.track(model=model, optimizer=optimizer)  # added
    for _ in run.steps(4):  # changed
        x = np.random.randn(12, 4)[run.comm.chunk(12)]  # changed
        optimizer.update(model, reducer.mean(gradient(model, x)))  # changed
