"""The table of the family's members. All are right programs, though not all ran in each release."""

from functools import partial

import numpy as np
import xarray as xr

from tests.support.family import files, models, problems
from tests.support.family.member import Member

FIELD = {"epochs": 12}
SOIL = FIELD | {"label_column": "soil"}
LEVELS = {"epochs": 10, "label_column": "y"}
DENSE = {"epochs": 8, "batch": 32, "lr": 0.003, "hidden": (64,)}
RESPONSE = DENSE | {"label_column": "response", "lr": 0.01}
IMPUTED = FIELD | {"impute": "mean"}
OWN = {"epochs": 15, "batch": 16, "lr": 0.01}

MAP = {"time": "time", "lat": "latitude", "lon": "longitude"}
ENSEMBLE_DIMS = "member", "number", "ens", "realization", "run", "model"

FORMATS = {
    "netcdf4": files.netcdf,
    "classic": partial(files.netcdf, format="NETCDF4_CLASSIC"),
    "netcdf3": partial(files.netcdf, format="NETCDF3_64BIT"),
    "hdf5": files.hdf5,
    "hdf5_scales": partial(files.hdf5, has_scales=True),
    "zarr2": partial(files.zarr_by_xarray, version=2),
    "zarr3": partial(files.zarr_by_xarray, version=3),
}


def _name(*words):
    return "-".join(" ".join(map(str, words)).split())


def _plain(*dims):
    return dict.fromkeys(dims, "plain")


def grids():
    def grid(dims, order="", suffix="", options=SOIL, **more):
        draw = partial(problems.named_field, dims=dims)
        return Member(_name("grid", order or dims, suffix), draw, options, order=order, **more)

    for dims in "time lat lon", "t y x", "sample height width", "time depth x", "case j i":
        yield grid(dims)
    for first in "num_samples", "reactor", "latent", "long_axis", "realization", "run":
        yield grid(f"{first} y x")
    for order in "time lon lat", "lat lon time", "lat time lon":
        yield grid("time lat lon", order)
        yield grid("time lat lon", order, "cf", coordinates=MAP)
    yield grid("t y x", "x y t")
    yield grid("sample y x", "y x sample")
    yield grid("a b c", "b c a", "cf", coordinates=dict(zip("abc", MAP.values(), strict=True)))
    yield grid("a b c", "b c a", "sample_dim", SOIL | {"sample_dim": "a"})
    yield grid("a b c", "b c a", "unnamed", SOIL | {"sample_dim": "dim_2"}, write=files.hdf5)

    blurred = {"epochs": 6, "label_column": "blurred"}
    for dims in "y x", "height width", "depth x", "z x", "row column", "lever arm", "level x":
        yield Member(
            _name("plumes", dims), partial(problems.plumes, dims=f"sample {dims}"), blurred
        )


def series():
    def member(problem, dims, suffix="", options=RESPONSE, **more):
        name = _name(problem.__name__, dims, suffix)
        return Member(name, partial(problem, dims=dims), options, "mlp", **more)

    like_ensembles = "num_samples", "reactor", "membrane", "ensayo", "realization", "member", "run"
    like_space = "latent", "long_axis", "x_feature", "pressure_tap", "lever", "station"
    for first in "case", "timer", *like_ensembles, *like_space:
        yield member(problems.series, f"{first} time", coordinates=_plain("time"))
    for dims in "case timer", "timer step", "latent feature", "time lat", "time depth":
        yield member(problems.series, dims)
    yield member(problems.series, "case time", "cf", coordinates={"time": "time"})
    by_option = RESPONSE | {"sample_dim": "realization"}
    yield member(problems.series, "realization time", "sample_dim", by_option)
    yield member(problems.series, "realization time", "last", by_option, order="time realization")
    for second in "feature", "x_feature", "latent", "long_axis", "pressure_tap", "timer", "level":
        yield member(problems.sensors, f"sample {second}")


def ensembles():
    for dim in ENSEMBLE_DIMS:
        draw = partial(problems.ensemble_mean, dims=f"time {dim}")
        yield Member(_name("ensemble_mean", dim), draw, DENSE | {"lr": 0.01}, "mlp")
    for dim in ENSEMBLE_DIMS[:3]:
        draw = partial(problems.ensemble_mean, dims=f"time {dim} lat lon")
        yield Member(_name("ensemble_mean", dim, "map"), draw, FIELD, coordinates=MAP)
        draw = partial(problems.calibration, dims=f"time {dim}")
        yield Member(_name("calibration", dim), draw, DENSE | {"lr": 0.01}, "mlp")
    draw = partial(problems.ensemble_mean, dims="time e")
    yield Member("ensemble_mean-cf", draw, DENSE | {"lr": 0.01}, "mlp", coordinates={"e": "member"})

    def member(dim, suffix="", options=FIELD, **more):
        draw = partial(problems.ensemble, dims=f"{dim} time lat lon")
        return Member(_name("ensemble", dim, suffix), draw, options, **more)

    for dim in ENSEMBLE_DIMS[:5]:
        yield member(dim, coordinates=MAP)
    for dim in ENSEMBLE_DIMS[:2]:
        yield member(dim, "second", order=f"time {dim} lat lon")
    yield member("e", "cf", coordinates=MAP | {"e": "member"})
    yield member("draw", "sample_dim", FIELD | {"sample_dim": "draw,time"})

    for grid in "y x", "rlat rlon", "j i":
        draw = partial(problems.ensemble, dims=f"member time {grid}", names=("air", "soil"))
        yield Member(_name("ensemble projected", grid), draw, SOIL, projected=grid)


