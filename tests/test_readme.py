"""README: short, and with measured figures. test_pages.py runs its programs."""

import re
from unittest import mock

import pytest

from bench.bridges.whole_steps import WORKLOADS
from bench.headline import __main__ as command
from bench.headline import measure, rows
from bench.headline import pages as figures
from bench.headline.record import BUCKET_MIB, FAST_TCP, Record
from tests.support import pages

README = pages.ROOT / "README.md"
pytestmark = pytest.mark.skipif(not README.exists(), reason="installed without README")


def test_it_is_short():
    lines = README.read_text().splitlines()
    assert len(lines) <= 220
    for block in pages.blocks(README):
        assert len(block.text.splitlines()) <= 16


@pytest.mark.parametrize("path", figures.PAGES, ids=lambda path: path.name)
def test_the_figures_are_those_of_the_stored_run(path):
    page = path.read_text()
    record = Record.load()
    assert figures.with_figures(path, record) == page, "run python -m bench.headline --redraw"
    assert record.processor in page


@pytest.mark.parametrize("lost", ["<!-- figures: overview -->", figures.END])
def test_a_page_that_lost_a_comment_is_refused(lost, tmp_path, monkeypatch):
    speed = pages.DOCS / "speed.md"
    damaged = tmp_path / "speed.md"
    damaged.write_text(speed.read_text().replace(lost, "", 1))
    monkeypatch.setitem(figures.PAGES, damaged, figures.PAGES[speed])
    with pytest.raises(ValueError, match="expected both comments"):
        figures.with_figures(damaged, Record.load())


def test_its_table_has_six_rows_of_two_figures():
    _, _, *lines = figures.readme(Record.load()).splitlines()
    assert len(lines) <= 6
    for line in lines:
        assert [len(re.findall(r"\dx\b", cell)) for cell in line.split("|")[3:-1]] == [1, 1], line


def test_it_has_no_other_speed_ups():
    assert not re.findall(r"\dx\b", figures.REQUEST.sub("", README.read_text()))


def test_the_figures_are_of_this_version_or_the_last_release():
    versions = re.findall(r"^## (\d\S+)", (pages.ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert {*Record.load().versions.values()} <= {*versions[:2]}, "run make figures"


def test_a_link_is_named_by_its_rate_and_each_size_has_its_fastest_rival():
    curves = {
        "one": {"4 B": (2.0, 1.9, 2.1), "1 MiB": (8.0, 7.0, 9.0)},
        "two": {"4 B": (0.5, 0.4, 0.6), "1 MiB": (9.0, 8.0, 10.0)},
    }
    gradients = {FAST_TCP: {BUCKET_MIB: {"mpi_gbit": 6.04}}}
    record = Record("a processor", allreduce={FAST_TCP: curves}, gradients=gradients)
    row = rows.allreduce(record, FAST_TCP)
    assert row.work == "all-reduce on TCP at 6 Gbit/s"
    assert row.default == "2.00x; worst size **0.50x**"


@pytest.mark.parametrize(
    "tuned, alone, best, of_limit",
    [
        ((1.1, 0.9, 1.2), 0.5, "tie (1.10x)", "75%"),
        ((0.8, 0.7, 0.9), 0.9, "**0.80x**", "90%"),
        ((3.0, 2.9, 3.1), 0.5, "2.00x", "75%"),
    ],
)
def test_a_step_stands_beside_the_best_rival_and_the_nearer_limit(tuned, alone, best, of_limit):
    """The link carries one model a second, and FSDP2 sends 1.5 between two hosts."""
    sides = {
        "hpcai": {"seconds": 2.0, "model": 37.5e6},
        "gloo": {"speedup": (2.0, 1.9, 2.1)},
        "best-gloo": {"speedup": tuned},
        "alone": {"speedup": (alone, alone, alone)},
    }
    row = rows.torch_step({"workload": WORKLOADS["fsdp-2x2"]._asdict(), "sides": sides})
    assert row.work.endswith("2 hosts of 2 ranks† at 0.3 Gbit/s")
    assert (row.default, row.best, row.of_limit) == ("2.00x", best, of_limit)


def test_a_failed_part_is_repeated_alone(tmp_path, monkeypatch):
    parts = {"first": mock.Mock(side_effect=[TimeoutError, None]), "second": mock.Mock()}
    monkeypatch.setattr(measure, "PARTS", parts)
    monkeypatch.setattr(measure, "PACKAGES", ())
    command.measure_parts(None, tmp_path)
    with pytest.raises(ValueError, match="--only first$"):
        command.write_pages(tmp_path)
    command.measure_parts(["first"], tmp_path)
    assert Record.load(tmp_path / "headline.json").seconds.keys() == parts.keys()
    assert parts["second"].call_count == 1
