"""What a run tells Prometheus: the file, the port, and what is left of both when it ends."""

import math
import re
import shutil
import socket
import subprocess
import time
import urllib.request

import pytest

from hpcai.comm import threads
from hpcai.errors import HpcaiError, NonFiniteError, Preempted
from hpcai.monitor import metrics
from hpcai.monitor.event import Event, Wait
from hpcai.train import loop
from hpcai.train.loop import fit
from hpcai.train.options import parser
from tests.support.command import wait_for

pytest.importorskip("prometheus_client")
from hpcai.monitor import prometheus
from hpcai.monitor.prometheus import Prometheus
from tests.support.monitor.prometheus import ABOUT, numbers

pytestmark = pytest.mark.usefixtures("clean_environment")

STEP = {
    "loss": 0.5,
    "lr": 0.1,
    "grad_norm": None,
    "samples_per_s": 1000.0,
    "step_ms": 500.0,
    "comm_ms": 100.0,
    "epoch": 1,
}
RANKS = {
    "waiting_share": 0.1,
    "late_rank": 1,
    "waited_s": [2.0, 1.0],
    "residual": None,
    "free_bytes": 10,
}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(prometheus, "WRITE_S", 0.02)


def written(path):
    return numbers(path.read_text()) if path.exists() else {}


def run(tmp_path, *flags):
    chosen = parser.parse(
        ["--run-dir", str(tmp_path / "run"), "--hidden", "16", "--steps", "5", *flags]
    )
    return threads.run(2, lambda comm: fit(chosen, comm))[0]


def test_the_file_has_the_numbers_of_events(tmp_path):
    path = tmp_path / "a.prom"
    sink = Prometheus("a", path, None, lambda: Wait(31.0, [2, 3]))
    sink.open(ABOUT)
    for step in (101, 102):
        sink.event(Event("step", step, STEP))
    sink.event(Event("recovery", 102, {"lost": [1, 2], "of": 4, "ranks": 2, "seconds": 0.1}))
    for joules in (5.0, 8.0):
        sink.event(Event("ranks", 102, RANKS | {"energy": {"joules": {"processors": joules}}}))
    expected = {
        "steps_total": 102,
        "samples_total": 1000,
        "step_seconds_total": 1,
        "communication_seconds_total": 0.2,
    }
    expected |= {
        "ranks": 2,
        "recoveries_total": 1,
        "lost_ranks_total": 2,
        "stalled_seconds": 31,
        "late_rank": 1,
        "loss": 0.5,
    }
    expected |= {
        "missing_rank 2": 1,
        "missing_rank 3": 1,
        "waiting_seconds_total 0": 4,
        "waiting_seconds_total 1": 2,
    }
    wait_for(
        lambda: (
            {name: value for name, value in written(path).items() if name in expected}
            == pytest.approx(expected)
        )
    )
    exported = written(path)
    assert "joules_total processors" in exported
    assert not {"gradient_norm", "residual", "test_loss"} & exported.keys(), (
        "what is not known is absent"
    )
    sink.event(Event("ranks", 102, RANKS | {"energy": {"not_measured": "gone"}}))
    wait_for(lambda: "joules_total processors" not in written(path))
    sink.close()
    assert not path.exists()


@pytest.mark.smoke
def test_a_run_that_ends_well_leaves_no_file_and_no_port(tmp_path, capsys, monkeypatch):
    path = tmp_path / "a.prom"
    seen = []
    inner = loop.train_step

    def train_step(replica, *arguments):
        if replica.mesh.world.rank == 0 and len(seen) < 3:
            url = re.search(r"metrics are at (\S+)", capsys.readouterr().err or "")
            if url:
                seen.append(numbers(urllib.request.urlopen(url[1], timeout=10).read().decode()))
                wait_for(path.exists)
                seen.append(written(path))
                seen.append(url[1])
        return inner(replica, *arguments)

    monkeypatch.setattr(loop, "train_step", train_step)
    run(tmp_path, "--metrics-textfile", str(path), "--metrics-port", "0")
    answered, file, url = seen
    assert answered["ranks"] == file["ranks"] == 2
    assert url.startswith("http://127.0.0.1:")
    assert not path.exists()
    with pytest.raises(OSError):
        urllib.request.urlopen(url, timeout=10)


def test_a_failed_run_leaves_its_error_and_a_preempted_run_leaves_no_file(tmp_path, monkeypatch):
    path = tmp_path / "a.prom"

    def failing(error):
        def step(replica, *_):
            replica.mesh.world.barrier()  # else one rank might end before the other begins
            raise error

        monkeypatch.setattr(loop, "train_step", step)
        with pytest.raises(HpcaiError):
            run(tmp_path, "--metrics-textfile", str(path))

    failing(Preempted("asked to leave", 85))
    assert not path.exists()
    failing(NonFiniteError("the loss became nan"))
    assert written(path)["failed NonFiniteError"] == 1
    assert time.time() - written(path)["updated_timestamp_seconds"] < 60


def test_a_missing_folder_is_created(tmp_path):
    path = tmp_path / "folder" / "a.prom"
    away = tmp_path / "away"
    path.parent.touch()
    sink = Prometheus("a", path, None, lambda: Wait(0.0, []))
    sink.open(ABOUT)
    path.parent.unlink()
    wait_for(lambda: written(path))
    path.parent.rename(away)
    wait_for(lambda: written(path))
    sink.close()


