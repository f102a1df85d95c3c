"""The ways in which a Dataset is stored, and then given to `fit`.

A writer takes the Dataset, in which NaN marks missing values, and a path without a suffix.
"""

import h5py
import netCDF4
import numpy as np
import xarray as xr
import zarr


def netcdf(data, path, format="NETCDF4", group=None, **encoding):
    encodings = dict.fromkeys(data, encoding) if encoding else None
    data.to_netcdf(f"{path}.nc", format=format, group=group, encoding=encodings)


def masked_netcdf(data, path, is_packed=False, format="NETCDF4"):
    """Write as netCDF4 does by default: masked cells get a fill value that no attribute states."""
    with netCDF4.Dataset(f"{path}.nc", "w", format=format) as file:
        for dim, length in data.sizes.items():
            file.createDimension(dim, length)
        for name, array in data.items():
            variable = file.createVariable(name, "i2" if is_packed else "f4", array.dims)
            if is_packed:
                variable.scale_factor, variable.add_offset = 0.001, 280.0
            variable[:] = np.ma.masked_array(array.fillna(280), array.isnull())


def hdf5(data, path, fill=None, attribute=None, has_scales=False, group=""):
    """Write with h5py. `fill` stands in the attribute if that is named, else in the fillvalue."""
    with h5py.File(f"{path}.h5", "a") as file:
        parent = file.require_group(group or "/")
        for name, array in data.items():
            values = array if fill is None else array.fillna(fill)
            stored = parent.create_dataset(name, data=values, fillvalue=None if attribute else fill)
            if attribute:
                stored.attrs[attribute] = np.float32(fill)
            for axis, dim in enumerate(array.dims if has_scales else ()):
                if dim not in parent:
                    parent[dim] = data[dim].values.astype(float)
                    parent[dim].make_scale(dim)
                stored.dims[axis].attach_scale(parent[dim])


def zarr_by_xarray(data, path, version, **encoding):
    encodings = dict.fromkeys(data, encoding) if encoding else None
    data.to_zarr(f"{path}.zarr", zarr_format=version, encoding=encodings, consolidated=False)


def zarr_by_zarr(data, path, version, fill=0, has_names=True):
    group = zarr.open_group(f"{path}.zarr", mode="w", zarr_format=version)
    for name, array in data.items():
        if not has_names:
            names = {}
        elif version == 2:
            names = {"attributes": {"_ARRAY_DIMENSIONS": array.dims}}
        else:
            names = {"dimension_names": array.dims}
        group.create_array(name, data=array.fillna(fill).values, fill_value=fill, **names)


def npz(data, path):
    np.savez(path, **{name: array.values for name, array in data.items()})


def _splits(data):
    return {"train": data.isel(time=slice(64)), "test": data.isel(time=slice(64, None))}


def split_groups(data, path):
    for split, part in _splits(data).items():
        hdf5(part, path, group=split)


def split_folders(data, path, write=netcdf):
    for split, part in _splits(data).items():
        (path / split).mkdir(parents=True)
        write(part, path / split / "days")


def in_parts(data, path, write=netcdf, dim="time", length=7):
    """Write a folder with a file for each `length` steps, such as a month."""
    path.mkdir()
    for number, start in enumerate(range(0, data.sizes[dim], length)):
        write(data.isel({dim: slice(start, start + length)}), path / f"part_{number:02}")


def in_slices(data, path, write=netcdf, dim="time"):
    """Write a folder with a file for each step, in which `dim` is no dim."""
    path.mkdir()
    for number in range(data.sizes[dim]):
        write(data.isel({dim: number}), path / f"part_{number:02}")


def by_variable(data, path, write=netcdf):
    path.mkdir()
    for name in data:
        write(data[[name]], path / name)


def as_data_arrays(path):
    data = xr.load_dataset(path)
    return data.x, data.y


def as_arrays(path):
    return tuple(array.values for array in as_data_arrays(path))
