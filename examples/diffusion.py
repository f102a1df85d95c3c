"""Learn a field from a field in an HDF5 file: mpirun -n 2 python examples/diffusion.py

The model predicts the temperature of a copper plate after one second. Needs h5py.
"""

import h5py
import numpy as np

import hpcai

CELLS = 16
SPACING = 0.01  # m
DIFFUSIVITY = 1.1e-4  # m^2/s
TIME_STEP = 0.1  # s


def hot_spots(count, seed):
    """Return plates at 293 K, each with one spot that is 20 to 80 K hotter."""
    rng = np.random.default_rng(seed)
    rows, columns = np.indices((CELLS, CELLS))
    row, column = rng.uniform(0, CELLS, (2, count, 1, 1))
    heat = rng.uniform(20, 80, (count, 1, 1))
    return 293 + heat * np.exp(-((rows - row) ** 2 + (columns - column) ** 2) / 18)


def solve(plates):
    """Return the temperatures after 10 explicit steps of the heat equation, with periodic edges."""
    for _ in range(10):
        neighbors = sum(np.roll(plates, shift, axis) for shift in (-1, 1) for axis in (1, 2))
        plates = plates + DIFFUSIVITY * TIME_STEP / SPACING**2 * (neighbors - 4 * plates)
    return plates


comm = hpcai.init()
if comm.rank == 0:
    with h5py.File("plates.h5", "w") as file:
        file["before"] = before = hot_spots(2000, seed=0)
        file["after"] = solve(before)
comm.barrier()

trained = hpcai.fit(
    "mlp", "plates.h5", label_column="after", hidden=(128,), epochs=20, run_dir="runs/plates"
)
if comm.rank == 0:
    plate = hot_spots(1, seed=1)
    predicted = trained.predict(plate)
    error = np.abs(predicted - solve(plate)).mean()
    print(f"a new plate of {predicted.shape[1:]}: mean error {error:.2f} K")
