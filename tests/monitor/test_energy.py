"""Joules by counters, on a made-up /sys tree and with a made-up NVML."""

import os
import sys
import threading
import types

import pytest

from hpcai.monitor import energy, nvidia
from hpcai.monitor.energy import Meter, Reading, Unmeasured, rapl, sum_over_machines, with_rates

RANGE = 262_143_328_850


class Tree:
    """/sys/class/powercap, with zones by their folders' names."""

    def __init__(self, folder):
        self.folder = folder
        folder.mkdir()

    def zone(self, folder, name, energy_uj, range_uj=RANGE):
        path = self.folder / folder
        path.mkdir(exist_ok=True)
        (path / "name").write_text(f"{name}\n")
        (path / "max_energy_range_uj").write_text(f"{range_uj}\n")
        self.set(folder, energy_uj)

    def set(self, folder, energy_uj):
        (self.folder / folder / "energy_uj").write_text(f"{energy_uj}\n")


@pytest.fixture
def tree(tmp_path):
    """Two packages, each with parts and memory, the whole platform, and a second interface to the
    first package.
    """
    powercap = Tree(tmp_path / "powercap")
    for i in range(2):
        powercap.zone(f"intel-rapl:{i}", f"package-{i}", 1_000_000 * i)
        powercap.zone(f"intel-rapl:{i}:0", "core", 77)
        powercap.zone(f"intel-rapl:{i}:1", "dram", 500, 65_712_999_613)
    powercap.zone("intel-rapl:2", "psys", 99)
    powercap.zone("intel-rapl-mmio:0", "package-0", 99)
    (powercap.folder / "intel-rapl").mkdir()
    return powercap


@pytest.fixture
def metered(tree):
    """Makes a meter of the tree's counters, and closes it."""
    meters = []

    def meter(**more):
        meters.append(Meter(lambda: rapl(tree.folder), **more))
        return meters[-1]

    yield meter
    for opened in meters:
        opened.close()


def joules(reading):
    assert not reading.why_not
    return sum_over_machines([("here", reading)])["joules"]


def test_packages_and_memory_count_once_and_exactly(tree, metered):
    meter = metered()
    tree.set("intel-rapl:0", 3_000_001)
    tree.set("intel-rapl:1", 1_500_000)
    tree.set("intel-rapl:1:1", 2_000_500)
    for other in ("intel-rapl:0:0", "intel-rapl:2", "intel-rapl-mmio:0"):
        tree.set(other, 10**9)
    assert joules(meter.read()) == {"processors": 3.500001, "memory": 2.0}


def test_counters_wrap_around_at_their_range(tree, metered):
    tree.set("intel-rapl:0", RANGE - 1_000_000)
    meter = metered()
    for value in (500_000, RANGE - 500_000, 250_000):
        tree.set("intel-rapl:0", value)
        used = joules(meter.read())
    assert used["processors"] == (1_000_000 + RANGE + 250_000) / 1e6


def test_dies_of_a_package_are_counted(tmp_path):
    tree = Tree(tmp_path / "dies")
    for i in range(2):
        tree.zone(f"intel-rapl:{i}", f"package-0-die-{i}", 0)
    meter = Meter(lambda: rapl(tree.folder))
    tree.set("intel-rapl:0", 1_000_000)
    tree.set("intel-rapl:1", 2_000_000)
    assert joules(meter.read()) == {"processors": 3.0}
    meter.close()


def test_without_counters_or_rights_nothing_is_measured_and_the_reason_is_told(
    tree, metered, tmp_path, monkeypatch
):
    assert "shows no counters" in Meter(lambda: rapl(tmp_path / "none")).read().why_not
    tree.zone("intel-rapl:0", "psys", 0)
    tree.zone("intel-rapl:1", "psys", 0)
    for i in range(2):
        tree.zone(f"intel-rapl-mmio:{i}", "uncore", 0)
    assert "shows no counters" in metered().read().why_not
    tree.zone("intel-rapl:0", "package-0", 0)
    if os.geteuid() == 0:  # root may read everything
        plain = energy.Path.read_text

        def refused(path, *arguments, **more):
            if path.name == "energy_uj":
                raise PermissionError(13, "Permission denied", str(path))
            return plain(path, *arguments, **more)

        monkeypatch.setattr(energy.Path, "read_text", refused)
    else:
        (tree.folder / "intel-rapl:0" / "energy_uj").chmod(0)
    assert "only root may read" in metered().read().why_not


