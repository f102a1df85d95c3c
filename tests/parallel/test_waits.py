"""On a clock that only transfers advance, nearly all of a step counts as communication."""

import json
from collections import Counter

import pytest

import hpcai
from hpcai.comm import Background, message
from hpcai.parallel import waits
from hpcai.train import step
from hpcai.train.optional import queued
from tests.standin.simulated.events import Event
from tests.support import device
from tests.support.comm.executor import run_on_gpus

pytestmark = [pytest.mark.slow, device.only_standin]

RUNS = {
    "ZeRO-1": {"zero": 1},
    "ZeRO-2": {"zero": 2},
    "ZeRO-2 in fp8": {"zero": 2, "compress": "fp8"},
    "ZeRO-3": {"zero": 3},
    "ZeRO-3 with overlap": {"zero": 3, "overlap": "always"},
    "tp": {"mesh": "tp=2"},
    "pp": {"mesh": "pp=2", "micro_batches": 2},
}
TRANSFERS = [
    (hpcai.Communicator, "allgather"),
    (hpcai.Communicator, "reduce_scatter"),
    (hpcai.Communicator, "compressed_mean"),
    (message, "send_bare"),
    (message, "receive_bare"),
]


def use_clock(monkeypatch, transfers):
    """Give each GPU and its host a clock, on which each of these calls takes a second."""
    cuda = device.library("cupy").cuda
    seconds = Counter()

    def now():
        return seconds[cuda.get_device_id()]

    def slow(call):
        def slowed(*arguments, **options):
            seconds[cuda.get_device_id()] += 1
            return call(*arguments, **options)

        return slowed

    def record(event, queue, record=Event.record):
        event.time_s = now()
        record(event, queue)

    for owner, name in transfers:
        monkeypatch.setattr(owner, name, slow(getattr(owner, name)))
    monkeypatch.setattr(Event, "record", record)
    monkeypatch.setattr(Event, "_note_time", lambda event: None)
    for module in (step, waits):
        monkeypatch.setattr(module, "perf_counter", now)


@pytest.mark.parametrize("way", ["cpu", "queued", "queued over NCCL", "not queued over NCCL"])
@pytest.mark.parametrize("name", RUNS)
def test_waits_count_as_communication(monkeypatch, tmp_path, name, way):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    monkeypatch.setenv("HPCAI_ALGORITHM", "nccl" if "NCCL" in way else "")
    if "not queued" in way:
        monkeypatch.setattr(queued, "can_queue", lambda replica: False)
    transfers = TRANSFERS
    if name == "tp":
        transfers = [*TRANSFERS, (hpcai.Communicator, "allreduce")]
    use_clock(monkeypatch, [(Background, "wait")] if "overlap" in name else transfers)
    options = {"hidden": (8,) * 4, "batch": 4, "steps": 3, "bucket_bytes": 64, "overlap": "never"}
    options |= RUNS[name] | {"device": "cpu" if way == "cpu" else "cuda", "run_dir": tmp_path}
    run_on_gpus(2, lambda comm: hpcai.fit("mlp", "digits", comm=comm, **options))
    steps = list(map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines()))
    # Unless steps are queued, a wait after the update may count in the next step.
    check = any if "not queued" in way else all
    assert check(0 < 0.8 * line["step_ms"] <= line["comm_ms"] <= line["step_ms"] for line in steps)
