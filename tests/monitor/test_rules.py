"""The alert rules against faults: each fires its own alert, at the latest at the second evaluation,
and quiet hours fire none.

`promtool test rules` evaluates hours of made-up metrics in a second. A minute is a value and an
evaluation.
"""

import json
import re
import shutil
import subprocess

import pytest

from hpcai.monitor import metrics, prometheus
from hpcai.monitor.__main__ import OPS

RULES = OPS / "alerts.yml"
MINUTES, AT = 130, 100
"""How long the metrics go, and the minute of the fault."""
SCRAPE_S = 15
"""How often the example for Prometheus reads the metrics."""

needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="there is no promtool (Debian: prometheus)"
)


def noisy(value):
    return [value * (0.9, 1.0, 1.05, 0.97, 1.1)[minute % 5] for minute in range(MINUTES)]


def clock(stops=MINUTES):
    """Times in seconds, one a minute, up to the minute in which the clock stops."""
    return [60 * min(minute, stops) for minute in range(MINUTES)]


QUIET = {
    "hpcai_train_updated_timestamp_seconds": clock(),
    "hpcai_train_samples_per_second": noisy(1000),
    "hpcai_train_waiting_share": noisy(0.05),
    "hpcai_train_stalled_seconds": noisy(0.3),
    "hpcai_train_checkpoint_timestamp_seconds": [
        60 * (minute // 30 * 30) for minute in range(MINUTES)
    ],
    "hpcai_train_free_bytes": noisy(1e12),
    "hpcai_train_residual": noisy(3.0),
    "hpcai_ready": [1] * MINUTES,
    'up{job="hpcai-serve"}': [1] * MINUTES,
}


def then(before, after):
    """A value up to the fault, and another one from then on. None: there is no such metric."""
    return [before] * AT + [after] * (MINUTES - AT)


GONE = {"hpcai_train_updated_timestamp_seconds": clock(AT - 1)}
FAULTS = {
    "a loss is not finite": (
        "HpcaiNotFinite",
        GONE | {'hpcai_train_failed{error="NonFiniteError"}': then(None, 1)},
    ),
    "another error": (
        "HpcaiRunFailed",
        GONE | {'hpcai_train_failed{error="RanksLost"}': then(None, 1)},
    ),
    "the run is killed": ("HpcaiRunGone", GONE),
    "throughput falls by 30 %": (
        "HpcaiSlower",
        {"hpcai_train_samples_per_second": then(1000, 700)},
    ),
    "a logged loss is NaN": (
        "HpcaiLossNotFinite",
        {'hpcai_train_logged{name="loss"}': then(0.5, float("nan"))},
    ),
    "a logged loss is infinite": (
        "HpcaiLossNotFinite",
        {'hpcai_train_logged{name="loss"}': then(-0.5, float("inf"))},
    ),
    "a loop without samples slows by 30 %": (
        "HpcaiStepsSlower",
        {
            "hpcai_train_steps_per_second": then(1000, 700),
            "hpcai_train_samples_per_second": then(None, None),
        },
    ),
    "a loop with samples slows by 30 %": (
        "HpcaiSlower",
        {
            "hpcai_train_steps_per_second": then(10, 7),
            "hpcai_train_samples_per_second": then(1000, 700),
        },
    ),
    "a straggler": ("HpcaiStraggler", {"hpcai_train_waiting_share": then(0.05, 0.4)}),
    "a silent rank": (
        "HpcaiRankSilent",
        {
            "hpcai_train_stalled_seconds": [
                max(0, 60 * (minute - AT + 1)) for minute in range(MINUTES)
            ]
        },
    ),
    "an old checkpoint": (
        "HpcaiCheckpointOld",
        {
            "hpcai_train_checkpoint_timestamp_seconds": [
                60 * (min(minute, AT - 60) // 10 * 10) for minute in range(MINUTES)
            ]
        },
    ),
    "a full disk": ("HpcaiDiskFull", {"hpcai_train_free_bytes": then(1e12, 1e8)}),
    "a growing residual": (
        "HpcaiResidualGrows",
        {"hpcai_train_residual": [3 * 2.3 ** max(0, i - AT + 1) for i in range(MINUTES)]},
    ),
    "a server that is not ready": ("HpcaiServerNotReady", {"hpcai_ready": then(1, 0)}),
    "a server that is gone": (
        "HpcaiServerNotReady",
        {"hpcai_ready": then(1, None), 'up{job="hpcai-serve"}': then(1, 0)},
    ),
}


def series(name, values):
    """A series as promtool reads it, of one run on one machine."""
    plain, _, labels = name.rstrip("}").partition("{")
    more = (
        'instance="a:9100"'
        + (', run="/runs/a"' if "train" in plain else "")
        + (f", {labels}" if labels else "")
    )
    return {
        "series": f"{plain}{{{more}}}",
        "values": " ".join("_" if number is None else repr(number) for number in values),
    }


def judged(tmp_path, *checks):
    """Test the rules.

    A check has metrics, and for some minutes the names of the alerts that fire then.
    """
    tests = [
        {
            "interval": "1m",
            "input_series": [series(name, values) for name, values in (QUIET | changed).items()],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": f"{minute}m",
                    "exp_samples": [
                        {"labels": f'{{alertname="{name}"}}', "value": 1} for name in names
                    ],
                }
                for minute, names in firing.items()
            ],
        }
        for changed, firing in checks
    ]
    path = tmp_path / "tests.yml"
    path.write_text(
        json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests})
    )
    return subprocess.run(
        ["promtool", "test", "rules", path], capture_output=True, text=True, timeout=60
    )


