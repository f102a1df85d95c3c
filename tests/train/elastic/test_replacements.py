"""Replacements for failed ranks: new ranks are started, or spare ranks take over. Needs Open MPI."""

import json
import os
import signal
import subprocess
import sys
import time

import numpy as np
import pytest

from hpcai.comm.transport.mpi.ulfm import RECOVERABLE
from hpcai.common import handlers
from hpcai.ops import native
from hpcai.train.optional.elastic import join
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.command import children, console_script, end, start, trains, ulfm, wait_for
from tests.support.project.main import MODEL, PACKAGE, add_checkout
from tests.train.elastic.runs import FLAGS, PROGRAM, parameters, struck


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize(
    "split", ["", "--zero 1", "--compress int8 --dtype f32 --compress-smallest 1"]
)
def test_new_ranks_replace_failed_ranks(tmp_path, undisturbed, split):
    """Of those that were there at the start none is left at the end."""
    code, err = struck(
        tmp_path,
        "1 decided 7 0 backward 14 3 backward 20 2 backward 21",
        *split.split(),
        elastic="grow",
    )
    assert code == 0, err
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert [recovery["ranks"] for recovery in summary["recoveries"]] == [4, 4, 4, 4]
    assert summary["ranks"] == 4
    if "compress" not in split:
        np.testing.assert_allclose(parameters(tmp_path / "run"), undisturbed, rtol=1e-9, atol=1e-11)


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize("phase", ["starting", "welcomed"])
def test_ranks_that_fail_while_new_ones_come_cost_nothing_either(tmp_path, undisturbed, phase):
    """Before they are started; or the new rank, which had its part already, leaves, and others come
    in its place.

    The run goes on when all are there, not in between.
    """
    code, err = struck(tmp_path, f"1 backward 7 0 {phase} 7", elastic="grow")
    assert code == 0, err
    np.testing.assert_allclose(parameters(tmp_path / "run"), undisturbed, rtol=1e-9, atol=1e-11)
    assert err.count("epoch   2/2") == 1
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert [
        (sorted(recovery["lost"]), recovery["ranks"]) for recovery in summary["recoveries"]
    ] == [([0, 1], 4)]
    assert "Traceback" not in err


@ulfm
@pytest.mark.parametrize(
    "strikes, split, ranks",
    [
        ("1 decided 7 4 backward 14 0 backward 21", "", [4, 4, 3]),
        ("0 decided 7 3 deciding 14", "--zero 1", [4, 4]),
        ("1 reducing 7 2! reducing 7", "--compress int8 --dtype f32 --compress-smallest 1", [4]),
        ("1 backward 7 0 welcomed 7", "--zero 1", [4]),
        ("1 decided 7 4 joining 0", "", [4]),
        ("2 backward 7 5 shrunk 0 1 backward 14", "", [4, 3]),
        ("1 backward 7 0 counted 7", "", [4]),
        ("1 backward 7 3 splitting 7", "--zero 1", [4]),
        ("1 backward 7 5 counted 0", "", [4]),
        ("1 backward 7 2- backward 7", "--stall-timeout 5", [4]),
        ("1 backward 7 5- shrunk 0", "--stall-timeout 5", [4]),
        ("1 backward 7 5- waiting 0", "--stall-timeout 5", [4]),
        ("5- waiting 0", "", []),
    ],
)
@pytest.mark.slow
def test_spare_ranks_replace_failed_ranks(tmp_path, undisturbed, strikes, split, ranks):
    """Also when a spare one fails in that, or while it waits, or is frozen, or one whose place it
    gets is frozen and ended.
    """
    code, err = struck(tmp_path, strikes, "--spare-ranks", "2", *split.split(), ranks=6)
    assert code == 0, err
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert [recovery["ranks"] for recovery in summary.get("recoveries", [])] == ranks
    assert "Traceback" not in err
    assert "spare ranks end too" not in err
    if "compress" not in split:
        np.testing.assert_allclose(parameters(tmp_path / "run"), undisturbed, rtol=1e-9, atol=1e-11)


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize("then", ["4 decided 14", "3 starting 7"])
def test_where_spare_ranks_do_not_suffice_new_ones_are_started(tmp_path, undisturbed, then):
    """Also when one fails before that, which the spare one meets too that has just come."""
    code, err = struck(
        tmp_path, f"1 backward 7 2 backward 7 {then}", "--spare-ranks", "1", ranks=5, elastic="grow"
    )
    assert code == 0, err
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["ranks"] == 4
    np.testing.assert_allclose(parameters(tmp_path / "run"), undisturbed, rtol=1e-9, atol=1e-11)


@pytest.mark.slow
@ulfm
def test_spare_ranks_end_with_the_others(tmp_path):
    """By the signal to leave, which the launcher gives to all; and when all that trained were
    killed.
    """
    flags = [
        "--elastic",
        "shrink",
        "--spare-ranks",
        "2",
        "--epochs",
        "4000",
        "--hidden",
        "24",
        "--checkpoint-steps",
        "20",
    ]
    for strike, code, words in (
        (None, 85, "stopped the run"),
        (signal.SIGKILL, 85, "all training ranks have ended"),
    ):
        run = tmp_path / str(code) / words[:3]
        process = start(4, *flags, "--run-dir", run, launcher=["--with-ft", "ulfm"])
        wait_for(lambda: trains(run))  # noqa: B023
        time.sleep(1)
        if strike is None:
            process.send_signal(signal.SIGUSR1)
        else:
            for pid in sorted(children(process))[:2]:
                os.kill(pid, strike)
        _, err = process.communicate(timeout=150)
        assert words in err
        assert process.returncode == code, err
        assert ("spare ranks end too" in err) == (strike is not None)