def scales():
    def on_levels(dim, suffix="", count=8, surface=False, **more):
        draw = partial(problems.levels, dims=f"time {dim} lat lon", count=count, surface=surface)
        return Member(_name("levels", dim, suffix), draw, LEVELS, level_dim=dim, **more)

    for dim in "level", "plev", "lev", "depth", "height", "isobaricInhPa":
        yield on_levels(dim)
    yield on_levels("k", "cf", coordinates=MAP | {"k": "level"})
    yield on_levels("level", "three", count=3)
    yield on_levels("level", "first", order="level time lat lon")
    yield on_levels("level", "last", order="time lat lon level")
    yield on_levels("level", "surface", count=3, surface=True)
    yield on_levels("level", "unnamed", count=3, write=files.hdf5)
    for count in 3, 8, 10:
        yield Member(_name("variables", count), partial(problems.variables, count=count), LEVELS)
    draw = partial(problems.variables, count=3, targets=("a", "b"))
    yield Member("variables-two_targets", draw, LEVELS | {"label_column": "a,b"})
    yield Member("variables-viscosity", problems.viscous, LEVELS)


def forecasts():
    def member(dims, order="", suffix="", shape=(60, 8, 24), options=None, **more):
        return Member(
            _name("lead", order or dims, suffix),
            partial(problems.waves, dims=dims, shape=shape),
            {"epochs": 8, "lead": 1} | (options or {}),
            order=order,
            time_dim=dims.split()[-3],
            **more,
        )

    for dims in "time lat lon", "t y x", "step height width", "timer y x":
        yield member(dims)
    yield member("time lat lon", suffix="cf", coordinates=MAP)
    yield member("time lat lon", suffix="two", options={"lead": 2})
    yield member("time lat lon", "lat lon time")
    yield member("time lat lon", suffix="unnamed", write=files.hdf5)
    yield member("time lat lon", suffix="months", coordinates=MAP, write=files.in_parts)
    several = partial(member, shape=(6, 11, 8, 24))
    yield several("member time lat lon", coordinates=MAP)
    yield several("number time lat lon", "time number lat lon")
    yield several("sample t x y", "sample x y t", coordinates=_plain("t"))
    yield several("case time y x", suffix="sample_dim", options={"sample_dim": "case,time"})


def fills():
    packed = {"dtype": "i2", "scale_factor": 0.001, "add_offset": 280.0}
    writers = {
        "netcdf nan": files.netcdf,
        "netcdf FillValue": partial(files.netcdf, _FillValue=-999),
        "netcdf missing_value": partial(files.netcdf, _FillValue=None, missing_value=-999),
        "netcdf packed": partial(files.netcdf, _FillValue=-32767, **packed),
        "netcdf mask": files.masked_netcdf,
        "netcdf mask packed": partial(files.masked_netcdf, is_packed=True),
        "netcdf3 mask packed": partial(files.masked_netcdf, is_packed=True, format="NETCDF3_64BIT"),
        "hdf5 fillvalue": partial(files.hdf5, fill=-999),
        "hdf5 fillvalue scales": partial(files.hdf5, fill=-999, has_scales=True),
        "hdf5 FillValue": partial(files.hdf5, fill=-999, attribute="_FillValue"),
        "hdf5 missing_value": partial(files.hdf5, fill=-999, attribute="missing_value"),
    }
    with_zeros = {"hdf5 scales": partial(files.hdf5, fill=0, has_scales=True)}
    for version in 2, 3:
        by_zarr = partial(files.zarr_by_zarr, version=version)
        by_xarray = partial(files.zarr_by_xarray, version=version)
        writers[f"zarr{version} 999"] = partial(by_zarr, fill=-999)
        writers[f"zarr{version} 999 unnamed"] = partial(by_zarr, fill=-999, has_names=False)
        writers[f"zarr{version} nan"] = partial(by_zarr, fill=np.nan)
        writers[f"zarr{version} xarray nan"] = by_xarray
        writers[f"zarr{version} xarray 999"] = partial(by_xarray, _FillValue=-999)
        with_zeros[f"zarr{version}"] = by_zarr
        with_zeros[f"zarr{version} unnamed"] = partial(by_zarr, has_names=False)
        with_zeros[f"zarr{version} xarray"] = by_xarray

    warm = partial(problems.field, mean=280)
    for name, write in writers.items():
        yield Member(_name("fill", name), warm, IMPUTED, gaps=("y",), write=write)
    # Zarr 2 stores a gap of 0 as it stores a true 0. Since 0.6 only the option tells them apart.
    for version, options in (2, IMPUTED | {"fill_values": "xarray"}), (3, IMPUTED):
        write = partial(files.zarr_by_xarray, version=version, _FillValue=0)
        yield Member(f"fill-zarr{version}-xarray-0", warm, options, gaps=("y",), write=write)
    for name in "netcdf FillValue", "hdf5 fillvalue scales", "zarr3 999":
        yield Member(_name("fill input", name), warm, IMPUTED, gaps=("x",), write=writers[name])
        yield Member(_name("fill land", name), problems.ocean, IMPUTED, write=writers[name])
    for name, write in with_zeros.items():
        yield Member(_name("zeros", name), problems.rain, IMPUTED, write=write)
    for name in "zarr2", "zarr3":
        yield Member(_name("zeros input", name), problems.runoff, FIELD, write=with_zeros[name])


