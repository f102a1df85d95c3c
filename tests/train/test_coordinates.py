"""Each variable's own coordinates, on files that xarray wrote and against what xarray reads."""

import json
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data.loading.formats import axis_rules, times
from hpcai.errors import DataError
from hpcai.train.setup import data_files
from tests.support.fields import DIMS, fit, give_rules, predict, predicted_file, weather, write, xr

pd = pytest.importorskip("pandas")
pytest.importorskip("cftime")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Consolidated metadata", "ignore:The data type .* Zarr"),
]

BACKWARDS = slice(None, None, -1)
SHUFFLED = [3, 0, 5, 1, 4, 2]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(data, **options):
    """Return a run whose untrained model predicts about the mean of each cell."""
    label = {} if "lead" in options else {"label_column": "soil"}
    return fit(data, "mlp", **{"hidden": (2,), "epochs": 1, "lr": 1e-9} | label | options)


def assert_lies_on(predicted, target):
    """Assert that a prediction has the target's coordinates, and each cell that cell's values."""
    xr.testing.assert_equal(predicted.coords.to_dataset(), target.coords.to_dataset())
    assert predicted.dims == target.dims
    np.testing.assert_allclose(predicted, target, atol=15)


def field(name, lat, lon=range(4), days=12):
    """Return a field that tells its latitude."""
    values = 100 * np.array(lat)[:, None] + np.random.default_rng(0).random(
        (days, len(lat), len(lon))
    )
    coords = {"time": pd.date_range("2001", periods=days), "lat": lat, "lon": [*lon]}
    return xr.Dataset({name: (DIMS, values)}, coords)


def as_groups(path, **groups):
    tree = xr.DataTree.from_dict(groups)
    tree.to_zarr(path) if path.endswith(".zarr") else tree.to_netcdf(path)
    return path


@pytest.mark.parametrize("layout", ["files", "a.nc", "a.zarr"])
def test_a_downscaled_field_has_the_targets_grid(tmp_path, capsys, layout):
    coarse, fine = field("air", [3, 2, 1]), field("soil", np.arange(6) / 2, range(8))
    if layout == "files":
        data, label, name = write(tmp_path / "data", [coarse, fine]), "soil", "air"
    else:
        data, label, name = as_groups(layout, a=coarse, b=fine), "b/soil", "a/air"
    train(data, label_column=label)
    assert "lat" not in capsys.readouterr().err
    output = label.replace("/", "_")
    for given in data, coarse.rename(air=name).sortby("lat"), coarse.air:
        assert_lies_on(predicted_file(given)[output], fine.soil)
    elsewhere = coarse.air.assign_coords(lat=[13, 12, 11])
    assert "lat" not in predicted_file(elsewhere, ignore_columns="lat").coords


def test_groups_are_matched_by_their_own_coordinates_and_times(capsys):
    air, soil = field("air", [3, 2, 1]), field("soil", [1, 2, 3])
    train(as_groups("a.nc", a=air, b=soil.isel(time=BACKWARDS)), label_column="b/soil")
    assert "put lat in the order that a/air has" in capsys.readouterr().err
    assert_lies_on(predicted_file("a.nc").b_soil.sortby("lat"), soil.soil)

    later = soil.assign_coords(time=soil.time + np.timedelta64(6, "h"), lat=soil.lat + 0.5)
    with pytest.raises(DataError, match="expected b/soil at the same values of time as a/air"):
        train(as_groups("b.nc", a=air, b=later), label_column="b/soil")
    train("b.nc", label_column="b/soil", ignore_columns=["time"])
    assert "put lat in the order that a/air has" in capsys.readouterr().err
    assert_lies_on(predicted_file("b.nc").b_soil.sortby("lat"), later.soil)


def test_the_group_of_a_split_has_its_own_times():
    data = field("air", [3, 2, 1]).assign(soil=lambda data: data.air)
    test = data.isel(time=slice(6, None))
    train(as_groups("a.nc", train=data.isel(time=slice(6)), test=test.sortby("lat")))
    assert_lies_on(predicted_file("a.nc", rows="test").soil, test.soil)


def stations(**coords):
    values = 100.0 * np.arange(6) + np.random.default_rng(0).random((12, 6))
    dims = "time", "station"
    coords = {name: ("station", np.array(each)) for name, each in coords.items()}
    return xr.Dataset(
        {"air": (dims, values), "soil": (dims, -values)}, coords | {"time": range(12)}
    )


