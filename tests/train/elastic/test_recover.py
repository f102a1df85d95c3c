"""Ranks fail at every point of a step: the survivors continue from memory and reach the same
parameters.

Needs Open MPI.
"""

import json
import os
import re
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm.transport.mpi.ulfm import RECOVERABLE, why_not
from hpcai.errors import UsageError
from tests.support import device
from tests.support.command import start, ulfm
from tests.support.train.loop import options, train
from tests.train.elastic.runs import FLAGS, parameters, struck


@ulfm
@pytest.mark.parametrize(
    "strikes, split",
    [
        ("0 backward 7", ""),
        ("3 reducing 7", "--zero 1"),
        ("2 deciding 7 1 deciding 30", "--zero 2 --bucket-bytes 4000"),
        ("1 decided 7 2! deciding 7", ""),
        ("1 decided 7 2! deciding 7", "--zero 1"),
        ("2 updated 7 0! deciding 7", "--zero 2 --bucket-bytes 4000"),
        ("2 updated 7", "--zero 1"),
        ("1 evaluating 22", ""),
        ("2 saving 19", "--zero 1"),
        ("1 backward 7 3 recovering 7", "--zero 1"),
        ("1 backward 7 3 shrunk 7", ""),
        ("1 backward 7", "--micro-batches 2"),
        ("1 backward 1", "--micro-batches 2"),  # while ranks look for signals
    ],
)
@pytest.mark.slow
def test_a_rank_that_dies_anywhere_costs_nothing(tmp_path, undisturbed, strikes, split):
    code, err = struck(tmp_path, strikes, *split.split())
    assert code == 0, err
    np.testing.assert_allclose(parameters(tmp_path / "run"), undisturbed, rtol=1e-9, atol=1e-11)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    killed = len(re.findall(r"\b\d [a-z]", strikes))
    assert sum(len(recovery["lost"]) for recovery in summary["recoveries"]) == killed
    assert summary["ranks"] == 4 - killed
    assert "Traceback" not in err


@ulfm
@pytest.mark.parametrize(
    "strikes, split, more",
    [
        ("0 backward 7 2 deciding 21", "", 0),
        ("3 reducing 7", "--zero 1", 0),
        ("1 backward 7 3 recovering 7", "--zero 1", 0),
        ("1 decided 7 3 updated 14", "--zero 2 --bucket-bytes 4000 --spare-ranks 1", 1),
    ],
)
@pytest.mark.slow
def test_where_ranks_share_no_memory_it_costs_nothing_either(
    tmp_path, undisturbed, strikes, split, more
):
    code, err = struck(tmp_path, strikes, *split.split(), ranks=4 + more, HPCAI_NODE="0")
    assert code == 0, err
    np.testing.assert_allclose(parameters(tmp_path / "run"), undisturbed, rtol=1e-9, atol=1e-11)
    assert json.loads((tmp_path / "run" / "summary.json").read_text())[
        "ranks"
    ] == 2 + more + strikes.count("3 reducing")
    assert "Traceback" not in err


@pytest.mark.slow
@ulfm
@device.only_standin
@pytest.mark.parametrize("per_node", ["3", "2"])
def test_a_rank_dies_while_its_gpu_still_has_work(tmp_path, per_node):
    """Its GPU is late, and has not begun the all-gather of the step before."""
    flags = ["--zero", "1", "--steps", "6"]
    train(1, options(tmp_path, *FLAGS, *flags, run="undisturbed"))
    path = os.pathsep.join([device.STANDIN, *sys.path])
    variables = {"PYTHONPATH": path, "STANDIN_LATE_S": "2", "HPCAI_RANKS_PER_NODE": per_node}
    code, err = struck(tmp_path, "1 backward 3", *flags, "--device", "cuda", ranks=3, **variables)
    assert code == 0, err
    np.testing.assert_allclose(
        parameters(tmp_path / "run"), parameters(tmp_path / "undisturbed"), rtol=1e-9, atol=1e-11
    )


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize(
    "strikes, split", [("1 decided 7 2! deciding 7", ""), ("2 updated 7 3 deciding 12", "--zero 1")]
)
def test_the_same_weights_are_pruned(tmp_path, strikes, split):
    """Weights are ranked in steps 3 to 18; --clip-norm lets each gradient that is not stopped be
    seen.
    """
    flags = ["--prune", "0.5", "--prune-every", "3", "--prune-end", "18", "--clip-norm", "0.1"]
    train(2, options(tmp_path, *FLAGS, *flags, run="undisturbed"))
    code, err = struck(tmp_path, strikes, *flags, *split.split())
    assert code == 0, err
    actual, expected = (parameters(tmp_path / run) for run in ("run", "undisturbed"))
    np.testing.assert_allclose(actual, expected, rtol=1e-9, atol=1e-11)
    assert ((actual == 0) == (expected == 0)).all()


