"""Jobs that encrypt, under a launcher: on this machine, and between two network namespaces that the
test makes.
"""

import json
import os
import re
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.comm.transport.tls import programs
from tests.support.comm.relay import STRIKES
from tests.support.comm.two_hosts import SCRIPT
from tests.support.command import (
    MPIRUN,
    environment,
    needs_mpirun,
    run,
    ulfm,
)
from tests.support.tied import tied
from tests.support.train.loop import options, train
from tests.train.elastic.runs import FLAGS, parameters, struck

pytest.importorskip("cryptography")
pytestmark = [needs_mpirun, pytest.mark.slow]

PROGRAM = ("-m", programs.__name__)
ROOT = str(Path(__file__).parents[4])


@pytest.fixture(autouse=True)
def key(tmp_path, monkeypatch):
    """The default path of the job's key, which does not exist yet."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("PYTHONPATH", ROOT, prepend=":")
    return tmp_path / "config" / "hpcai" / "job.key"


@pytest.mark.parametrize("per_node", ["1", "2"])
def test_all_calls_are_right_and_none_gives_data_to_mpi(per_node, key):
    code, out, err = run(4, "everything", program=PROGRAM, HPCAI_RANKS_PER_NODE=per_node)
    assert (code, out.count("fine")) == (0, 4), err
    assert key.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    "command", ["data verify {0}/rows.jsonl", "recommend --steps 2 --batch 64 --run-dir {0}/run"]
)
def test_other_commands_on_several_ranks_take_the_flag(command, tmp_path, key):
    pytest.importorskip("pyarrow")
    (tmp_path / "rows.jsonl").write_text('{"a": 1}\n' * 8)
    name, *words = command.format(tmp_path).split()
    code, _, err = run(
        2, *words, "--encrypt", program=("-m", f"hpcai.{name}"), HPCAI_RANKS_PER_NODE="1"
    )
    assert (code, key.exists()) == (0, True), err


@pytest.mark.parametrize(
    "flags", ["--zero 1 --compress int8", "--mesh pp=2 --hidden 16,16", "--strategy gossip:ring"]
)
def test_training_gives_the_same_bits(flags, tmp_path):
    for name, more in (("plain", []), ("encrypted", ["--encrypt"])):
        code, _, err = run(
            2,
            "--steps",
            6,
            *flags.split(),
            *more,
            "--run-dir",
            tmp_path / name,
            HPCAI_RANKS_PER_NODE="1",
        )
        assert code == 0, err
        assert json.loads((tmp_path / name / "summary.json").read_text())["mpi"].endswith(
            "with TLS 1.3"
        ) == bool(more)
    np.testing.assert_array_equal(
        parameters(tmp_path / "plain"), parameters(tmp_path / "encrypted")
    )


def test_the_lossless_codec_gives_the_same_bits(tmp_path):
    for setting, more in (("0", []), ("1", ["--encrypt"])):
        flags = [
            "--steps",
            4,
            "--hidden",
            "512,512",
            "--zero",
            1,
            *more,
            "--run-dir",
            tmp_path / setting,
        ]
        code, _, err = run(3, *flags, HPCAI_RANKS_PER_NODE="1", HPCAI_LOSSLESS=setting)
        assert code == 0, err
    assert parameters(tmp_path / "0").tobytes() == parameters(tmp_path / "1").tobytes()


@pytest.mark.parametrize("strike", STRIKES)
def test_a_tampered_message_ends_all_ranks_with_the_names_of_both_ends(strike):
    code, out, err = run(
        4, "through_relay", strike, program=PROGRAM, HPCAI_RANKS_PER_NODE="2", HPCAI_TIMEOUT_S="60"
    )
    assert (code, "finished" in out, "Traceback" in err) == (1, False, False), err
    named = re.search(
        r"IntegrityError: a message between rank (.) \(process \d+ on .+\) and rank (.) .* was refused",
        err,
    )
    assert named, err
    assert {*named.groups()} == {"0", "2"}


@ulfm
@pytest.mark.parametrize(
    "elastic, flags", [("shrink", "--zero 1"), ("shrink", "--spare-ranks 1"), ("grow", "--zero 1")]
)
def test_ranks_recover_over_tls(elastic, flags, tmp_path):
    ranks = 4 + ("spare" in flags)
    code, err = struck(
        tmp_path,
        "1 backward 7 0 decided 21",
        "--encrypt",
        *flags.split(),
        ranks=ranks,
        elastic=elastic,
    )
    assert code == 0, err
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (summary["ranks"], len(summary["recoveries"])) == (
        4 if elastic == "grow" else ranks - 2,
        2,
    )
    assert summary["mpi"].endswith("with TLS 1.3")
    train(4, options(tmp_path / "undisturbed", *FLAGS))
    np.testing.assert_allclose(
        parameters(tmp_path / "run"),
        parameters(tmp_path / "undisturbed" / "run"),
        rtol=1e-9,
        atol=1e-11,
    )


@ulfm
def test_a_tampered_message_is_no_failure_that_ranks_survive(tmp_path):
    flags = ("--encrypt", "--elastic", "shrink", "--run-dir", tmp_path / "run")
    how = {"program": PROGRAM, "launcher": ("--with-ft", "ulfm"), "HPCAI_RANKS_PER_NODE": "2"}
    code, _, err = run(4, "through_relay", "changed", *flags, **how, limit=100)
    assert (code, "IntegrityError: a message between rank" in err) == (1, True), err


def test_a_stall_is_reported_with_the_late_ranks_stack():
    code, _, err = run(2, "late", program=PROGRAM, HPCAI_RANKS_PER_NODE="1")
    assert code == 1
    assert re.search(r"(?s)waited 2 s in barrier.*for rank 1.*programs.py:\d+ late", err), err


@pytest.mark.parametrize(
    "second, message",
    [
        (["HPCAI_ENCRYPT=0"], "expected encryption on all ranks or on none, got none on rank 1"),
        (["HPCAI_JOB_KEY_FILE=other.key"], "got another key on rank 1"),
        (["HPCAI_JOB_KEY_FILE=absent.key"], "rank 1: the job's key .*absent.key cannot be read"),
    ],
)
def test_ranks_that_differ_are_refused_in_one_line(second, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("other.key").write_text("x" * 32)
    Path("other.key").chmod(0o600)
    code, _, err = run(
        1, ":", "-n", 1, "env", *second, sys.executable, "-m", "hpcai.train", HPCAI_ENCRYPT="1"
    )
    assert (code, err.count("hpcai.train: error"), Path("runs").exists()) == (2, 1, False), err
    assert re.search(message, err), err


def test_a_channel_to_solvers_is_refused():
    code, _, err = run(1, "channel", program=PROGRAM)
    assert code
    assert "the channel to solvers would send data unencrypted" in err


LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "TP_SOCKET_IFNAME": "lo"}


@pytest.mark.parametrize("second", ["request", "import"])
@pytest.mark.parametrize("channel", ["gloo", "rpc"])
def test_encryption_is_refused_while_a_channel_of_pytorch_is_open(channel, second, tmp_path):
    pytest.importorskip("torch")
    code, out, err = run(
        2, "torch_channel_first", channel, second, tmp_path, program=PROGRAM, **LOOPBACK
    )
    assert (code, out.count("fine")) == (0, 2), err


def test_pytorch_runs_over_tls_and_its_own_transports_are_refused():
    pytest.importorskip("torch")
    code, out, err = run(
        2, "torch_calls", program=PROGRAM, HPCAI_RANKS_PER_NODE="1", HPCAI_ENCRYPT="1", **LOOPBACK
    )
    assert (code, out.count("fine")) == (0, 2), err


@pytest.mark.parametrize("encrypts", [False, True])
def test_a_capture_of_a_whole_run_holds_no_known_plaintext(encrypts, tmp_path, key):
    """The run without encryption shows that the capture would find each of the texts."""
    if (
        os.geteuid()
        or not shutil.which("ip")
        or not shutil.which("tc")
        or subprocess.run(["unshare", "--net", "true"]).returncode
    ):
        pytest.skip("needs root, iproute2 and network namespaces")
    version = subprocess.run([MPIRUN, "--version"], capture_output=True, text=True).stdout
    mpi = "openmpi" if "Open MPI" in version else "intel" if "Intel" in version else "mpich"
    variables = [
        f"HPCAI_ENCRYPT={int(encrypts)}",
        f"XDG_CONFIG_HOME={key.parents[1]}",
        f"PYTHONPATH={os.environ['PYTHONPATH']}",
    ]
    variables += ["HPCAI_TIMEOUT_S=60", *["HPCAI_CONNECTIONS=0"] * (not encrypts)]
    ended = subprocess.run(
        tied(
            [
                "bash",
                SCRIPT,
                "1gbit",
                "1",
                "env",
                *variables,
                sys.executable,
                *PROGRAM,
                "capture",
                tmp_path,
            ]
        ),
        env=environment(MPI=mpi, LIMIT_S="200", PATH=f"{MPIRUN.parent}:{os.environ['PATH']}"),
        capture_output=True,
        text=True,
    )
    assert (ended.returncode, ended.stdout.count(f"encrypts {encrypts}")) == (0, 2), ended.stderr
    capture = (tmp_path / "capture").read_bytes()
    assert len(capture) > 50 << 20
    texts = {
        "arrays and objects": programs.MARKER,
        "numbers": struct.pack("d", programs.NUMBER),
        "samples": struct.pack("f", programs.NUMBER) * 2,
        "options": b"checkpoint_steps",
        "headers of messages": b"uint8[64]",
        "stacks": b"programs.py",
    }
    assert {name: text in capture for name, text in texts.items()} == dict.fromkeys(
        texts, not encrypts
    )
    assert not encrypts or key.read_bytes().strip() not in capture