NAMES = ["Ås", "b", "ccc", "d", "e", "f"]
STATIONS = {
    "characters": (stations(station=NAMES), "NETCDF4_CLASSIC"),
    "version 3": (stations(station=NAMES), "NETCDF3_64BIT"),
    "bytes": (stations(station=[b"a", b"bb", b"c", b"d", b"e", b"f"]), "NETCDF3_64BIT"),
    "ids": (stations(station_id=[10001, 10002, 10003, 5, 7, 99999]), "NETCDF4"),
    "places": (stations(lat=[1.5, 1.5, 1.5, 2.5, 2.5, 2.5], lon=[7, 8, 9] * 2), "NETCDF4"),
    "gaps": (stations(name=NAMES, height=[1, np.nan, 3, 3, np.nan, 0]), "NETCDF4"),
    "zarr": (stations(name=NAMES, lat=range(6)), "zarr"),
}


@pytest.mark.parametrize("kind", STATIONS)
def test_stations_are_matched_by_any_coordinates_and_keep_them(capsys, kind):
    data, file_format = STATIONS[kind]

    def written(dataset, name):
        if file_format == "zarr":
            dataset.to_zarr(f"{name}.zarr")
            return f"{name}.zarr"
        dataset.to_netcdf(f"{name}.nc", format=file_format)
        return f"{name}.nc"

    train(written(data, "a"))
    expected = predicted_file(written(data, "same"))
    assert_lies_on(expected.soil, data.soil)
    shuffled = data.isel(station=SHUFFLED)
    for given in written(shuffled, "b"), written(shuffled[["air"]], "c"), shuffled:
        xr.testing.assert_identical(predicted_file(given), expected)
    assert "station" not in capsys.readouterr().err


@pytest.mark.parametrize("trained, given", [({"id": range(6)}, {}), ({}, {"id": range(6)})])
def test_cells_without_coordinates_keep_their_positions(trained, given):
    run = train(stations(**trained))
    with pytest.warns(UserWarning, match="station has no coordinate"):
        predicted = run.predict(stations(**given))
    np.testing.assert_array_equal(predicted, run.predict({"air": stations().air.values}))


@pytest.mark.parametrize(
    "trained, given, name",
    [
        ({"station": NAMES}, {"station": [*NAMES[1:], "g"]}, "station"),
        ({"name": NAMES}, {"id": range(6)}, "id"),
        ({"lat": [1, 1, 2, 2, 3, 3]}, {"lat": [2, 1, 1, 2, 3, 3]}, "lat"),
        ({"id": [1, 2, 3, 4, 9000, 9001]}, {"id": [1, 2, 3, 4, 9000, 9002]}, "id"),
        ({"id": [1, 9, 3, 7, 4, 5]}, {"id": [15, 19, 13, 17, 14, 11]}, "id"),
        ({"station": range(6), "id": range(6)}, {"station": range(6), "id": SHUFFLED}, "id"),
    ],
)
def test_other_cells_are_refused_unless_their_coordinate_is_ignored(trained, given, name):
    run = train(stations(**trained))
    for predict_by in run.predict, predict:
        with pytest.raises(DataError, match=f"give --ignore-columns {name} "):
            predict_by(stations(**given))
    predicted = predict(stations(**given), ignore_columns=name).columns["prediction"]
    np.testing.assert_allclose(predicted, run.predict({"air": stations().air.values}), rtol=1e-6)


def test_other_stations_are_refused_wherever_they_meet_those_of_a_run(tmp_path):
    old, new = stations(id=range(6)), stations(id=range(1, 7))
    later = new.assign_coords(time=new.time + 12)
    train(old, run_dir="first")
    years = write(tmp_path / "years", [old, later])
    write(tmp_path / "split", [])
    old.to_netcdf("split/train.nc")
    later.to_netcdf("split/test.nc")
    variables = write(tmp_path / "variables", [old[["air"]], new[["soil"]]])
    for data, options in (years, {}), ("split", {}), (variables, {}), (new, {"weights": "first"}):
        with pytest.raises(DataError, match="give --ignore-columns id"):
            train(data, **options)
        train(data, ignore_columns=["id"], **options)
    with pytest.raises(DataError, match="give --ignore-columns id"):
        hpcai.data.loader(years, 4, threads.alone())
    assert hpcai.data.loader(years, 4, threads.alone(), ignore=["id"]).samples == 24