@ulfm
@pytest.mark.slow
def test_a_new_rank_0_continues_to_report(tmp_path):
    flags = [
        "--metrics-textfile",
        tmp_path / "run.prom",
        "--metrics-port",
        "0",
        "--elastic",
        "shrink",
    ]
    code, err = struck(tmp_path, "0 backward 7", *flags)
    assert code == 0, err
    assert err.count("metrics are at http://127.0.0.1:") == 2
    assert not (tmp_path / "run.prom").exists()
    events = [
        json.loads(line) for line in (tmp_path / "run" / "events.jsonl").read_text().splitlines()
    ]
    reported = [
        (event["kind"], event["ranks"])
        for event in events
        if event["kind"] in ("begin", "recovery")
    ]
    assert reported == [("begin", 4), ("begin", 3), ("recovery", 3)]
    assert events[-1]["kind"] == "end"


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize(
    "strikes, more",
    [("1 deciding 7 3 deciding 21", []), ("2 decided 7 0! deciding 7", ["--quantize", "int8"])],
)
def test_reproducible_training_comes_to_the_same_bits(tmp_path, strikes, more):
    flags = ["--compress", "reproducible", "--dtype", "f32", *more]
    train(2, options(tmp_path, *FLAGS, *flags, run="undisturbed"))
    code, err = struck(tmp_path, strikes, *flags)
    assert code == 0, err
    assert parameters(tmp_path / "run").tobytes() == parameters(tmp_path / "undisturbed").tobytes()


@ulfm
@pytest.mark.parametrize(
    "compress", ["int8", "sign", "powersgd:2", "topk:0.1", "int8sum", "bf16", "dynamiq"]
)
@pytest.mark.slow
def test_compression_continues_with_its_residuals(tmp_path, compress):
    flags = [
        "--compress",
        compress,
        "--dtype",
        "f32",
        "--compress-smallest",
        "1",
        "--steps",
        "100",
        "--optimizer",
        "sgd",
    ]
    plain = train(4, options(tmp_path, *FLAGS, *flags, run="undisturbed"))
    code, err = struck(tmp_path, "1 decided 30 2! deciding 30 3 reducing 60", *flags)
    assert code == 0, err
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["test_loss"] == pytest.approx(plain["test_loss"], rel=0.03)


@pytest.mark.slow
@ulfm
def test_the_lossless_codec_continues_with_the_same_bits(tmp_path):
    flags = ["--dtype", "f32", "--hidden", "768,512", "--steps", "10", "--zero", "1"]
    for setting in "01":
        (tmp_path / setting).mkdir()
        code, err = struck(
            tmp_path / setting, "3 reducing 4", *flags, HPCAI_NODE="0", HPCAI_LOSSLESS=setting
        )
        assert code == 0, err
        assert json.loads((tmp_path / setting / "run" / "summary.json").read_text())["ranks"] == 3
    assert (
        parameters(tmp_path / "0" / "run").tobytes() == parameters(tmp_path / "1" / "run").tobytes()
    )


@ulfm
@pytest.mark.slow
def test_losing_both_copies_of_a_shard_ends_the_run_with_advice(tmp_path):
    code, err = struck(tmp_path, "1 backward 27 2 backward 27", "--zero", "1")
    assert code == 85
    assert "rank 1's share of the optimizer state is lost" in err
    assert "--resume auto" in err
    train(2, options(tmp_path, *FLAGS, "--zero", "1", "--resume", "auto"))


@ulfm
@pytest.mark.parametrize(
    "elastic, launcher, words",
    [
        ("shrink", [], "mpirun --with-ft ulfm"),
        ("grow", ["--with-ft", "ulfm"], f"--with-ft ulfm --prtemca {RECOVERABLE} 1"),
    ],
)
@pytest.mark.slow
def test_without_the_launchers_consent_it_is_refused(tmp_path, elastic, launcher, words):
    process = start(
        2, *FLAGS, "--elastic", elastic, "--run-dir", tmp_path / "run", launcher=launcher
    )
    _, err = process.communicate(timeout=150)
    assert process.returncode == 2
    assert words in err


def test_where_ranks_cannot_fail_alone_it_is_refused(tmp_path):
    with pytest.raises(UsageError, match="--elastic shrink: ranks that are threads"):
        train(2, options(tmp_path, "--elastic", "shrink"))
    assert "cannot go on without a failed rank" in why_not("MPICH 5.0.2")


