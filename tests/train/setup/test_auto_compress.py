"""`--compress auto` takes the codec predicted to be fastest, says why, and keeps it; layers can
have their own codec.
"""

import re
from types import SimpleNamespace

import pytest

from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.data import sources
from hpcai.ops import wire
from hpcai.ops.threads import Team
from hpcai.reduce import advice
from hpcai.reduce.advice import KINDS, LinkModel, TimeCurve
from hpcai.strategies.strategy import find_state
from hpcai.strategies.wrappers.compressed import CompressionState
from hpcai.train.options import parser
from hpcai.train.setup import auto_compress
from hpcai.train.setup.data import broadcast_dataset
from tests.support.reduce.trials import watch_cores
from tests.support.train import planned
from tests.support.train.loop import final, options, train
from tests.support.train.planned import new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.fixture
def set_link(monkeypatch):
    """Pretend that a byte on the wire takes so long, and coding a bucket a millisecond."""
    measure_coding = advice._measure_coding

    def coding_s(*arguments):
        measure_coding(*arguments)  # which also counts the calls
        return 1e-3

    monkeypatch.setattr(advice, "_measure_coding", coding_s)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")

    def pretend(byte_s):
        curves = dict.fromkeys([*KINDS, *wire.BITS], TimeCurve((0, 1000), (0.0, 1000 * byte_s)))
        monkeypatch.setattr(
            "hpcai.reduce.advice.measure_link",
            lambda comm, largest, algorithm: LinkModel(curves, 0.0, byte_s, 0.0),
        )

    return pretend


@pytest.mark.slow
def test_auto_compresses_only_on_a_slow_link(tmp_path, set_link, capsys):
    flags = ["--compress", "auto", "--steps", "3", "--hidden", "64,64", "--compress-smallest", "1"]
    set_link(1e-5)
    slow = train(2, options(tmp_path, *flags, run="slow"))
    stderr = capsys.readouterr().err
    assert slow["options"]["compress"] in stderr.split("has chosen ")[1]
    assert slow["options"]["compress"] == "fp8"  # the optimizer is Adam
    with_sgd = train(2, options(tmp_path, *flags, "--optimizer", "sgd", run="sgd"))
    assert with_sgd["options"]["compress"] in ("int4", "powersgd:4")
    assert "none " in stderr
    assert "bf16 " in stderr
    set_link(1e-15)
    assert train(2, options(tmp_path, *flags, run="fast"))["options"]["compress"] == "none"
    set_link(1e-5)
    resumed = train(2, options(tmp_path, *flags, "--resume", "auto", "--steps", "6", run="fast"))
    assert resumed["options"]["compress"] == "none"
    assert "as in the run that is resumed" in capsys.readouterr().err


def test_a_warmup_does_not_hide_what_compression_takes(tmp_path, set_link):
    set_link(1e-5)
    flags = [
        "--compress",
        "auto",
        "--compress-warmup-steps",
        "100",
        "--compress-smallest",
        "1",
        "--steps",
        "3",
        "--hidden",
        "64,64",
    ]
    assert train(2, options(tmp_path, *flags))["options"]["compress"] != "none"


def test_one_rank_has_nothing_to_compress(tmp_path):
    assert (
        train(1, options(tmp_path, "--compress", "auto", "--steps", "3"))["options"]["compress"]
        == "none"
    )


def test_the_table_has_a_row_for_every_choice(tmp_path):
    chosen = parser.parse(["--hidden", "32", "--batch", "16"])

    def program(comm: Communicator):
        dataset = broadcast_dataset(comm, lambda: sources.load("digits", None, None, ()))
        return auto_compress.table(planned.plan_of(chosen, dataset, comm.size), dataset, comm)

    text = threads.run(2, program)[0]
    for name in auto_compress.TABLE_CODECS:
        assert f"\n| {name} |" in text
    assert text.splitlines()[-1].startswith("advice: ")


@pytest.mark.slow
def test_time_hidden_by_overlap_counts(tmp_path, set_link, monkeypatch, capsys):
    """A wire that backward hides wholly costs its last bucket only, and to compress costs the core."""
    flags = [
        "--compress",
        "auto",
        "--steps",
        "2",
        "--hidden",
        "64,64",
        "--compress-smallest",
        "1",
        "--bucket-bytes",
        "2000",
    ]
    monkeypatch.setattr(
        "hpcai.train.setup.auto_compress.computing_s", lambda *arguments, **named: 1e9
    )
    monkeypatch.setattr("hpcai.reduce.advice.measure_overlap", lambda comm, nbytes: 1.0)
    set_link(1e-3)
    tables = []
    for overlap in ("never", "always"):
        train(2, options(tmp_path, *flags, "--overlap", overlap, run=overlap))
        tables.append(capsys.readouterr().err)
    never, always = (float(re.search(r"none ([\d.]+) ms", table)[1]) for table in tables)
    assert always < never / 2