@pytest.mark.promise
@pytest.mark.filterwarnings("ignore:did not find")
def test_a_stored_run_on_tiles_and_on_a_part_of_a_series_resumes(tmp_path, monkeypatch):
    for number in range(2):
        tile = field("air", np.arange(3) + 9 * number).assign(soil=lambda data: data.air)
        tile.to_netcdf(f"{number}-of-3.nc")
    options = {"lr": 0.01, "lr_schedule": "constant"}
    with monkeypatch.context() as patch:
        patch.setattr(data_files, "_with_stored_files", lambda open_, rule, _: open_(rule, True))
        whole = train("*.nc", run_dir="whole", epochs=2, **options)
        train("*.nc", **options)
    resumed = train("*.nc", resume="auto", epochs=2, **options)
    assert resumed.summary["test_loss"] == whole.summary["test_loss"]
    with pytest.raises(DataError, match="2-of-3.nc is broken"):
        train("*.nc", run_dir="new")


@pytest.mark.parametrize("label", ["soil", "soil,wind"])
def test_predictions_without_coordinates_have_the_order_of_the_data(tmp_path, label):
    data = stations(id=range(6)).assign(wind=lambda data: 2 * data.air)
    run = train(data, label_column=label)
    given = data.isel(station=SHUFFLED)
    np.testing.assert_array_equal(run.predict(given), run.predict(data)[:, SHUFFLED])
    scores = run.scores(data).reshape(12, 6, -1)
    np.testing.assert_array_equal(run.scores(given), scores[:, SHUFFLED].reshape(12, -1))
    given[["air", "wind"]].to_netcdf("a.nc")
    predict("a.nc", output="a.npz", labels=False)
    for columns in np.load("a.npz"), predict(given).columns, predict((given, None)).columns:
        np.testing.assert_allclose(next(iter(columns.values())), given.soil, atol=15)
    mixed = write(tmp_path / "mixed", [data, given.assign_coords(time=data.time + 12)])
    with pytest.raises(DataError, match="expected station in the order of .* write FILE.nc"):
        predict(mixed, output="a.csv")
    assert_lies_on(predicted_file(mixed).soil[:12], data.soil)


def test_a_pair_of_dataarrays_refuses_other_stations():
    data = stations(station=range(6))
    pair = data.air, data.soil
    run = fit(pair, "mlp", hidden=(2,), epochs=1)
    np.testing.assert_array_equal(run.predict(data.air), run.predict(data.air.values))
    for other in stations(station=range(1, 7)).air, data.air.isel(station=SHUFFLED):
        for refuse in run.predict, predict, lambda x: hpcai.data.from_arrays(*pair, x, data.soil):
            with pytest.raises(DataError, match="expected the station of training"):
                refuse(other)
    fit(pair, "mlp", hidden=(2,), epochs=2, resume="auto")
    with pytest.raises(DataError, match="expected the station of training"):
        predict(other)


@pytest.mark.parametrize("in_file", [False, True])
def test_a_variable_with_a_cf_role_names_the_stations(in_file):
    def named(ids):
        return stations().assign(code=("station", [*ids], {"cf_role": "timeseries_id"}))

    data, other = named(range(6)), named(range(1, 7))
    data.to_netcdf("a.nc")
    other.to_netcdf("b.nc")
    run = train("a.nc" if in_file else data)
    for refuse in run.predict, predict, lambda _: predict("b.nc"):
        with pytest.raises(DataError, match="give --ignore-columns code "):
            refuse(other)
    assert predict("b.nc", ignore_columns="code").rows == 12
    assert_lies_on(predicted_file(data.isel(station=SHUFFLED)).soil, data.set_coords("code").soil)


def test_an_ignored_number_leaves_the_matching_to_the_ids():
    data = stations(station=range(6), id=range(10, 16))
    train(data)
    renumbered = data.isel(station=SHUFFLED).assign_coords(station=range(6))
    predicted = predicted_file(renumbered, ignore_columns="station").soil
    np.testing.assert_allclose(predicted, 0 * predicted - 100 * (predicted.id - 10), atol=15)


