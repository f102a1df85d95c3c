"""`python -m hpcai.bench --forecast`: its calls and bytes are a real run's, and its times are sums
that can be checked by hand.
"""

import json
from collections import Counter

import pytest

from hpcai.bench import forecast, forecast_cost
from hpcai.bench.forecast_cost import CallTime
from hpcai.bench.forecast_memory import PROCESS_BYTES
from hpcai.bench.forecast_step import EarlyBucket, RankSpeed, StepRehearsal, StepTrace, with_coding
from hpcai.comm import threads
from hpcai.comm.algorithms.table import WorldShape
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.cost_model import Constants
from hpcai.comm.launch import placement
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.comm.watchdog.background import Background
from hpcai.common import memory
from hpcai.data import sources
from hpcai.ops import blas
from hpcai.reduce.overlap import HANDOVER_S
from hpcai.train.options.parser import parse
from hpcai.train.step import train_step
from hpcai.train.training import load_batch, sample_buffer
from tests.support import command
from tests.support.train import planned
from tests.support.train.planned import new_replica

KINDS = ("allreduce", "reduce_scatter", "allgather", "alltoall", "broadcast", "compressed_mean")


@pytest.fixture(autouse=True)
def untuned(clean_environment, monkeypatch, tmp_path):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(blas, "limit_threads", lambda count: None)  # it would outlast the test


@pytest.fixture
def run(tmp_path, capsys):
    """Run the command, and return its JSON with its text."""

    def run(own, training=""):
        path = tmp_path / "forecast.json"
        assert (
            forecast.main(
                ["--forecast", *own.split(), "--json", str(path), "--", *training.split()]
            )
            == 0
        )
        return json.loads(path.read_text()) | {"text": " ".join(capsys.readouterr().out.split())}

    return run


def real_step(options, shape, monkeypatch):
    """Train on threads.

    Return of the second step: rank 0's calls, each rank's bytes to other nodes, and whether it
    overlapped.
    """
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(shape.per_node))
    monkeypatch.setenv("HPCAI_LOSSLESS", "0")
    calls = []
    sent = Counter()
    watched = set()
    send = ThreadTransport.send

    def counting_send(transport, x, to, lane=0):
        source = transport.ranks[transport.rank]
        if source in watched and source // shape.per_node != transport.ranks[to] // shape.per_node:
            sent[source] += x.nbytes
        return send(transport, x, to, lane)

    def listing(kind, method):
        def listed(comm, x, *arguments, **keywords):
            if comm.transport.ranks[comm.rank] == 0 and 0 in watched and comm.size > 1:
                calls.append(
                    x if kind == "compressed_mean" else (kind, x.size, x.itemsize, comm.size)
                )
            return method(comm, x, *arguments, **keywords)

        return listed

    def listed_rounding(comm, kind, x, op, **keywords):
        listing(kind, lambda comm, x: reduce_rounding(comm, kind, x, op, **keywords))(comm, x)

    reduce_rounding = Communicator.reduce_rounding
    monkeypatch.setattr(Communicator, "reduce_rounding", listed_rounding)
    monkeypatch.setattr(ThreadTransport, "send", counting_send)
    for kind in KINDS:
        monkeypatch.setattr(Communicator, kind, listing(kind, getattr(Communicator, kind)))
    dataset = sources.digits()

    def program(comm):
        replica = new_replica(options, dataset, comm)
        for step in range(2):
            x, target, samples = load_batch(
                dataset,
                replica,
                step,
                sample_buffer(dataset, options.batch, replica),
            )
            train_step(replica, x, target, samples, step, 1e-3)
            watched.add(comm.rank)
        return isinstance(replica.executor, Background)

    overlaps = threads.run(shape.ranks, program)[0]
    return calls, sent, overlaps