@pytest.mark.slow
def test_layers_can_have_their_own_choice(tmp_path):
    flags = [
        "--compress",
        "int8",
        "--compress-layers",
        "linear1.bias=bf16,linear1.*=none,linear3.*=topk:0.5",
    ]
    flags += ["--compress-smallest", "1", "--hidden", "16,16"]
    chosen = options(tmp_path, *flags)

    def program(comm):
        return new_replica(
            chosen, broadcast_dataset(comm, lambda: sources.load("digits", None, None, ())), comm
        )

    replica = threads.run(2, program)[0]
    assert [reducer.name for reducer in find_state(replica.state, CompressionState).reducers] == [
        "none and bf16, error feedback and int8, error feedback and topk:0.5, error feedback"
    ]
    assert len(find_state(replica.state, CompressionState).reducers[0].parts) == 4
    flags += ["--checkpoint-steps", "10"]
    train(2, options(tmp_path, *flags, "--steps", "30", run="whole"))
    train(2, options(tmp_path, *flags, "--steps", "17", run="cut"))
    train(2, options(tmp_path, *flags, "--steps", "30", "--resume", "auto", run="cut"))
    whole = final(tmp_path, "whole")
    cut = final(tmp_path, "cut")
    assert all(array.tobytes() == cut[name].tobytes() for name, array in whole.items())
    first = replica.model.layout.slots[0]
    assert not whole["memories"][:, first.start : first.stop].any()
    assert whole["memories"].any()


def test_without_error_feedback_there_are_no_residuals(tmp_path):
    summary = train(
        2,
        options(
            tmp_path,
            "--compress",
            "sign",
            "--no-error-feedback",
            "--compress-smallest",
            "1",
            "--steps",
            "5",
        ),
    )
    assert summary["compression"]["name"] == "sign"
    assert summary["compression"]["buckets"][0]["error"] is None
    assert "memories" not in final(tmp_path)


def test_a_run_reports_bytes_coding_and_error_for_each_bucket(tmp_path, capsys):
    flags = [
        "--compress",
        "int8",
        "--compress-smallest",
        "100",
        "--bucket-bytes",
        "2000",
        "--hidden",
        "32,16",
        "--steps",
        "5",
    ]
    report = train(2, options(tmp_path, *flags))["compression"]
    assert len(report["buckets"]) > 1
    for bucket in report["buckets"]:
        assert bucket["coding_ms"] > 0
        if bucket["elements"] >= 100:
            assert 2 < bucket["plain_bytes"] / bucket["sent_bytes"] < 4
            assert 0 < bucket["error"] < 0.05
    assert report["sent_bytes"] == sum(bucket["sent_bytes"] for bucket in report["buckets"])
    shown = capsys.readouterr().out
    assert "by bucket" in shown
    assert "bytes a step instead of" in shown


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags, are_solo, kind",
    [
        ("--overlap never", {False}, "allreduce"),
        ("--overlap always", {True, False}, "allreduce"),  # the last bucket gets all threads
        ("--dtype bf16 --overlap never", {False}, "allreduce"),
        ("--dtype f16 --overlap always", {True}, "allreduce"),
        ("--zero 1 --overlap always", {True}, "reduce_scatter"),
        ("--zero 2 --overlap never", {False}, "reduce_scatter"),
        ("--zero 3 --dtype bf16", {True}, "reduce_scatter"),
    ],
)
def test_auto_times_the_collective_and_the_cores_of_a_step(
    tmp_path, monkeypatch, flags, are_solo, kind
):
    cores = watch_cores(monkeypatch)
    kinds = set()
    mean = Communicator.compressed_mean

    def record(comm, call, *arguments):
        kinds.add(call.kind)
        return mean(comm, call, *arguments)

    monkeypatch.setattr(Communicator, "compressed_mean", record)
    monkeypatch.setattr(auto_compress, "threads", SimpleNamespace(team=Team(2)))
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    flags += " --compress auto --steps 1 --hidden 64,64 --bucket-bytes 2000"
    train(4, options(tmp_path, *flags.split()))
    assert (cores, kinds) == (are_solo, {kind})


def test_auto_times_the_adapters_and_not_their_base(tmp_path, monkeypatch):
    lengths = []

    def fastest_format(comm, elements, *_):
        lengths.append(elements)
        return "none"

    monkeypatch.setattr(advice, "fastest_format", fastest_format)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    train(1, options(tmp_path, "--steps", "1", "--hidden", "64,64", run="base"))
    flags = f"--weights {tmp_path / 'base'} --lora-rank 1 --zero 1 --compress auto --steps 1"
    train(2, options(tmp_path, "--hidden", "64,64", *flags.split()))
    assert 0 < lengths[0] < 64 * 64 / 4