def test_series_of_other_dates_are_predicted():
    data = stations(station=NAMES).transpose()
    run = train(data.assign_coords(time=pd.date_range("2001", periods=12, freq="MS")))
    later = data.assign_coords(time=pd.date_range("2003-06", periods=12, freq="MS"))
    assert len(run.predict(later)) == 6
    with pytest.raises(DataError, match="expected the time of training's first file"):
        run.predict(data.assign_coords(time=pd.date_range("2001", periods=12)))


def test_names_that_are_not_utf8_stay_apart():
    data = stations(station=[name.encode("latin-1") for name in ("Ås", "Øs", *"cdef")])
    data.to_netcdf("a.nc")
    data.isel(station=[1, 0, 2, 3, 4, 5]).to_netcdf("b.nc")
    train("a.nc", lr=0.01)
    assert (predicted_file("a.nc").station == data.station).all()
    xr.testing.assert_identical(predicted_file("b.nc"), predicted_file("a.nc"))


def test_another_variable_is_not_taken_for_the_only_input():
    run = train(stations())
    stations().rename(air="wind").to_netcdf("wind.nc")
    with pytest.raises(DataError, match="has no column 'air'"):
        predict("wind.nc")
    with pytest.raises(DataError, match="has no column 'air'"):
        run.predict(stations().rename(air="wind")[["wind"]])


def test_the_rows_of_one_file_keep_its_order():
    data = stations()
    run = train(data, lr=0.01)
    data.isel(time=BACKWARDS).to_netcdf("a.nc")
    np.testing.assert_allclose(predict("a.nc").columns["prediction"], run.predict(data)[::-1], 1e-6)


def test_an_auxiliary_coordinate_does_not_choose_the_model():
    data = stations(id=range(6)).isel(station=[*range(6)] * 2)
    assert fit(data, label_column="soil", epochs=1).options.model == "mlp"


def test_a_curvilinear_grid_is_matched_and_written_whatever_its_names(tmp_path):
    data = field("air", [3, 2, 1]).assign(soil=lambda data: data.air)
    data = data.assign_coords(phi=data.lat + data.lon / 99, theta=data.lat / 9 + data.lon)
    data = data.drop_vars(["lat", "lon"]).rename(lat="row", lon="col")
    train(data)
    turned = data.isel(row=BACKWARDS, col=[1, 2, 3, 0]).transpose("time", "col", "row")
    for given in data, turned, turned[["air"]]:
        assert_lies_on(predicted_file(given).soil, data.soil)
    tiles = write(tmp_path / "tiles", [data, data.assign_coords(phi=data.phi + 9)])
    assert {*predicted_file(tiles, ignore_columns="phi").coords} == {"time", "theta"}


def test_the_coordinates_of_a_large_mesh_stay_out_of_the_checkpoint(monkeypatch, capsys):
    monkeypatch.setattr("hpcai.data.loading.formats.coordinates.MAX_AUXILIARY", 3)
    data = stations(lat=np.arange(6) + 0.125)
    train(data)
    assert "5.125" not in json.dumps(hpcai.load("run").encoding["axes"])
    assert_lies_on(predicted_file(data).soil, data.soil)
    assert "station" not in capsys.readouterr().err
    with pytest.raises(DataError, match="expected the lat of training's first file"):
        predict(data.isel(station=BACKWARDS))


def test_dims_pair_up_by_whole_names_and_attributes():
    data = weather(12)
    run = train(data)
    expected = run.predict(data)
    turned = data.sortby("lat").transpose("time", "lon", "lat")
    np.testing.assert_array_equal(
        run.predict(turned.rename(lat="b", lon="a")), expected[:, ::-1].swapaxes(1, 2)
    )

    square = field("air", [4, 3, 2, 1]).assign(soil=lambda data: data.air).drop_vars(["lat", "lon"])
    run = train(square.rename(lat="lattice", lon="along"))
    with pytest.raises(DataError, match="expected the dims lattice, along"):
        run.predict(square.rename(lat="alone", lon="latent"))

    run = train(stations(station=range(0, 60, 10)).rename(station="along"))
    with pytest.raises(DataError, match="expected the along of"):
        run.predict(stations(station=range(360, 420, 10)).rename(station="along"))