@needs_promtool
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_fires_its_own_alert_by_the_second_evaluation(tmp_path, fault):
    name, changed = FAULTS[fault]
    done = judged(tmp_path, (changed, {AT - 1: [], AT + 1: [name], AT + 4: [name]}))
    assert done.returncode == 0, done.stdout + done.stderr


@needs_promtool
@pytest.mark.parametrize("skew", [0, -60, 60])
def test_quiet_hours_fire_nothing_though_clocks_differ_by_a_minute(tmp_path, skew):
    age = prometheus.WRITE_S + SCRAPE_S
    updated = {"hpcai_train_updated_timestamp_seconds": [now + skew - age for now in clock()]}
    done = judged(tmp_path, (updated, {minute: [] for minute in range(MINUTES)}))
    assert done.returncode == 0, done.stdout + done.stderr


@needs_promtool
def test_a_dead_run_is_forgotten_after_an_hour(tmp_path):
    stopped = {
        "hpcai_train_updated_timestamp_seconds": clock(10),
        "hpcai_train_free_bytes": [0] * MINUTES,
    }
    done = judged(
        tmp_path, (stopped, {13: ["HpcaiRunGone"], 69: ["HpcaiRunGone"], 71: [], 120: []})
    )
    assert done.returncode == 0, done.stdout + done.stderr


@needs_promtool
def test_promtool_finds_no_fault_in_the_files():
    for command in (
        ["promtool", "check", "rules", "alerts.yml"],
        ["promtool", "check", "config", "prometheus.yml"],
    ):
        done = subprocess.run(command, cwd=OPS, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stdout + done.stderr


def test_rules_and_dashboard_name_only_metrics_that_there_are():
    kinds = {**metrics.TRAINING, **metrics.SERVING}
    known = {
        f"{name}{end}"
        for name, kind in kinds.items()
        for end in ("", *["_bucket", "_count"] * (kind.kind == "histogram"))
    }
    for path in (RULES, OPS / "dashboard.json"):
        named = set(re.findall(r"(?<![:\w])hpcai_(?!train_alive)\w+", path.read_text()))
        assert len(named) > 5
        assert named <= known, path
