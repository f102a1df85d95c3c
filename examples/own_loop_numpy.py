"""A loop in numpy that survives pre-emption: mpirun -n 2 python examples/own_loop_numpy.py"""

import numpy as np

import hpcai  # added

rng = np.random.default_rng(0)
x = rng.normal(size=(3000, 128))
y = x @ rng.normal(size=(128, 64))
batches = rng.integers(len(x), size=(100, 96))
params = {"w": np.zeros((128, 64)), "b": np.zeros(64)}

reducer = hpcai.GradientReducer(compress="int8")  # added
with hpcai.Run("runs/numpy") as run:  # added
    run.track(params=params, reducer=reducer)  # added
    for step in run.steps(100):
        batch = batches[step][run.comm.chunk(96)]
        error = x[batch] @ params["w"] + params["b"] - y[batch]
        grads = {"w": x[batch].T @ error / len(batch), "b": error.mean(0)}
        reducer.mean(grads)  # added
        for name in params:
            params[name] -= 0.05 * grads[name]
        run.log(loss=np.mean(error**2))  # added

print(f"loss {np.mean((x @ params['w'] + params['b'] - y) ** 2):.2f}")
