"""Each metric has the number of its own event, and energy is that of the run's steps and samples."""

import json
import time

import pytest

import hpcai
from hpcai.monitor import energy, metrics
from hpcai.monitor.event import Event, Wait

pytest.importorskip("prometheus_client")
from hpcai.monitor.prometheus import Prometheus
from tests.support.command import wait_for
from tests.support.monitor.prometheus import ABOUT, numbers

pytestmark = pytest.mark.usefixtures("clean_environment")


def test_every_metric_has_its_own_number(tmp_path, monkeypatch):
    """All numbers differ, so none can stand for another."""
    monkeypatch.setattr("hpcai.monitor.prometheus.WRITE_S", 3600)
    sink = Prometheus("a", tmp_path / "a.prom", None, lambda: Wait(31.0, [5]))
    sink.open(ABOUT)
    wait_for((tmp_path / "a.prom").exists)  # now its thread sleeps
    step = {
        "loss": 0.5,
        "lr": 0.125,
        "grad_norm": 3.25,
        "samples_per_s": 1000.0,
        "step_ms": 500.0,
        "comm_ms": 100.0,
        "epoch": 1,
    }
    sink.event(Event("step", 101, step | {"loss": 9.0}))
    sink._refresh()
    sink.event(Event("step", 102, step | {"samples_per_s": 2000.0}))
    sink.event(
        Event("epoch", 102, {"loss": 0.6, "test_loss": 0.75, "test_accuracy": 0.875, "epoch": 1})
    )
    ranks = {
        "waiting_share": 0.0625,
        "late_rank": 1,
        "waited_s": [2.0, 1.5],
        "residual": 7.5,
        "free_bytes": 12345,
    }
    for joules in (5.0, 8.0):
        sink.event(
            Event(
                "ranks",
                102,
                ranks | {"energy": {"joules": {"processors": joules, "memory": joules / 4}}},
            )
        )
    before = time.time()
    sink.event(Event("checkpoint", 102, {"saved": 100}))
    sink.event(Event("recovery", 102, {"lost": [1, 2, 3], "of": 4, "ranks": 1, "seconds": 0.1}))
    sink.event(Event("failure", 102, {"error": "NonFiniteError", "message": "x"}))
    sink.close()
    exported = {
        name: number
        for name, number in numbers((tmp_path / "a.prom").read_text()).items()
        if "_created" not in name
    }
    times = [exported.pop(f"{name}_timestamp_seconds") for name in ("checkpoint", "updated")]
    assert before <= times[0] <= times[1] <= time.time()
    assert exported == pytest.approx(
        {
            "steps_total": 102,
            "samples_total": 1500,
            "samples_per_second": 2000,  # since the last time; 500 samples were before
            "loss": 0.5,
            "learning_rate": 0.125,
            "gradient_norm": 3.25,
            "step_seconds_total": 1,
            "communication_seconds_total": 0.2,
            "test_loss": 0.75,
            "test_accuracy": 0.875,
            "waiting_share": 0.0625,
            "late_rank": 1,
            "waiting_seconds_total 0": 4,
            "waiting_seconds_total 1": 3,
            "residual": 7.5,
            "free_bytes": 12345,
            "joules_total processors": 8,
            "joules_total memory": 2,
            "recoveries_total": 1,
            "lost_ranks_total": 3,
            "ranks": 1,
            "stalled_seconds": 31,
            "missing_rank 5": 1,
            "failed NonFiniteError": 1,
        }
    )
    known = {name.removeprefix("hpcai_train_") for name in metrics.TRAINING} - {
        "logged",
        "steps_per_second",
    }
    assert known == {name.partition(" ")[0] for name in exported} | {
        "checkpoint_timestamp_seconds",
        "updated_timestamp_seconds",
    }


@pytest.mark.smoke
def test_energy_is_shared_out_to_steps_samples_and_carbon(tmp_path, monkeypatch):
    """Each rank reads a counter that has 0 J at first and 7.2 J ever after; both ranks are on one
    machine.
    """

    def counters():
        reads = [0]

        def read():
            reads[0] += 1
            return 7_200_000 * (reads[0] > 1)

        return [energy.Counter("processors", "package-0", read)]

    monkeypatch.setattr(energy, "rapl", counters)
    options = {"steps": 6, "batch": 100, "run_dir": str(tmp_path), "carbon_intensity": 500.0}
    hpcai.run_threads(2, lambda comm: hpcai.fit("softmax", "digits", comm, **options))
    reported = json.loads((tmp_path / "summary.json").read_text())["energy"]
    assert reported["joules"] == {"processors": 7.2}
    assert reported["joules_per_step"] == pytest.approx(7.2 / 6)
    assert reported["joules_per_sample"] == pytest.approx(7.2 / 600)
    assert reported["grams_co2"] == pytest.approx(1e-3)  # 2e-6 kWh of 500 g each


def test_electricity_without_carbon_dioxide_has_0_grams():
    totals = {"joules": {"processors": 3.6e6}}
    assert energy.with_rates(totals, 2, 100, 0.0)["grams_co2"] == 0
    assert energy.with_rates(totals, 2, 100, 400.0)["grams_co2"] == pytest.approx(400)
    assert "grams_co2" not in energy.with_rates(totals, 2, 100)