def test_two_targets_on_shifted_grids_keep_their_own(tmp_path):
    u, v = field("u", [1, 2, 3]), field("v", [1.5, 2.5, 3.5])
    folder = write(tmp_path / "data", [field("air", [1, 2, 3]), u, v])
    train(folder, label_column="u,v")
    predicted = predicted_file(folder)
    assert_lies_on(predicted.u, u.u)
    assert_lies_on(predicted.v.rename(lat_v="lat"), v.v)


def test_a_resumed_run_turns_its_variables_as_before(tmp_path):
    soil = stations(id=range(6))[["soil"]].isel(station=SHUFFLED)
    folder = write(tmp_path / "data", [stations(id=range(6))[["air"]], soil])
    options = {"lr": 0.01, "lr_schedule": "constant"}
    whole = train(folder, run_dir="whole", epochs=2, **options)
    train(folder, **options)
    resumed = train(folder, resume="auto", epochs=2, **options)
    assert resumed.summary["test_loss"] == whole.summary["test_loss"]


def series(dates):
    values = np.random.default_rng(0).random((len(dates), 3))
    return xr.Dataset({"u": (("time", "cell"), values)}, {"time": dates})


def dates_of(frequency, calendar, count):
    """Return dates by one of xarray's frequencies, or the middles of its periods."""
    name, _, place = frequency.partition(" ")
    dates = xr.date_range("1999", periods=count + 1, freq=name, calendar=calendar, use_cftime=True)
    dates = dates.values
    if place == "middle":
        return dates[:-1] + np.diff(dates) / 2
    return dates[:-1] + pd.Timedelta(days=int(place or 0)).to_pytimedelta()


@pytest.mark.parametrize("calendar", ["standard", "noleap", "360_day", "julian", "all_leap"])
@pytest.mark.parametrize(
    "frequency",
    [
        *("MS", "ME", "MS 14", "MS 27", "MS middle", "2MS middle", "QS-DEC", "QE", "QS middle"),
        *("YS", "YE", "YS-JUL 1", "YS middle", "10YS", "30D", "28D", "365D", "6h"),
    ],
)
def test_a_series_is_continued_by_its_calendar(frequency, calendar):
    cftime = pytest.importorskip("cftime")
    attributes = {"units": times.EPOCH, "calendar": calendar}
    seconds = cftime.date2num(dates_of(frequency, calendar, 40), times.EPOCH, calendar)
    known = seconds[:27]
    step = float(np.median(np.diff(known)))
    anchor = times.month_anchor(known, np.arange(26), step, attributes)
    coordinate = times.SampleCoordinate.of(["time"], [(known, attributes)])
    for lead in 1, 13:
        later = coordinate.later(lead, step, "seconds", np.arange(0), anchor)
        np.testing.assert_array_equal(later.values, seconds[lead:][:27])


@pytest.mark.parametrize("frequency, lead", [("ME", 1), ("MS", 12)])
def test_monthly_forecasts_have_the_dates_of_their_months(frequency, lead):
    dates = pd.date_range("2001", periods=37 + lead, freq=frequency)
    series(dates[:37]).to_netcdf("a.nc")
    train("a.nc", lead=lead)
    assert predicted_file("a.nc", labels=False).indexes["time"].equals(dates[lead:])
    assert predicted_file(series(dates[36:37])).indexes["time"].equals(dates[-1:])


@pytest.mark.parametrize("calendars", [("noleap", "standard"), ("360_day", "standard")])
def test_each_file_keeps_the_dates_of_its_calendar(tmp_path, calendars):
    dates = [dates_of("ME", calendar, 16) for calendar in calendars]
    folder = write(tmp_path / "models", [series(each[:-1]) for each in dates])
    train(folder, lead=1)
    written = predicted_file(folder, labels=False).time.values
    assert [str(date)[:10] for date in written] == [str(d)[:10] for each in dates for d in each[1:]]
    test = predicted_file(folder, rows="test").indexes["time"]
    assert test.equals(pd.date_range(end="2000-03-31", periods=len(test), freq="ME"))