def test_an_unwritable_file_warns_once_and_the_run_continues(tmp_path, capsys, monkeypatch):
    def refuse(path):
        raise OSError(28, "No space left on device")

    (tmp_path / "metrics").mkdir()
    sink = Prometheus("a", tmp_path / "metrics" / "a.prom", None, lambda: Wait(0.0, ()))
    sink.open(ABOUT)
    wait_for(lambda: written(sink.textfile))
    monkeypatch.setattr(sink._exposition, "write", refuse)
    time.sleep(0.2)
    sink.event(Event("step", 101, STEP))
    sink.close()
    assert capsys.readouterr().err.count("cannot be written") == 1


@pytest.mark.parametrize(
    ("flags", "complaint"),
    [
        (["--metrics-textfile", "a.txt"], "ends in .prom"),
        (["--metrics-port", "70000"], "a port from 0 to 65535"),
        (["--metrics-port", "nowhere.invalid:1"], "cannot be used"),
        (["--metrics-port", "TAKEN"], "another program listens there"),
        (["--metrics-textfile", "/proc/a.prom"], "/proc/a.prom"),
        (["--carbon-intensity", "-1"], "a number from 0"),
    ],
)
def test_invalid_options_are_refused_before_anything_is_written(tmp_path, flags, complaint):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        arguments = [flag.replace("TAKEN", str(taken.getsockname()[1])) for flag in flags]
        with pytest.raises(HpcaiError, match=re.escape(complaint)) as refused:
            run(tmp_path, *arguments)
    assert refused.value.exit_code == 2
    assert "\n" not in str(refused.value)
    assert not (tmp_path / "run" / "metrics.jsonl").exists()


@pytest.mark.skipif(
    shutil.which("promtool") is None, reason="there is no promtool (Debian: prometheus)"
)
def test_promtool_finds_no_fault_in_any_metric():
    from hpcai.monitor.exposition import Exposition

    for table, always in ((metrics.TRAINING, {"run": "a"}), (metrics.SERVING, {})):
        exposition = Exposition(table, always)
        for name, metric in table.items():
            of = exposition.of(name, *("x" for _ in metric.labels))
            {
                "counter": lambda of: of.inc(),
                "gauge": lambda of: of.set(1),
                "histogram": lambda of: of.observe(1),
            }[metric.kind](of)
        done = subprocess.run(
            ["promtool", "check", "metrics"],
            input=exposition.page(),
            capture_output=True,
            timeout=60,
        )
        assert (done.returncode, done.stdout + done.stderr) == (0, b"")


def test_a_port_that_is_taken_later_is_a_warning_and_the_file_is_still_written(tmp_path, capsys):
    path = tmp_path / "run.prom"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        sink = Prometheus("run", path, taken.getsockname(), lambda: Wait(0.0, ()))
        sink.open(ABOUT)
        try:
            sink.event(Event("epoch", 100, {"test_loss": 0.25, "test_accuracy": None}))
            wait_for(lambda: written(path).get("test_loss") == 0.25)
            assert "test_accuracy" not in written(path)
        finally:
            sink.close()
        assert re.search(f"warning: .*{taken.getsockname()[1]}", capsys.readouterr().err)


def test_a_full_queue_of_steps_is_counted_without_the_thread(monkeypatch):
    monkeypatch.setattr(prometheus, "MAX_QUEUED_STEPS", 3)
    sink = Prometheus("run", None, None, lambda: Wait(0.0, ()))
    for step in (1, 2, 3):
        sink.event(Event("step", step, STEP))
    assert not sink._steps
    sink._publish()
    assert numbers(sink._exposition.page().decode())["samples_total"] == 3 * 500


def own_loop(*steps):
    """Return the page of metrics after steps of half a second that log these values."""
    sink = Prometheus("run", None, None, lambda: Wait(0.0, ()))
    for number, logged in enumerate(steps, 1):
        sink.event(Event("step", number, {"step": number, **logged, "step_ms": 500.0}))
    sink._publish()
    return sink._exposition.page().decode()


def test_a_loop_of_ones_own_has_its_names_as_labels_and_nothing_that_it_did_not_tell():
    page = own_loop({"eval/recall@5": 0.75, "loss": 3.0}, {"loss": math.inf}, {"epoch": 2.0}, {})
    assert {name: value for name, value in numbers(page).items() if "_created" not in name} == {
        "steps_total": 4,
        "step_seconds_total": 2,
        "steps_per_second": 2,
        "loss": math.inf,
        "logged loss": math.inf,
        "logged eval/recall@5": 0.75,
        "logged epoch": 2,
    }


def test_a_logged_speed_counts_for_its_own_steps_and_only_if_it_is_one():
    wrong = [{"samples_per_s": value, "comm_ms": value} for value in (math.nan, math.inf, -5.0)]
    exported = numbers(own_loop({"samples_per_s": 100.0, "comm_ms": 250.0}, {}, *wrong))
    assert [
        exported[name]
        for name in ("samples_per_second", "samples_total", "communication_seconds_total")
    ] == [100, 50, 0.25]


@pytest.mark.skipif(
    shutil.which("promtool") is None, reason="there is no promtool (Debian: prometheus)"
)
def test_promtool_reads_any_logged_name():
    page = own_loop({"1st/a.b@c-d": math.nan, 'a"} 1\n\\': -math.inf})
    done = subprocess.run(
        ["promtool", "check", "metrics"], input=page, capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout + done.stderr, page.count("hpcai_train_logged{")) == (
        0,
        "",
        2,
    )
