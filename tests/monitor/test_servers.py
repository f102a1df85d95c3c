"""A real Prometheus, node_exporter and Alertmanager: a run's metrics arrive, an alert reaches a
webhook, every query of the dashboard is valid, and has an answer where the metrics are there.
"""

import contextlib
import http.server
import json
import shutil
import subprocess
import threading
import time
import urllib.parse
import urllib.request

import pytest

from hpcai.monitor.__main__ import OPS
from hpcai.monitor.event import Event, Wait
from tests.support.command import wait_for
from tests.support.ports import free_ports
from tests.support.tied import tied

PROGRAMS = ("prometheus", "prometheus-node-exporter", "prometheus-alertmanager")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(shutil.which, PROGRAMS)),
        reason=f"needs {', '.join(PROGRAMS)} (Debian's packages)",
    ),
]
STEP = {
    "loss": 0.5,
    "lr": 0.1,
    "grad_norm": 1.0,
    "samples_per_s": 1000.0,
    "step_ms": 6000.0,
    "comm_ms": 1000.0,
    "epoch": 1,
}
RANKS = {
    "waiting_share": 0.1,
    "late_rank": 1,
    "waited_s": [2.0, 1.0],
    "residual": 3.0,
    "free_bytes": 10**12,
}


@contextlib.contextmanager
def started(log, *command):
    """A program that ends with the test."""
    with log.open("w") as file:
        process = subprocess.Popen(tied(command), stdout=file, stderr=file)
    try:
        yield
    finally:
        process.terminate()
        process.wait(60)


@contextlib.contextmanager
def webhook():
    """A receiver of Alertmanager's messages: its URL, and the names of the alerts so far."""
    received = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))
            received.extend(alert["labels"]["alertname"] for alert in body["alerts"])
            self.send_response(200)
            self.end_headers()

        def log_message(self, *arguments):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.server_port}/alerts", received
    finally:
        server.shutdown()
        server.server_close()


def ask(port, query):
    """The answer of Prometheus to a query: its series."""
    url = f"http://127.0.0.1:{port}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
    with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=10) as answer:
        return json.load(answer)["data"]["result"]
    return []


def quicker(folder, ports, hook):
    """The files of `python -m hpcai.monitor`, with these ports, and intervals of a second."""
    prometheus = (
        (OPS / "prometheus.yml").read_text().replace("scrape_interval: 15s", "scrape_interval: 1s")
    )
    for standard, port in ports.items():
        prometheus = prometheus.replace(f"127.0.0.1:{standard}", f"127.0.0.1:{port}")
    (folder / "prometheus.yml").write_text(prometheus)
    (folder / "alerts.yml").write_text(
        (OPS / "alerts.yml").read_text().replace("interval: 1m", "interval: 1s")
    )
    alertmanager = (
        (OPS / "alertmanager.yml").read_text().replace("group_wait: 30s", "group_wait: 0s")
    )
    (folder / "alertmanager.yml").write_text(
        alertmanager.replace("http://127.0.0.1:9999/alerts", hook)
    )


@pytest.fixture
def sink(tmp_path):
    """A run's sink, with a file and a port."""
    from hpcai.monitor.prometheus import Prometheus

    (tmp_path / "textfiles").mkdir()
    prometheus = Prometheus(
        "/runs/a",
        tmp_path / "textfiles" / "a.prom",
        ("127.0.0.1", *free_ports(1)),
        lambda: Wait(0.0, ()),
    )
    # not hpcai.train, so that it has logged values too
    prometheus.open({"step": 0, "ranks": 2, "options": {}})
    yield prometheus
    prometheus.close()


def served():
    """A page like that of a server with a request behind it."""
    from hpcai.monitor.exposition import Exposition
    from hpcai.monitor.metrics import SERVING

    exposition = Exposition(SERVING)
    for name in (
        "hpcai_ready",
        "hpcai_open_requests",
        "hpcai_cache_pages_used",
        "hpcai_cache_pages_free",
    ):
        exposition.of(name).set(1)
    exposition.of("hpcai_requests_total", "/v1/completions", "200").inc()
    exposition.of("hpcai_request_seconds", "/v1/completions").observe(0.1)
    return exposition.listen("127.0.0.1", 0)


def test_from_a_run_to_a_message(tmp_path, sink):
    ports = dict(zip((9090, 9100, 9093), free_ports(3), strict=True)) | {9400: sink.address[1]}
    here = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
    ports[8000], end = served()
    exporter = [
        "--collector.disable-defaults",
        "--collector.textfile",
        f"--collector.textfile.directory={tmp_path}/textfiles",
    ]
    with webhook() as (url, received), contextlib.ExitStack() as programs:
        programs.callback(end)
        quicker(tmp_path, ports, url)
        for name, *arguments in (
            ("prometheus-node-exporter", *exporter, f"--web.listen-address={here[9100]}"),
            ("prometheus-alertmanager", f"--config.file={tmp_path}/alertmanager.yml", f"--storage.path={tmp_path}/am",
             f"--web.listen-address={here[9093]}", "--cluster.listen-address="),
            ("prometheus", f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/tsdb",
             f"--web.listen-address={here[9090]}"),
        ):  # fmt: skip
            programs.enter_context(started(tmp_path / f"{name}.log", name, *arguments))
        energy = {"energy": {"joules": {"processors": 5.0}}}
        for step in range(1, 4):
            sink.event(Event("step", step, STEP))
        sink.event(Event("ranks", 3, RANKS | energy))
        sink.event(Event("epoch", 3, {"test_loss": 0.4, "test_accuracy": 0.9}))
        for job in ("node", "hpcai-train"):
            wait_for(
                lambda job=job: ask(
                    ports[9090], f'hpcai_train_waiting_share{{job="{job}",run="/runs/a"}}'
                )
            )
        check_dashboard(ports[9090])
        sink.event(Event("failure", 3, {"error": "NonFiniteError", "message": "nan"}))
        sink.close()
        wait_for(lambda: "HpcaiNotFinite" in received)
        assert set(received) == {"HpcaiNotFinite"}
        wait_for(lambda: not ask(ports[9090], 'hpcai_train_loss{job="hpcai-train"}'))


def check_dashboard(port):
    """Each query has an answer."""
    dashboard = json.loads((OPS / "dashboard.json").read_text())
    queries = [
        target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())
    ]
    assert len(queries) > 15
    time.sleep(2)  # rates need two values
    for query in queries:
        filled = query.replace("$run", ".*").replace("$__rate_interval", "1m")
        wait_for(lambda filled=filled: ask(port, filled))