def archive(starts):
    steps = pd.timedelta_range(0, periods=5, freq="6h")
    values = np.random.default_rng(0).random((len(starts), 5, 3))
    data = xr.Dataset({"u": (("time", "step", "cell"), values)}, {"time": starts, "step": steps})
    return data.assign_coords(valid_time=data.time + data.step, cycle=data.time.dt.day)


def test_forecasts_keep_their_start_their_step_and_their_valid_time(tmp_path):
    data = archive(pd.date_range("2020", periods=4))
    folder = write(tmp_path / "data", [data.isel(time=[day]) for day in range(4)])
    train(folder, lead=1, sample_dim="time,step")
    assert_lies_on(predicted_file(folder).u, data.u.isel(step=slice(1, None)))
    last = predicted_file(data.isel(step=[4]))  # which xarray writes in days
    assert last.indexes["step"].equals(pd.to_timedelta(["30h"]))
    assert last.indexes["time"].equals(data.indexes["time"])
    assert (last.valid_time == last.time + last.step).all()


@pytest.mark.parametrize("file_format", ["NETCDF4", "NETCDF3_64BIT"])
def test_members_are_joined_by_their_names(tmp_path, file_format):
    data = xr.concat([series(range(8)) + 100 * i for i in range(3)], "member")
    data = data.assign_coords(member=["a", "bb", "c"], model=("member", ["x", "x", "y"]))
    Path("data").mkdir()
    data.isel(time=slice(4)).to_netcdf("data/0.nc", format=file_format)
    data.isel(time=slice(4, None), member=BACKWARDS).to_netcdf("data/1.nc", format=file_format)
    train("data", lead=1, label_column="u")
    assert predict("data").summary["variables"][0]["baseline_rmse"] < 1
    written = predicted_file("data").coords.to_dataset()
    xr.testing.assert_equal(written, data.isel(time=slice(1, None)).coords.to_dataset())


def test_samples_keep_their_names_and_places():
    data = stations(station=NAMES, lat=range(6)).transpose()
    train(data, sample_dim="station")
    xr.testing.assert_equal(predicted_file(data).coords.to_dataset(), data.coords.to_dataset())


def test_samples_of_groups_are_not_paired_with_other_stations():
    data = stations(station=NAMES).transpose()
    path = as_groups("a.nc", a=data[["air"]], b=data[["soil"]].isel(station=SHUFFLED))
    with pytest.raises(DataError, match="b/soil: expected the station of a/air"):
        train(path, label_column="b/soil", sample_dim="station")


def test_the_dataarrays_of_a_dict_are_matched_with_each_other():
    data = stations(id=range(6)).assign(wind=lambda data: 2 * data.air)
    run = train(data, lr=0.01)
    shuffled = {"air": data.air, "wind": data.wind.isel(station=SHUFFLED)}
    np.testing.assert_array_equal(run.predict(shuffled), run.predict(data))
    later = {"air": data.air, "wind": data.wind.assign_coords(time=data.time + 1)}
    with pytest.raises(DataError, match="expected wind at the same values of time as air"):
        run.predict(later)
    later["wind"] = later["wind"].drop_vars("time")
    np.testing.assert_array_equal(run.predict(later), run.predict(data))


def test_every_sample_of_a_dataset_gets_a_prediction_in_its_order(capsys):
    data = weather(12)
    run = train(data, lr=0.01)
    expected = run.predict({name: data[name].values for name in ("air", "wind")})
    two = data.isel(time=slice(6)).expand_dims(member=2).stack(sample=["member", "time"])
    kinds = {
        "unknown targets": (data.assign(soil=data.soil.where(data.time.dt.day > 25)), ...),
        "other targets": (data.assign(soil=data.soil.assign_attrs(units="degC")), ...),
        "stacked": (two.transpose("sample", ...), [*range(6)] * 2),
        "bins": (data.assign_coords(time=range(12)).groupby_bins("time", 12).mean(), ...),
        "shuffled": (data.isel(time=SHUFFLED), SHUFFLED),
        "periods": (data.assign_coords(time=data.indexes["time"].to_period()), ...),
        "time zone": (data.assign_coords(time=data.indexes["time"].tz_localize("CET")), ...),
        "categories": (data.assign_coords(time=pd.Categorical([*"abcdefghijkl"])), ...),
        "objects": (data.assign_coords(tag=("time", [None, 1, "a"] * 4)), ...),
        "other variables": (data.assign(note=("time", [{}] * 12), z=("k", [1j])), ...),
        "dict": (dict(data) | {"wind": data.wind.sortby("lat"), "soil": data.soil[:, :3]}, ...),
    }
    for kind, (given, rows) in kinds.items():
        for predicted in predict(given).columns["prediction"], run.predict(given):
            np.testing.assert_allclose(predicted, expected[rows], rtol=1e-6, err_msg=kind)
    assert capsys.readouterr().err.count("computed no metrics") == 3
    np.testing.assert_allclose(run.predict(data.astype("f2")), expected, atol=0.3)
    with pytest.raises(DataError, match="x has nan"):
        predict(data.assign(air=np.nan * data.air))


