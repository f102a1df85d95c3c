"""The family's data: each function draws a Dataset, whose targets a small model learns in a second.

The target is `y`, unless a function says otherwise. `dims` are names between spaces, in the order
of their roles. A rule uses all dims of a sample, so it cannot be learned along other samples.
"""

import numpy as np
import xarray as xr


def noise(rng, dims, *shape):
    return xr.DataArray(rng.normal(size=shape), dims=dims.split())


def neighbors(x):
    """Return the sum of each cell's predecessors along the last two dims."""
    return sum(x.shift({dim: 1}, fill_value=0) for dim in x.dims[-2:])


def field(rng, dims="time lat lon", mean=0):
    x = noise(rng, dims, 80, 8, 10)
    return xr.Dataset({"x": mean + x, "y": mean + neighbors(x)})


def named_field(rng, dims="time lat lon", shape=(80, 8, 10)):
    """Air and wind give `soil`. Dims may be called x and y."""
    air, wind = noise(rng, dims, *shape), noise(rng, dims, *shape)
    return xr.Dataset({"air": 285 + air, "wind": wind, "soil": 283 + air + neighbors(wind)})


def ocean(rng):
    """A field without values on land."""
    data = field(rng, mean=280)
    return data.where((data.lat > 2) | (data.lon > 3))


def rain(rng):
    """Half of the targets are 0."""
    x = noise(rng, "time lat lon", 80, 8, 10)
    return xr.Dataset({"x": x, "y": x.clip(min=0)})


def runoff(rng):
    """Half of the inputs are 0."""
    x = noise(rng, "time lat lon", 80, 8, 10).clip(min=0)
    return xr.Dataset({"x": x, "y": 1 + neighbors(x)})


def plumes(rng, dims):
    """Plumes near the middle give `blurred`. Rows at the edge hardly vary, unlike levels."""
    cells = np.arange(16)
    row, column = rng.normal(8, 1.5, size=(2, 120, 1, 1))
    blurred = sharp = np.exp(-((cells[:, None] - row) ** 2 + (cells - column) ** 2) / 4)
    for axis in 1, 2, 1, 2:
        blurred = (np.roll(blurred, 1, axis) + 2 * blurred + np.roll(blurred, -1, axis)) / 4
    return xr.Dataset({"sharp": (dims.split(), sharp), "blurred": (dims.split(), blurred)})


def series(rng, dims):
    """The `response` sums a forcing along the second dim."""
    forcing = noise(rng, dims, 300, 12)
    return xr.Dataset({"forcing": forcing, "response": 0.3 * forcing.cumsum(forcing.dims[1])})


def sensors(rng, dims):
    """Features of very different sizes lie along the second dim, and count alike in `response`."""
    x = noise(rng, dims, 300, 10)
    sizes = xr.DataArray(np.logspace(-3, 3, 10), dims=x.dims[1])
    return xr.Dataset({"reading": x * sizes, "response": x.cumsum(x.dims[1])})


def ensemble_mean(rng, dims):
    """The target has no members: it is the mean along the second dim."""
    x = noise(rng, dims, *((300, 5) if len(dims.split()) == 2 else (80, 4, 8, 10)))
    return xr.Dataset({"x": x, "y": x.mean(x.dims[1])})


def ensemble(rng, dims, names=("x", "y")):
    """Each member along the first dim has a target of its own, which has the second name."""
    x = noise(rng, dims, 5, 24, 8, 10)
    return xr.Dataset({names[0]: x, names[1]: neighbors(x)})


def calibration(rng, dims):
    """Each member along the second dim has a target, which depends on the other members."""
    x = noise(rng, dims, 300, 5)
    return xr.Dataset({"x": x, "y": 0.3 * x + x.mean(x.dims[1])})


def levels(rng, dims, count=8, surface=False):
    """The size of the values falls by 10,000 along the second dim, as that of humidity does."""
    x = noise(rng, dims, 100, count, 8, 10)
    sizes = xr.DataArray(np.logspace(-2, -6, count), dims=x.dims[1])
    data = xr.Dataset({"q": (5 + x) * sizes, "y": (5 + x + 0.5 * neighbors(x)) * sizes})
    if surface:
        data["msl"] = 1e5 + 500 * x[:, 0]
    return data


def variables(rng, count, targets=("y",)):
    """Variables of very different sizes count alike, in targets of very different sizes."""
    x = noise(rng, "variable time lat lon", count, 100, 8, 10)
    sizes = np.logspace(-5, 5, count)
    inputs = {f"v{i}": size * (3 + x[i]) for i, size in enumerate(sizes)}
    outputs = {name: 1e-4**i * (9 + x[i:].sum("variable")) for i, name in enumerate(targets)}
    return xr.Dataset(inputs | outputs)


def viscous(rng):
    """A float for each sample changes the target."""
    data, viscosity = field(rng), noise(rng, "time", 80)
    return data.assign(viscosity=1e-3 * (5 + viscosity), y=data.y + viscosity)


def waves(rng, dims, shape):
    """`u` is to be forecast. Its dims are those of trajectories, if any, of time, and of a grid.

    A window moves along a strip of noise, so only one column of each step cannot be forecast.
    """
    *trajectories, steps, rows, columns = shape
    strip = rng.normal(size=(*trajectories, rows, steps + columns))
    u = np.stack([strip[..., step : step + columns] for step in range(steps)], -3)
    return xr.Dataset({"u": (dims.split(), u)})


def vectors(rng, mean, spread):
    """Two numbers near `mean` follow from four near 0."""
    x = rng.normal(size=(400, 4))
    y = mean + spread * (x[:, :2] + x[:, 2:])
    return xr.Dataset({"x": (("sample", "feature"), x), "y": (("sample", "output"), y)})


def plates(rng, mean, spread):
    """A field near `mean` follows from one near 0."""
    data = field(rng, "sample row column")
    return data.assign(y=mean + spread * data.y)


def laplacian(x):
    return sum(np.roll(x, shift, axis) for shift in (-1, 1) for axis in (1, 2)) - 4 * x


def diffusion(rng, mean, spread):
    """One step of the heat equation: input and target have one unit."""
    x = mean + spread * rng.normal(size=(80, 8, 8))
    dims = "sample", "row", "column"
    return xr.Dataset({"x": (dims, x), "y": (dims, x + 0.1 * laplacian(x))})