@pytest.mark.parametrize(
    ("nodes", "per_node", "flags"),
    [
        (2, 1, ""),
        (5, 1, "--bucket-bytes 100000 --overlap always --micro-batches 2"),
        (3, 2, "--dtype bf16"),
        (3, 2, "--allreduce-algorithm halving_doubling"),
        (2, 2, "--compress int8"),
        (3, 2, "--compress int8 --bucket-bytes 100000 --overlap always"),
        (3, 1, "--compress dynamiq:4"),
        (9, 1, "--compress int8"),
        (4, 1, "--compress topk:0.01"),
        (2, 2, "--compress powersgd:2"),
        (2, 2, "--zero 1 --compress int8"),
        (3, 2, "--zero 2 --micro-batches 2"),
        (3, 1, "--zero 3 --dtype bf16"),
        (2, 2, "--zero 3 --overlap never"),
    ],
)
def test_calls_and_bytes_are_those_of_a_real_run(nodes, per_node, flags, monkeypatch, run):
    shape = WorldShape(nodes, per_node, nodes * per_node)
    training = f"--batch 60 {flags}"
    options = parse(training.split())
    monkeypatch.setattr(placement, "has_spare_core", lambda: False)
    row = run(
        f"--nodes {nodes} --ranks-per-node {per_node} --compute-ms 1 --coding-ms 0", training
    )["rows"][0]
    rehearsal = StepRehearsal(
        planned.plan_of(options, sources.digits(), shape.ranks),
        sources.digits(),
        shape,
        Constants(),
        RankSpeed(computing_s=1.0, coding_s=0.0),
    )
    recorded = rehearsal.trace(threads.alone()).all_calls

    calls, sent, overlaps = real_step(options, shape, monkeypatch)
    assert [
        (call.kind, call.length, call.itemsize, ranks.ranks) if isinstance(call, tuple) else call
        for call, ranks, *_ in recorded
    ] == calls
    assert (
        sum(forecast_cost.count(call, Constants()).work.sent_bytes for call in recorded)
        == sent[0]
        > 0
    )
    assert (row["calls"], row["overlap"]) == (len(calls), overlaps)
    # The chunks of a node's rails differ by an element or a codec's block.
    assert row["link_bytes"] == pytest.approx(
        sum(sent[rank] for rank in range(per_node)), rel=0.02 * (per_node > 1)
    )


def test_a_step_is_the_sum_of_computing_latencies_bytes_and_folds(run):
    result = run("--nodes 1,2 --link-gbit 8 --latency-us 100 --compute-ms 10")
    alone, two = result["rows"]
    assert (alone["step_s"], alone["communication_share"], alone["link_bytes"]) == (0.01, 0, 0)
    nbytes = two["link_bytes"]
    assert 4 * result["parameters"] < nbytes < 4 * result["parameters"] + 1000
    # the opening and two laps
    communication_s = 3 * 100e-6 + nbytes * 1e-9 + nbytes / 2 * Constants().fold_byte_s
    assert two["step_s"] == pytest.approx(0.01 + communication_s, rel=1e-4)
    assert two["communication_share"] == pytest.approx(communication_s / two["step_s"], rel=1e-4)
    assert result["text"].startswith("Forecast, not a measurement: mlp, 167,178 parameters")
    assert (
        "bandwidth: 8 Gbit/s a node in each direction, given - latency: 100 us, given"
        in result["text"]
    )
    assert "computing: given" in result["assumptions"]


@pytest.mark.parametrize(
    ("seconds", "spare_core", "step_s"),
    [
        (1.0, True, 10 + 3 * 0.5 + 1),  # both early buckets are hidden, but for their coding
        # they take the core for coding and sending
        (1.0, False, 10 + 2 * (0.5 + 0.25 + HANDOVER_S) + 0.5 + 1),
        # the thread is busy from the first bucket on
        (4.0, True, 4 + 2 * (0.5 + 4 + HANDOVER_S) + 1 + 0.5 + 4),
    ],
)
def test_early_buckets_hide_behind_backward(seconds, spare_core, step_s):
    early = (EarlyBucket(0.3, 4.0, 0.5, ("first",)), EarlyBucket(0.3, 6.0, 0.5, ("second",)))
    trace = StepTrace(
        computing_s=10.0, backward_end_s=9.0, coding_s=0.5, calls=("last",), early=early
    )
    time = forecast_cost.step_time(trace, lambda call: CallTime(seconds, 0.25), spare_core)
    assert (time.step_s, time.communication_s) == pytest.approx((step_s, 3 * seconds))