def test_a_forecast_from_a_dataset_starts_at_every_time_and_is_scored_where_it_can_be(capsys):
    data = weather(12)
    data.to_netcdf("a.nc")
    run = train("a.nc", lead=2, lr=0.01)
    scores = predict("a.nc").summary
    capsys.readouterr()
    predicted = predict(data)
    assert (predicted.rows, predicted.summary) == (12, scores)
    assert "warning" not in capsys.readouterr().err
    assert (predicted_file(data).time.values == data.time.values + np.timedelta64(2, "D")).all()
    undated = data.drop_vars("time")
    np.testing.assert_array_equal(run.predict(undated), run.predict(data))
    assert predict(undated).rows == 12


def test_a_plot_has_the_targets_coordinates(tmp_path, monkeypatch):
    figures = []
    figure = pytest.importorskip("matplotlib.figure").Figure
    monkeypatch.setattr(
        figure, "savefig", lambda self, path, **_: figures.append(self) or path.touch()
    )
    fine = field("soil", [10, 12, 14, 16], [170, -170, -150]).rename_dims(lat="y")
    train(write(tmp_path / "data", [field("air", [3, 2, 1]), fine]), plot=True)
    (axes,) = (each.axes[0] for each in figures if each.axes[0].get_title() == "soil")
    assert (axes.get_ylabel(), axes.get_ylim()) == ("lat", (9, 17))


@pytest.mark.promise
def test_a_run_that_matches_cells_by_dim_keeps_doing_so(monkeypatch, tmp_path):
    data = stations(id=range(6))
    coarse, fine = field("air", [3, 2, 1]), field("soil", np.arange(6) / 2)
    folder = write(tmp_path / "data", [coarse, fine])
    with monkeypatch.context() as patch:
        give_rules(patch, axis_rules.CELLS_BY_DIM)
        of_stations, of_fields = train(data, lr=0.01, run_dir="stations"), train(folder)
    shuffled = data.isel(station=SHUFFLED)
    by_position = of_stations.predict({"air": shuffled.air.values})
    np.testing.assert_array_equal(of_stations.predict(shuffled), by_position)
    np.testing.assert_allclose(of_fields.predict(coarse), fine.soil[:, ::-1], atol=15)
    assert_lies_on(predicted_file(folder).soil.sortby("lat"), fine.soil)


def test_a_grid_around_a_pole_is_said_to_go_by_position(capsys):
    x, y = np.meshgrid(np.arange(4) - 1.5, np.arange(4) - 1.5)
    data = field("air", range(4)).drop_vars(["lat", "lon"]).rename(lat="y", lon="x")
    data.coords["lat"] = ("y", "x"), 90 - np.hypot(x, y)
    data.coords["lon"] = ("y", "x"), np.degrees(np.arctan2(x, -y))
    train(data.assign(soil=data.air))
    assert "do not tell the direction of y" in capsys.readouterr().err


def test_uneven_levels_are_compared_by_their_own_distances():
    train(field("air", [0.01, 0.02, 1, 1000]).assign(soil=lambda data: data.air))
    later = field("air", [0.1, 0.5, 1, 1000])
    with pytest.raises(DataError, match="expected the lat of"):
        predict(later)
    assert (predicted_file(later, ignore_columns="lat").lat.values == later.lat.values).all()


def test_steps_below_a_microsecond_are_continued():
    dates = pd.date_range("2001", periods=13, freq="500ns")
    data = field("air", range(4)).assign_coords(time=dates[:12])
    train(data, lead=1)
    assert (predicted_file(data, labels=False).time.values == dates[1:]).all()
