"""PyTorch's simulated "cuda" and "nccl" do what tests/standin/README.md says."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cuda import emulator
from tests.standin.pytorch import native
from tests.support import command, device, torch_cuda

pytestmark = [command.needs_mpirun, device.only_standin, pytest.mark.slow]

PROGRAMS = Path(__file__).with_name("programs")

GROUP = """
import datetime, os, signal, torch, torch.distributed as dist
rank = int(os.environ["RANK"])
gpu = torch.device("cuda", rank)
dist.init_process_group("nccl", device_id=gpu)
"""

LATE_RANK = """
dist.distributed_c10d._set_pg_timeout(datetime.timedelta(seconds=0.1))
if rank == 0:
    dist.all_reduce(torch.ones(1, device=gpu))
signal.pause()
"""

UNEQUAL_CALLS = """
dist.all_reduce(torch.ones(1 + rank, device=gpu))
torch.cuda.synchronize(gpu)
"""


def launch(*arguments):
    variables = torch_cuda.environment() | {"GLOO_SOCKET_IFNAME": "lo"}
    return command.run(2, *arguments, program=("-m", "hpcai.torch"), limit=280, **variables)


def test_each_claim_holds_on_both_ranks():
    program = PROGRAMS / "standin_claims.py"
    code, out, err = launch(program)
    assert code == 0, err
    assert sorted(out.split()) == sorted(2 * re.findall(r"@claim\ndef (\w+)", program.read_text()))


def test_frameworks_train_as_on_the_cpu(tmp_path):
    code, _, err = launch(PROGRAMS / "standin_training.py", tmp_path)
    assert code == 0, err


@pytest.mark.parametrize(
    "mistake, message",
    [(LATE_RANK, "Watchdog caught collective"), (UNEQUAL_CALLS, "the real one would hang")],
    ids=["late rank", "unequal calls"],
)
def test_nccl_ends_the_job(tmp_path, mistake, message):
    (tmp_path / "program.py").write_text(GROUP + mistake)
    code, _, err = launch(tmp_path / "program.py")
    assert code != 0
    assert message in err


def test_the_library_is_compiled_once_for_each_source_and_version(tmp_path, monkeypatch):
    script = f'#!/bin/sh\necho >> {tmp_path}/runs\nfor last; do :; done\ntouch "$last"\n'
    command.pretend(monkeypatch, tmp_path, compiler=script)
    monkeypatch.setattr(emulator, "COMPILER", "compiler")
    monkeypatch.setattr(emulator, "KEPT", tmp_path)
    monkeypatch.setattr(native, "SOURCE", tmp_path / "device.cpp")
    monkeypatch.setattr(native, "torch_folder", lambda: tmp_path)
    for runs, (source, version) in enumerate(["a1", "b1", "b2"], start=1):
        native.SOURCE.write_text(source)
        (tmp_path / "version.py").write_text(version)
        with ThreadPoolExecutor(4) as pool:
            assert all(pool.map(lambda _: native.compiled().exists(), range(4)))
        assert (tmp_path / "runs").read_text() == "\n" * runs