def test_the_cores_of_a_rank_share_its_coding_and_its_folds(run, monkeypatch):
    real = StepRehearsal.trace
    monkeypatch.setattr(StepRehearsal, "trace", lambda *its: with_coding(real(*its), 0.08))
    monkeypatch.setattr(placement, "cores_per_rank", lambda: 2)
    job = "--nodes 2 --ranks-per-node 2 --compute-ms 6 --cores-per-rank"
    rows = [run(f"{job} {cores}", "--compress fp8")["rows"][0] for cores in (2, 8, 64)]
    assert [row["coding_s"] for row in rows] == pytest.approx([0.08, 0.02, 0.01])
    assert rows[0]["communication_s"] > rows[1]["communication_s"] > rows[2]["communication_s"]


def test_overlap_follows_the_cores_of_the_job_and_accumulation_shortens_it(run):
    def row(cores, flags=""):
        own = f"--nodes 2 --link-gbit 1 --compute-ms 6 --cores-per-rank {cores}"
        return run(own, f"--hidden 1024,1024,1024 --bucket-bytes 1000000 {flags}")["rows"][0]

    one_core = row(1)
    spare_core = row(64)
    accumulated = row(64, "--micro-batches 4")
    assert (one_core["overlap"], spare_core["overlap"]) == (False, True)
    hidden_s = [
        row["computing_s"] + row["communication_s"] - row["step_s"]
        for row in (one_core, spare_core, accumulated)
    ]
    assert hidden_s[0] == pytest.approx(0, abs=1e-9)
    # backward takes 4 ms, that of the last micro-batch 1 ms
    assert 0 < hidden_s[2] < 1e-3 < hidden_s[1] < 4e-3


@pytest.mark.smoke
def test_the_link_comes_from_the_flags_then_the_file_then_the_tuning(run, tmp_path):
    def link(flags=""):
        found = run(f"--nodes 2 --compute-ms 1 {flags}")["link"]
        return (
            found["bytes_per_s"],
            found["latency_s"],
            found["bandwidth_source"].split()[0],
            found["latency_source"].split()[0],
        )

    assert link() == (pytest.approx(20e9), 2e-6, "assumed", "assumed")
    cost_model.save(Constants(message_s=3e-5, network_byte_s=0.25), "some MPI", WorldShape(4, 1, 4))
    assert link() == (4, 3e-5, "read", "read")
    path = tmp_path / "bench.json"
    path.write_text(json.dumps({"link": {"latency_s": 5e-6, "bytes_per_s": 2.0}}))
    assert link(f"--link-file {path}") == (2, 5e-6, "read", "read")
    assert link(f"--link-file {path} --latency-us 0") == (2, 0, "read", "given")


def test_json_is_written_through_a_symbolic_link(run, tmp_path):
    target = tmp_path / "target.json"
    target.touch()
    (tmp_path / "forecast.json").symlink_to(target)
    assert run("--nodes 2 --compute-ms 1")["rows"] == json.loads(target.read_text())["rows"]


def test_memory_of_a_node_shrinks_with_zero_and_a_thousand_nodes_send_twice_the_gradient(run):
    own = "--nodes 1000 --ranks-per-node 16 --batch-per-rank 2 --compute-ms 1"
    result = run(own)
    plain = result["rows"][0]
    sharded = run(own, "--zero 1")["rows"][0]
    gradient_bytes = 4 * result["parameters"]
    assert (plain["batch"], plain["samples"]) == (32_000, 2)
    assert plain["link_bytes"] == pytest.approx(2 * gradient_bytes, rel=0.01)
    assert plain["memory_by_use"]["optimizer"] == pytest.approx(16 * 2 * gradient_bytes, rel=0.001)
    assert sharded["memory_by_use"]["optimizer"] == pytest.approx(
        2 * gradient_bytes / 1000, rel=0.1
    )
    assert sharded["memory_bytes"] == sum(sharded["memory_by_use"].values())
    assert plain["memory_bytes"] == pytest.approx(
        16 * (PROCESS_BYTES + 4 * gradient_bytes), rel=0.04
    )
    assert "full batches of 32,000, although these data have 1,438 samples" in result["assumptions"]


