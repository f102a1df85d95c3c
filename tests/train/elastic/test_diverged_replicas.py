"""Diverged replicas: a failure costs only the failed replica's steps since the last exchange.

Needs Open MPI.
"""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from hpcai.checkpoint import format
from hpcai.errors import UsageError
from tests.support import ledger
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.command import environment, ulfm
from tests.support.train.diverged_replicas import SOFTMAX, STEPS, reference
from tests.support.train.loop import options, train
from tests.train.elastic.runs import parameters, struck


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize(
    "strikes, after", [("1 exchanging 15", 16), ("0 exchanging 23", 24), ("2! exchanging 15", None)]
)
def test_the_survivors_make_the_exchange_without_the_failed_replica(tmp_path, strikes, after):
    """Also where the others have its result, and one rank alone believes that another failed: then
    all make it again.
    """
    code, err = struck(tmp_path, strikes, *SOFTMAX.split())
    assert code == 0, err
    expected = reference(
        options(tmp_path, *SOFTMAX.split(), "--dtype", "f64"), int(strikes[0]), after
    )
    np.testing.assert_allclose(parameters(tmp_path / "run"), expected, rtol=1e-9, atol=1e-12)


@ulfm
@pytest.mark.parametrize(
    "strikes, flags, ranks, left",
    [
        ("0 exchanged 15", "diloco:8", 4, 3),
        ("2 agreeing 15", "diloco:8", 4, 3),
        ("0 meeting 19 2 exchanging 31", "local:8", 4, 2),
        ("1 exchanging 9 3 recovering 9", "diloco:8 --fragments 4", 4, 2),
        ("1 evaluating 22", "diloco:8", 4, 3),
        ("0 saving 19", "diloco:8", 4, 3),
        ("1 backward 3 2 exchanging 23", "diloco:8 --spare-ranks 1", 5, 3),
        ("0 exchanging 7", "diloco:8", 2, 1),
    ],
)
@pytest.mark.slow
def test_no_sample_of_the_others_is_lost_or_counted_twice(tmp_path, strikes, flags, ranks, left):
    code, err = struck(tmp_path, strikes, "--strategy", *flags.split(), ranks=ranks)
    assert code == 0, err
    assert not ledger.wrong(tmp_path / "ledgers", STEPS)
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["ranks"] == left
    assert "Traceback" not in err


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize(
    "strikes, elastic, left", [("1- exchanging 15", "grow", 4), ("2- agreeing 15", "shrink", 3)]
)
def test_a_frozen_replica_is_left_out(tmp_path, strikes, elastic, left):
    code, err = struck(
        tmp_path, strikes, "--strategy", "diloco:8", "--stall-timeout", "6", elastic=elastic
    )
    assert code == 0, err
    assert "is frozen and keeps others waiting" in err
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["ranks"] == left


@pytest.mark.slow
@ulfm
@pytest.mark.timeout(400)
def test_replicas_that_are_killed_at_random_cost_their_own_steps_alone():
    """make MPI=openmpi torture kills many."""
    command = [
        sys.executable,
        "-m",
        "tests.support.torture",
        "--replicas",
        "--kills",
        "2",
        "--seed",
        "3",
        "--steps",
        "1500",
    ]
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        timeout=380,
        cwd=Path(__file__).parents[3],
        env=environment(),
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@ulfm
def test_all_replicas_are_killed_and_go_on_bit_for_bit(tmp_path):
    flags = ("--strategy", "diloco:8")
    killed = tmp_path / "killed"
    struck(tmp_path, " ".join(f"{rank} backward 29" for rank in range(4)), *flags, run="killed")
    assert not (killed / "summary.json").exists()
    for run in ("killed", "undisturbed"):
        code, err = struck(tmp_path, "", *flags, "--resume", "auto", run=run)
        assert code == 0, err
    actual, expected = (
        format.read(newest_checkpoint(run))[1].arrays for run in (killed, tmp_path / "undisturbed")
    )
    assert {name: array.tobytes() for name, array in actual.items()} == {
        name: array.tobytes() for name, array in expected.items()
    }


@pytest.mark.parametrize(
    "flags, words",
    [
        ("diloco:8 --delay 2", "with --elastic shrink needs --delay 0"),
        ("local:8 --compress int8", "residuals would be lost"),
        ("local:8 --strategy-warmup-steps 5", "needs --strategy-warmup-steps 0"),
        ("gossip:ring", "gossip:ring needs --elastic never"),
    ],
)
def test_exchanges_that_cannot_be_repeated_are_refused(tmp_path, flags, words):
    with pytest.raises(UsageError, match=words):
        train(2, options(tmp_path, "--elastic", "shrink", "--strategy", *flags.split()))