def test_a_counter_that_vanishes_leaves_no_number(tree, metered):
    meter = metered()
    tree.set("intel-rapl:0", 5_000_000)
    assert joules(meter.read())["processors"] == 5.0
    (tree.folder / "intel-rapl:1" / "energy_uj").unlink()
    lost = meter.read()
    assert lost.joules == {}
    assert "cannot be read any more" in lost.why_not
    tree.set("intel-rapl:1", 9_000_000)
    assert meter.read() == lost, "what it counted meanwhile is not known"


def test_a_gap_in_which_a_counter_may_have_wrapped_twice_is_not_measured(tree, metered):
    now = [0.0]
    meter = metered(clock=lambda: now[0])
    now[0] = 50.0
    assert not meter.read().why_not
    now[0] += 3600.0  # the process was stopped
    assert "wrapped around twice" in meter.read().why_not


@pytest.mark.parametrize("mapping", ["aabb", "abab", "aaab", "baaa"])
def test_ranks_of_a_machine_count_its_energy_once(mapping):
    of = {
        "a": Reading({("processors", "p0"): 3.0, ("memory", "m0"): 1.0}),
        "b": Reading({("processors", "p0"): 5.0}),
    }
    assert sum_over_machines([(machine, of[machine]) for machine in mapping]) == {
        "joules": {"processors": 8.0, "memory": 1.0}
    }


def test_one_machine_without_counters_is_no_part_of_a_sum():
    known = Reading({("processors", "p0"): 3.0})
    unknown = Reading({}, "no rights")
    assert sum_over_machines([("a", known), ("b", unknown)]) == {"not_measured": "no rights"}
    assert with_rates({"not_measured": "no rights"}, 10, 100, 400.0) == {
        "not_measured": "no rights"
    }


def test_shares_of_steps_and_samples_and_carbon_only_if_its_intensity_is_given():
    rates = with_rates({"joules": {"processors": 3.0e6, "memory": 0.6e6}}, 100, 1000)
    assert (rates["whole_joules"], rates["joules_per_step"], rates["joules_per_sample"]) == (
        3.6e6,
        3.6e4,
        3.6e3,
    )
    assert "grams_co2" not in rates
    assert with_rates({"joules": {"processors": 3.6e6}}, 100, 1000, 380.0)[
        "grams_co2"
    ] == pytest.approx(380.0)
    assert with_rates({"joules": {"processors": 3.6e6}}, 0, 0) == {
        "joules": {"processors": 3.6e6},
        "whole_joules": 3.6e6,
    }


@pytest.fixture
def nvml(monkeypatch):
    """A made-up pynvml: its GPUs' millijoules by address."""
    module = types.ModuleType("pynvml")
    gpus = {"0000:17:00.0": 1000}

    class NVMLError(Exception):
        pass

    def consumption(address):
        if address not in gpus:
            raise NVMLError("Not Supported")
        return gpus[address]

    module.NVMLError = NVMLError
    module.nvmlInit = lambda: None
    module.nvmlDeviceGetHandleByPciBusId = str
    module.nvmlDeviceGetTotalEnergyConsumption = consumption
    monkeypatch.setitem(sys.modules, "pynvml", module)
    return gpus


def test_gpus_are_measured_beside_processors(tree, nvml):
    meter = Meter(lambda: rapl(tree.folder), lambda: nvidia.gpu("0000:17:00.0"))
    nvml["0000:17:00.0"] = 3500
    tree.set("intel-rapl:0", 1_000_000)
    assert joules(meter.read()) == {"processors": 1.0, "memory": 0.0, "gpus": 2.5}
    nvml.clear()
    assert "cannot be read any more" in meter.read().why_not


def test_a_gpu_without_an_energy_counter_is_not_reported_as_zero(tree, nvml, monkeypatch):
    assert (
        "reports no energy"
        in Meter(lambda: rapl(tree.folder), lambda: nvidia.gpu("0000:99:00.0")).read().why_not
    )
    monkeypatch.setitem(sys.modules, "pynvml", None)
    with pytest.raises(Unmeasured, match="nvidia-ml-py"):
        nvidia.gpu("0000:17:00.0")


def test_a_counter_that_holds_no_number_is_named(tree):
    tree.set("intel-rapl:1", "unknown")
    with pytest.raises(Unmeasured, match="intel-rapl:1 cannot be read"):
        rapl(tree.folder)


def test_the_thread_notices_a_counter_that_is_set_back_between_two_readings(monkeypatch):
    monkeypatch.setattr(energy, "READ_S", 0.001)
    readings = [10, 20, 5]
    all_read = threading.Event()

    def read():
        if len(readings) == 1:
            all_read.set()
        return readings.pop(0)

    meter = Meter(lambda: [energy.Counter("gpus", "gpu0", read)])
    assert all_read.wait(60)
    assert meter.read() == Reading({}, "the counter of gpu0 was set back")
    meter.close()