def test_computing_is_measured_on_the_largest_share_even_of_few_data(monkeypatch):
    seen = []
    monkeypatch.setattr(
        "hpcai.bench.forecast_step.train_step",
        lambda replica, x, target, *rest: seen.append((len(x), len(target))),
    )
    plan = planned.plan_of(parse(["--batch", "6001"]), sources.digits(), 3)
    rehearsal = StepRehearsal(plan, sources.digits(), WorldShape(3, 1, 3), Constants(), RankSpeed())
    rehearsal.trace(threads.alone())
    assert set(seen) == {(2001, 2001)}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--nodes 2,256 --", "--batch 128 is smaller than the number of ranks, 256"),
        ("--nodes 3 -- --micro-batches 50", "--batch 128 does not divide into 50 micro-batches"),
        ("--nodes 4 -- --mesh pp=2", "got --mesh pp=2; only data parallelism"),
        ("--nodes 4 -- --data text:none.txt --mesh tp=2", "got --mesh tp=2; only data parallelism"),
        ("--nodes 4 -- --strategy local:4", "got --strategy local:4"),
        ("--nodes 4 -- --compress auto", "got --compress auto"),
        ("--nodes 4 -- --device cuda", "got --device cuda"),
        ("--nodes 4 -- --guard", "got --guard"),
        ("--nodes 4 -- --elastic shrink", "got --elastic shrink"),
        ("--nodes 4 -- --allreduce-algorithm mpi", "got --allreduce-algorithm mpi"),
        ("--nodes 256 --ranks-per-node 128 --batch-per-rank 1 -- --compress int8sum", "32,767"),
        ("--nodes 4 --batch-per-rank 2 -- --batch=8", "got both"),
        ("--nodes 4,0", "expected integers from 1"),
        ("--nodes 4 --link-gbit 0", "--link-gbit: expected a number"),
        ("--nodes 4 --link-file one_node.json", "got one_node.json, which has no link"),
        ("--nodes 4 --link-file absent.json", "got absent.json, which cannot be read"),
        ("--nodes 4 --cores-per-rank 4096", "or give --compute-ms"),
        (
            "--nodes 4 --ranks-per-node 2 -- --hidden 99999,99999",
            "a node of 2 ranks would need at least 320 GB",
        ),
    ],
)
def test_a_refusal_is_one_line_that_names_the_cause(
    arguments, message, capsys, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(memory, "machine", lambda: 10**10)
    (tmp_path / "one_node.json").write_text('{"link": null}')
    assert forecast.main(["--forecast", "--json", "out.json", *arguments.split()]) == 2
    out, error = capsys.readouterr()
    assert message in error
    assert (out, error.count("\n")) == ("", 1)
    assert not (tmp_path / "out.json").exists()


@command.needs_mpirun
def test_under_a_launcher_the_link_and_the_node_are_measured(tmp_path):
    path = tmp_path / "forecast.json"
    arguments = ["--forecast", "--nodes", "64", "--ranks-per-node", "2", "--json", path]
    code, out, error = command.run(
        4, *arguments, program=("-m", "hpcai.bench"), HPCAI_RANKS_PER_NODE="2"
    )
    assert code == 0, error
    assert out.count("Forecast, not a measurement") == 1
    result = json.loads(path.read_text())
    assert (
        result["link"]["bandwidth_source"]
        == result["link"]["latency_source"]
        == "measured on 2 nodes of 2 ranks"
    )
    assert sum("measured with 2 ranks a node" in line for line in result["assumptions"]) == 1
    assert result["rows"][0]["step_s"] > result["rows"][0]["computing_s"] > 0


def test_a_forecast_does_not_replace_the_measurement_that_it_reads(capsys, tmp_path):
    path = tmp_path / "measured.json"
    path.write_text("{}")
    arguments = ["--forecast", "--nodes", "4", "--link-file", str(path), "--json", str(path)]
    assert forecast.main(arguments) == 2
    assert "is the file of --link-file" in capsys.readouterr().err