def formats():
    warm = partial(problems.field, mean=280)
    for name, write in FORMATS.items():
        yield Member(_name("format", name), warm, FIELD, coordinates=MAP, write=write)
        months = partial(files.in_parts, write=write, length=27 if "zarr" in name else 7)
        yield Member(_name("months", name), warm, FIELD, coordinates=MAP, write=months)
    yield Member("format-npz", warm, FIELD, write=files.npz)
    yield Member("memory-arrays", warm, FIELD, give=files.as_arrays)
    yield Member("memory-data_arrays", warm, FIELD, give=files.as_data_arrays)
    soil = partial(Member, draw=problems.named_field, options=SOIL, coordinates=MAP)
    yield soil("memory-dataset", give=xr.load_dataset)
    yield soil("memory-dataset-time-last", give=xr.load_dataset, order="lat lon time")

    for name in "netcdf4", "hdf5", "hdf5_scales":
        write = FORMATS[name]
        in_group = FIELD | {"label_column": "flow/soil"}
        yield soil(_name("group", name), options=in_group, write=partial(write, group="flow"))
        splits = partial(files.split_folders, write=write)
        yield soil(_name("folder splits", name), write=splits, write_probe=write)
    yield Member("group-splits", warm, FIELD, write=files.split_groups, write_probe=files.hdf5)
    for name in "netcdf4", "netcdf3":
        write = partial(files.by_variable, write=FORMATS[name])
        yield soil(_name("folder variables", name), write=write)
    large = partial(problems.named_field, shape=(120, 64, 64))  # so that reading threads overlap
    for name in "netcdf4", "netcdf3", "hdf5":
        months = partial(files.in_parts, write=FORMATS[name], length=10)
        options = SOIL | {"epochs": 3}
        yield soil(_name("months large", name), draw=large, options=options, write=months)
    soil = partial(soil, draw=partial(problems.named_field, shape=(20, 16, 20)))
    longer = SOIL | {"epochs": 30}
    yield soil("folder-snapshots", options=longer, write=files.in_slices)
    snapshots = partial(files.in_slices, write=files.hdf5)
    yield soil("folder-snapshots-hdf5", options=longer | {"sample_dim": "file"}, write=snapshots)


def own_models():
    places = {"arrays": {"give": files.as_arrays}, "hdf5": {"write": files.hdf5}, "netcdf": {}}

    def member(model, problem, mean, spread, place, seed=0, **options):
        name = _name(
            "own",
            model.__name__,
            "near",
            str(mean).replace("-", "minus"),
            "by",
            spread,
            place,
            *options.values(),
        )
        draw = partial(problem, mean=mean, spread=spread)
        options = OWN | {"seed": seed} | options
        return Member(name + f"-seed{seed}" * bool(seed), draw, options, model, **places[place])

    for seed in 1, 2, 3:
        yield member(models.dense, problems.vectors, 1, 0.01, "arrays", seed)
    for mean, spread in (1, 0.01), (0, 0.01), (0, 1), (300, 5):
        for place in "arrays", "hdf5":
            yield member(models.dense, problems.vectors, mean, spread, place)
            yield member(models.convolutional, problems.plates, mean, spread, place)
        yield member(models.torch_dense, problems.vectors, mean, spread, "arrays")
    for mean in -1, 0.2:
        yield member(models.dense, problems.vectors, mean, 0.01, "netcdf")
        yield member(models.torch_dense, problems.vectors, mean, 0.01, "netcdf")
    for mean in 0, 1, 300:
        for place in "arrays", "hdf5":
            yield member(models.heat_step, problems.diffusion, mean, 1, place)
        yield member(models.torch_heat_step, problems.diffusion, mean, 1, "netcdf")
    for mean in 0, 1:
        yield member(models.residual, problems.diffusion, mean, 1, "hdf5")
    yield member(models.heat_step, problems.diffusion, 300, 1, "hdf5", target_scale="none")
    yield member(models.dense, problems.vectors, 1, 0.01, "hdf5", target_scale="standard")


KINDS = grids, series, ensembles, scales, forecasts, fills, formats, own_models
_ALL = [member for kind in KINDS for member in kind()]
MEMBERS = {member.name: member for member in _ALL}
assert len(MEMBERS) == len(_ALL), "two members have one name"