@ulfm
@pytest.mark.parametrize(
    "flags, words",
    [
        (
            ["--elastic", "shrink", "--spare-ranks", "2"],
            "--spare-ranks 2 of 2 ranks: 2 at least must train",
        ),
        (
            ["--elastic", "shrink", "--spare-ranks", "1"],
            "can copy the state of another; start 1 more",
        ),
        (["--spare-ranks", "1"], "--spare-ranks 1 needs --elastic shrink or grow"),
        (
            ["--elastic", "shrink", "--spare-ranks", "-1"],
            "--spare-ranks: expected an integer from 0, got '-1'",
        ),
    ],
)
@pytest.mark.slow
def test_invalid_spare_ranks_are_refused(tmp_path, flags, words):
    process = start(
        2, *FLAGS, *flags, "--run-dir", tmp_path / "run", launcher=["--with-ft", "ulfm"]
    )
    _, err = process.communicate(timeout=150)
    assert process.returncode == 2
    assert words in err
    assert not (tmp_path / "run").exists()


@ulfm
def test_a_signal_to_leave_survives_a_failure_and_reaches_new_ranks(tmp_path):
    """A rank dies while all write the checkpoint with which they leave."""
    flags = [
        "--elastic",
        "grow",
        "--run-dir",
        tmp_path / "run",
        "--epochs",
        "4000",
        "--hidden",
        "24",
        "--checkpoint-steps",
        "0",
    ]
    launcher = ["--with-ft", "ulfm", "--prtemca", RECOVERABLE, "1"]
    process = start(
        3,
        "2",
        "leaving",
        "0",
        "--",
        *flags,
        program=(PROGRAM,),
        launcher=launcher,
        STRIKES=str(tmp_path / "strikes"),
    )
    wait_for(lambda: trains(tmp_path / "run"))
    time.sleep(1)
    os.kill(sorted(children(process, b"striking.py"))[0], signal.SIGUSR1)
    _, err = process.communicate(timeout=150)
    assert process.returncode == 85, err
    assert "stopped the run" in err
    assert newest_checkpoint(tmp_path / "run")


@pytest.mark.slow
@ulfm
def test_a_new_rank_of_the_script_finds_the_model_and_not_the_checkout_beside_it(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    add_checkout(tmp_path)
    (tmp_path / "mine.py").write_text(MODEL)
    flags = [
        "--model",
        "mine:make",
        "--elastic",
        "grow",
        "--run-dir",
        "run",
        "--epochs",
        "100000",
        "--checkpoint-steps",
        "0",
    ]
    launcher = ["--with-ft", "ulfm", "--prtemca", RECOVERABLE, "1"]
    errors = tmp_path / "errors"
    program = (console_script(), "train")
    process = start(
        3, *flags, program=program, launcher=launcher, errors=errors, PYTHONPATH=str(PACKAGE.parent)
    )
    try:
        wait_for(lambda: trains(tmp_path / "run"))
        first, _, last = sorted(children(process, b"mine:make"))
        os.kill(last, signal.SIGKILL)
        wait_for(lambda: "recover" in (tmp_path / "run/events.jsonl").read_text())
        os.kill(first, signal.SIGUSR1)
        assert process.wait(timeout=150) == 85, errors.read_text()
    finally:
        if process.poll() is None:
            end(process)
    seen = json.loads((tmp_path / "joined.json").read_text())
    assert (seen["main"], seen["package"]) == (join.__name__, str(PACKAGE / "__init__.py"))


STUCK = """
import ctypes
from hpcai.comm.jobs import elastic
from hpcai.comm.transport.mpi import library
elastic.JOIN_TIMEOUT_S = 0.5
library.load = lambda: ctypes.PyDLL(None).sleep(1000)  # like MPI_Init in mpi4py's import: no other thread of Python gets its turn
elastic.merge_with_parents()
"""


@pytest.mark.slow
def test_a_new_rank_exits_quietly_if_its_parents_fail_while_mpi_starts():
    ended = subprocess.run([sys.executable, "-c", STUCK], timeout=150)
    assert ended.returncode == (0 if native.is_native() else -signal.SIGALRM)


def test_a_joining_rank_leaves_signals_to_the_others(monkeypatch):
    numbers = signal.SIGUSR1, signal.SIGTERM
    fatal = []

    def merge_under_signals():
        for number in numbers:
            signal.raise_signal(number)
        raise ConnectionError("no parents")

    monkeypatch.setattr(join.timeouts, "survive_timeouts", lambda: None)
    monkeypatch.setattr(join.elastic, "merge_with_parents", merge_under_signals)
    in_place_of_defaults = dict.fromkeys(numbers, lambda number, frame: fatal.append(number))
    with (
        handlers.handling(in_place_of_defaults),
        pytest.raises(ConnectionError, match="no parents"),
    ):
        join.main()
    assert fatal == []