@pytest.mark.parametrize(
    "chosen, expected",
    [("", "^han"), ("^tuned", "^tuned,han"), ("^han", "^han"), ("basic,han", "basic,han")],
)
def test_open_mpis_han_is_left_out_and_users_choices_stay(monkeypatch, chosen, expected):
    from hpcai.comm.transport.mpi import ulfm

    monkeypatch.setenv(ulfm.ENABLED, "1")
    monkeypatch.setenv(ulfm.COLLECTIVES, chosen)
    monkeypatch.setenv(ulfm.TRANSPORTS, "self,sm,tcp")
    ulfm.prepare()
    assert os.environ[ulfm.COLLECTIVES] == expected
    assert os.environ[ulfm.TRANSPORTS] == "self,sm,tcp"
    assert bool(ulfm.why_not("Open MPI v5")) == ("han" in expected and "^" not in expected)


@pytest.mark.parametrize("enabled, counts", [("1", {1, 2, 3, 4, 5, 6}), ("0", {1, 2, 3})])
def test_errors_without_a_class_are_failures_only_where_ranks_may_fail(
    monkeypatch, enabled, counts
):
    from hpcai.comm.transport.mpi import ulfm

    names = [
        "PROC_FAILED",
        "PROC_FAILED_PENDING",
        "REVOKED",
        "OTHER",
        "INTERN",
        "UNKNOWN",
        "TRUNCATE",
    ]
    classes = SimpleNamespace(**{f"ERR_{name}": number for number, name in enumerate(names, 1)})
    monkeypatch.setenv(ulfm.ENABLED, enabled)
    for number in range(1, 8):
        error = SimpleNamespace(Get_error_class=lambda: number)  # noqa: B023
        assert ulfm.is_failure(classes, error) == (number in counts)


@ulfm
@pytest.mark.parametrize(
    "strikes, servers, elastic",
    [
        ("3 reducing 7", 1, "shrink"),
        ("3 deciding 7", 1, "shrink"),
        ("3 updated 7 2 backward 21", 1, "shrink"),
        ("0 decided 7 2! deciding 7", 1, "shrink"),
        ("2 updated 7 0 deciding 21", 2, "shrink"),
        ("3 saving 19", 2, "shrink"),
        ("3 backward 7 2 recovering 7", 1, "shrink"),
        ("3 deciding 7", 1, "grow"),
        ("1 deciding 7", 1, "shrink"),
        ("1 deciding 7", 1, "grow"),
    ],
)
@pytest.mark.slow
def test_a_parameter_server_that_dies_costs_nothing(
    tmp_path, undisturbed, strikes, servers, elastic
):
    ranks = 2 if strikes.startswith("1") else 4
    flags = ["--strategy", "ps", "--servers", servers]
    if servers == 2:  # the others get it from --elastic
        flags += ["--redundancy", 1]
    code, err = struck(tmp_path, strikes, *flags, ranks=ranks, elastic=elastic)
    assert code == 0, err
    np.testing.assert_allclose(parameters(tmp_path / "run"), undisturbed, rtol=1e-9, atol=1e-11)
    assert "Traceback" not in err


@pytest.mark.promise
@pytest.mark.slow
@ulfm
@pytest.mark.parametrize("strikes", ["3 reducing 7", "1 decided 7 2! deciding 7"])
def test_a_rank_that_dies_between_nodes_costs_nothing(tmp_path, undisturbed, strikes):
    code, err = struck(tmp_path, strikes, HPCAI_RANKS_PER_NODE="2")
    assert code == 0, err
    np.testing.assert_allclose(parameters(tmp_path / "run"), undisturbed, rtol=1e-9, atol=1e-11)


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize("strikes", ["1 backward 7", "2 reducing 7"])
def test_compression_by_node_goes_on_with_uneven_nodes(tmp_path, strikes):
    flags = ["--dtype", "f32", "--optimizer", "sgd", "--lr", "0.1"]
    train(1, options(tmp_path, *FLAGS, *flags, run="exact"))
    code, err = struck(
        tmp_path,
        strikes,
        *flags,
        "--compress",
        "int8",
        "--compress-smallest",
        "1",
        HPCAI_RANKS_PER_NODE="2",
    )
    assert code == 0, err
    np.testing.assert_allclose(
        parameters(tmp_path / "run"), parameters(tmp_path / "exact"), atol=2e-3
    )
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (summary["ranks"], summary["compression"]["sender"]) == (3, "node")
