"""From field to field: the time until an R2 of 0.97 against PyTorch, and a large grid's memory.

    mpirun -n 2 --bind-to core python -m bench.training.fields [large | channels]

Needs the extra science, and PyTorch without an argument.
"""

from __future__ import annotations

import resource
import statistics
import sys
import tempfile
from functools import partial
from time import perf_counter
from typing import Any

import h5py
import numpy as np

import hpcai
from bench.harness.output import print_on_root, silenced, table_header, table_row
from bench.harness.processes import start_gloo
from hpcai.comm import Communicator

GOAL = 0.97
MAX_EPOCHS = 10
SEEDS = range(5)


def write_plates(path: str, count: int, shape: tuple[int, int]) -> None:
    """Write smooth random temperatures as x, and the heat equation's later solution as y."""
    rng = np.random.default_rng(0)
    squares = np.add.outer(*((2 * np.pi * np.fft.fftfreq(side)) ** 2 for side in shape))
    with h5py.File(path, "w") as file:
        arrays = [file.create_dataset(name, (count, *shape), "f4") for name in "xy"]
        for i in range(count):
            modes = np.fft.fft2(rng.normal(size=shape))
            for array, time in zip(arrays, (2, 4.4), strict=True):
                array[i] = 293 + 100 * np.fft.ifft2(modes * np.exp(-time * squares)).real


def with_hpcai(path: str, seed: int) -> tuple[float, int, float]:
    """Return seconds, epochs and R2 of the shortest run that reaches the goal."""
    for epochs in range(1, MAX_EPOCHS + 1):
        began = perf_counter()
        with silenced():
            trained = hpcai.fit(None, path, epochs=epochs, seed=seed, run_dir=f"{path}.run")
        if trained.summary["test_r2"] >= GOAL:
            break
    return perf_counter() - began, epochs, trained.summary["test_r2"]


def with_torch(
    torch: Any, comm: Communicator, batch: int, lr: float, path: str, seed: int
) -> tuple[float, int, float]:
    """As `with_hpcai`, for a CNN of 737 parameters under DDP."""
    nn = torch.nn
    began = perf_counter()
    with h5py.File(path) as file:
        x, y = (torch.from_numpy(file[name][:])[:, None] for name in "xy")
    x, y = ((values - values.mean()) / values.std() for values in (x, y))
    torch.manual_seed(seed)
    conv = partial(nn.Conv2d, kernel_size=3, padding=1)
    net = nn.Sequential(conv(1, 8), nn.ReLU(True), conv(8, 8), nn.ReLU(True), conv(8, 1))
    ddp = nn.parallel.DistributedDataParallel(net.to(memory_format=torch.channels_last))
    optimizer = torch.optim.Adam(net.parameters(), lr, fused=True)
    trained = len(x) * 4 // 5
    tested = torch.arange(trained + comm.rank, len(x), comm.size).split(8)
    epochs, r2 = 0, 0.0
    while r2 < GOAL and epochs < MAX_EPOCHS:
        for rows in torch.randperm(trained)[comm.rank :: comm.size].split(batch // comm.size):
            optimizer.zero_grad()
            nn.functional.mse_loss(ddp(x[rows]), y[rows]).backward()
            optimizer.step()
        with torch.no_grad():
            error = sum(float((net(x[rows]) - y[rows]).square().sum()) for rows in tested)
        r2 = 1 - comm.allreduce(error) / float((y[trained:] - y[trained:].mean(0)).square().sum())
        epochs += 1
    return perf_counter() - began, epochs, r2


def race(comm: Communicator, path: str) -> None:
    comm.on_root(lambda: write_plates(path, 2000, (64, 64)))
    torch = start_gloo(comm)
    ways: dict[str, Any] = {"hpcai, default options": with_hpcai}
    for batch, lr in ((4, 0.01), (8, 0.01), (16, 0.02), (32, 0.003)):
        ways[f"PyTorch, batch {batch}, lr {lr}"] = partial(with_torch, torch, comm, batch, lr)
    rounds = [{name: way(path, seed) for name, way in ways.items()} for seed in SEEDS]
    print_on_root(comm, table_header("", "seconds", "epochs", "R2"))
    for name in ways:
        columns = zip(*(results[name] for results in rounds), strict=True)
        print_on_root(
            comm, table_row(name, *(f"{statistics.median(values):.3g}" for values in columns))
        )


def large(comm: Communicator, path: str) -> None:
    comm.on_root(lambda: write_plates(path, 60, (721, 1440)))
    hpcai.fit(None, path, epochs=2, run_dir=f"{path}.run")
    print_peak(comm)


def write_weather(path: str, days: int, shape: tuple[int, int]) -> None:
    """Write 2 variables on 8 levels and 4 at the surface, each with a climate."""
    import netCDF4

    rng = np.random.default_rng(0)
    climate = 50 * np.cos(np.linspace(-1.5, 1.5, shape[0], dtype="f4"))[:, None]
    lengths = dict(zip(("time", "level", "lat", "lon"), (days, 8, *shape), strict=True))
    with netCDF4.Dataset(path, "w") as file:
        for dim, length in lengths.items():
            file.createDimension(dim, length)
        for number in range(6):
            dims = [dim for dim in lengths if dim != "level" or number < 2]
            variable = file.createVariable(f"v{number}", "f4", dims)
            anomaly = rng.standard_normal(variable.shape[1:], "f4")
            for day in range(days):
                anomaly = 0.9 * anomaly + 0.44 * rng.standard_normal(anomaly.shape, "f4")
                variable[day] = 10.0 ** (number - 3) * (250 + climate + anomaly)


def channels(comm: Communicator, path: str) -> None:
    """Train a forecast of 20 channels, resume it, and write its predictions."""
    comm.on_root(lambda: write_weather(path, 16, (721, 1440)))
    for epochs in (1, 2):
        hpcai.fit(None, path, lead=1, epochs=epochs, resume="auto", run_dir=f"{path}.run")
        print_peak(comm)
    hpcai.predictions(f"{path}.run", path, output=f"{path}.run/forecast.nc")
    print_peak(comm)


def print_peak(comm: Communicator) -> None:
    peak = comm.allreduce(1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, "max")
    print_on_root(comm, f"peak memory of a rank: {peak / 1e9:.2f} GB")


def main() -> None:
    comm = hpcai.init()
    with tempfile.TemporaryDirectory() as folder:
        measure = {"large": large, "channels": channels}[sys.argv[1]] if sys.argv[1:] else race
        measure(comm, comm.broadcast_object(f"{folder}/plates.h5"))
        comm.barrier()


if __name__ == "__main__":
    main()
