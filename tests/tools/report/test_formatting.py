"""Energies have a fitting unit, and values that are not finite leave gaps."""

import json
import re

import matplotlib
import numpy as np
import pytest

from hpcai.errors import DataError
from hpcai.tools.report import formatting, reading
from hpcai.tools.report.chart import Series, chart
from tests.tools.report.charts import path_of


def test_an_energy_is_in_kilowatt_hours_from_a_tenth_on():
    assert [formatting.figure("joules", value) for value in (359_999.0, 360_000.0)] == [
        "359,999 J",
        "0.1 kWh",
    ]


def test_an_energy_without_steps_has_only_its_sources():
    assert (
        formatting.energy({"joules": {"cpu": 200.0, "gpu": 50.0}, "whole_joules": 250.0})
        == "250 J (cpu 200 J, gpu 50 J)"
    )


def test_a_curve_has_a_gap_and_no_point_where_it_is_not_finite():
    svg = chart(
        "loss", [Series("test", np.arange(1.0, 6), np.array([4, 3, np.nan, 2, 1]), marked=True)]
    )
    assert re.findall("[A-Za-z]", path_of(svg, 0)) == [*"MLML"]
    assert svg.count("<use ") == 4


def test_a_chart_ignores_the_users_settings_and_has_only_the_colors_of_the_page():
    curves = [Series(str(i), np.arange(500.0), np.arange(500.0) + i) for i in range(9)]
    svg = chart("loss", curves)
    assert not re.search("#[0-9a-f]{6}", svg)
    with matplotlib.rc_context({"text.usetex": True, "lines.linewidth": 9}):
        assert chart("loss", curves) == svg


def test_a_run_of_a_newer_format_is_refused(tmp_path):
    event = {"kind": "start", "at": 0, "step": 0, "format": reading.FORMAT + 1}
    (tmp_path / reading.EVENTS).write_text(json.dumps(event) + "\n")
    with pytest.raises(
        DataError, match=f"newer version of hpcai: its files have format {reading.FORMAT + 1}"
    ):
        reading.read(tmp_path)
