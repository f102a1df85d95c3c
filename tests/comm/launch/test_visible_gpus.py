"""Programs that set CUDA's variables too late, and ranks that see only their own GPU."""

import os
import re
import subprocess
import sys

import pytest

from tests.support import device, torch_cuda
from tests.support.command import needs_mpirun, run

pytestmark = [
    needs_mpirun,
    pytest.mark.slow,
    pytest.mark.skipif(device.REAL, reason="a GPU has no faults on request"),
]

CURE = "--gpus-per-node=N --gpu-bind=none"

DRIVER = b"""
#include <stdlib.h>
int cuDeviceGetCount(int* count) { *count = 2; return getenv("CUDA_HAS_STARTED") ? 0 : 3; }
"""

LATE = """
os.environ["CUDA_VISIBLE_DEVICES"] = "1"
os.environ["CUDA_VISIBLE_DEVICES"] = "0"
os.putenv("CUDA_LAUNCH_BLOCKING", "1")
del os.environ["CUDA_DEVICE_MAX_CONNECTIONS"]
"""
HARMLESS = """
os.environ.update(CUDA_VISIBLE_DEVICES="0,1", CUDA_DEVICE_MAX_CONNECTIONS="1")
os.environ.update(CUDA_MODULE_LOADING="LAZY", CUDA_HOME="/opt")
sys.modules["torch.cuda"] = types.SimpleNamespace(is_initialized=lambda: True)
os.environ["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"
"""
IMPORT = "from mpi4py import MPI"
CHOOSE = "os.environ['CUDA_VISIBLE_DEVICES'] = '1'"
BLOCK = "os.environ['CUDA_LAUNCH_BLOCKING'] = '1'"
MAYBE = "changed CUDA_LAUNCH_BLOCKING after it imported mpi4py.MPI, that came"
CHANGES = [
    "sets CUDA_VISIBLE_DEVICES=1",
    "sets CUDA_LAUNCH_BLOCKING=1",
    "unsets CUDA_DEVICE_MAX_CONNECTIONS",
]


@pytest.mark.parametrize(
    "command, source, has_started, expected",
    [
        pytest.param(("-m", "hpcai.torch"), LATE, True, CHANGES, id="torch"),
        pytest.param((), f"hpcai.init(){LATE}", True, CHANGES, id="after init"),
        pytest.param((), f"{LATE}hpcai.init()", True, [], id="before init"),
        pytest.param((), f"{IMPORT}\n{CHOOSE}\nhpcai.init()", True, CHANGES[:1], id="after mpi4py"),
        pytest.param((), f"{IMPORT}\n{BLOCK}\nhpcai.init()", True, [MAYBE], id="perhaps after"),
        pytest.param((), f"{IMPORT}\nhpcai.init()", True, [], id="unchanged"),
        pytest.param((), f"hpcai.init(){LATE}", False, [], id="MPI without CUDA"),
        pytest.param((), f"hpcai.init(){HARMLESS}", True, [], id="harmless"),
    ],
)
def test_late_variables_are_named(tmp_path, monkeypatch, command, source, has_started, expected):
    if command:
        pytest.importorskip("torch")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    driver = tmp_path / "libcuda.so.1"
    flags = f"-shared -fPIC -xc - -Wl,-soname,{driver.name}".split()
    subprocess.run(["cc", *flags, "-o", driver], input=DRIVER, check=True)
    script = tmp_path / "program.py"
    script.write_text(f"import os, sys, types, hpcai\n{source}")
    variables = {"LD_PRELOAD": str(driver), "CUDA_DEVICE_MAX_CONNECTIONS": "1"}
    if has_started:
        variables["CUDA_HAS_STARTED"] = "1"
    code, _, stderr = run(1, program=(*command, str(script)), **variables)
    assert code == 0, stderr
    assert re.findall("the program (.*) too late", stderr) == expected


WITH_OWN_GPU = """
import os, sys
rank = os.environ.get("PMI_RANK") or os.environ["OMPI_COMM_WORLD_RANK"]
os.execve(sys.argv[1], sys.argv[1:], os.environ | {"CUDA_VISIBLE_DEVICES": rank})
"""


def run_isolated(command, fault="nccl_isolated", **variables):
    program = "-c", WITH_OWN_GPU, sys.executable, "-m", *command.split()
    return run(2, program=program, STANDIN_FAULTS=f"ipc_open,{fault}", **variables)


@pytest.mark.parametrize(
    "gpu, error", [("os.environ['LOCAL_RANK']", "invalid device"), ("0", "unhandled cuda error")]
)
def test_pytorchs_error_names_the_option_of_srun(tmp_path, gpu, error):
    script = tmp_path / "program.py"
    script.write_text(f"""
import os, torch
torch.cuda.set_device(int({gpu}))
torch.distributed.init_process_group("nccl")
torch.distributed.all_reduce(torch.ones(1, device="cuda"))
""")
    code, _, stderr = run_isolated(f"hpcai.torch {script}", **torch_cuda.environment(devices=1))
    assert code != 0
    assert stderr.count("see different GPUs") == 1
    assert re.search(f"(?s){error}.*this rank sees 1 GPU.*{CURE}", stderr), stderr


TRAIN = "hpcai.train --device cuda --steps 2"
BENCH = "hpcai.bench --device cuda --parts collectives --collectives allreduce -b 1K -e 1K"


@pytest.mark.parametrize(
    "command, fault, works",
    [
        (TRAIN, "nccl_isolated", True),
        (f"{TRAIN} --compress fp8", "nccl_isolated:1", True),
        (f"{TRAIN} --allreduce-algorithm nccl", "nccl_isolated", False),
        (BENCH, "nccl_isolated", True),
        ("hpcai.doctor", "nccl_isolated", False),  # it reports the chosen NCCL as a failure
    ],
)
def test_commands_name_the_option_of_srun(tmp_path, command, fault, works):
    device.library("cupy")  # skips where there is none
    code, stdout, stderr = run_isolated(
        command,
        fault,
        PYTHONPATH=os.pathsep.join([device.STANDIN, str(torch_cuda.ROOT)]),
        HPCAI_CACHE=str(tmp_path),
        HPCAI_ALGORITHM="nccl",
    )
    output = stdout + stderr
    assert (code == 0) == works, output
    assert "UNHANDLED_CUDA_ERROR" in output
    assert "--gpu-bind=none" in output
    assert "Traceback" not in output
