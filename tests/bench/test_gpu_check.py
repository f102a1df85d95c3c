"""`make gpu-check` in small, on the simulated GPU, so that its first run on a GPU finds no typing
errors.
"""

import json
import time

import pytest

from bench.core import gpu_check, gpu_kernels, gpu_parts, gpu_programs, gpu_rehearsal
from hpcai.comm import threads
from hpcai.ops import native, wire
from tests.support import device, torch_cuda
from tests.support.command import needs_mpirun, pretend

pytestmark = [
    device.needs_gpu,
    pytest.mark.usefixtures("clean_environment"),
    pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
]
PARTS = {part.name: part for part in gpu_check.PARTS}
ROWS = {
    "kernels": len(gpu_kernels.KERNELS) + 2,
    "threads": 1,
    "processes": 3,
    "training": 2,
    "mlp": 2,
    "gpt": 2,
    "cudnn": 1,
}


@pytest.mark.parametrize("name", gpu_parts.PARTS)
def test_a_part_gives_its_rows(name, monkeypatch):
    monkeypatch.setenv(
        "OMP_NUM_THREADS", "1"
    )  # else bench.training.step sets it for all later tests
    xp = device.library("cupy")
    rows, *_ = threads.run(
        1 + (name == "processes"), lambda comm: list(gpu_parts.PARTS[name](comm, xp, True))
    )
    assert len(rows) == ROWS[name]
    assert all(row.what and row.measured and "nan" not in row.measured for row in rows), rows


def test_the_kernel_table_launches_the_kernels_of_collectives():
    xp = device.library("cupy")
    launched = set()
    for kernel in gpu_kernels.KERNELS.values():
        timed = kernel.prepare(xp, gpu_kernels.FEW)
        with device.calls() as calls:
            timed()
        xp.cuda.Device().synchronize()
        launched |= {call.name for call in calls if call.kind == "kernel"}
    coding = {f"{way}_stage_{form}" for way in ("encode", "decode") for form in wire.FORMATS}
    assert launched >= {*coding, "fold_ranks_f32", "fold_pair_f32", "spread"}


def checked(name, folder):
    """The exit code and the table of one part, which ends before pytest would leave it behind."""
    code = gpu_check.check([PARTS[name]], time.time(), True, folder, 350)
    assert list(json.loads((folder / "gpu.json").read_text())["parts"]) == [name]
    return code, (folder / "gpu.md").read_text()


def test_laws_hold_without_what_only_the_stand_in_has(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_rehearsal, "shortened", lambda words: [*words, "-n0"])
    code, table = checked("laws", tmp_path)
    assert code == 0, table
    assert " passed" in table


@needs_mpirun
def test_processes_meet(tmp_path, monkeypatch):
    """With NVIDIA's MPS, which is started and ended."""
    pretend(
        monkeypatch,
        tmp_path / "tools",
        **{gpu_check.MPS: f'#!/bin/sh\necho "$@" $CUDA_MPS_PIPE_DIRECTORY >> {tmp_path}/mps\n'},
    )
    monkeypatch.setattr(gpu_check, "obstacle", lambda *_: "")
    _, table = checked("2 processes with MPS", tmp_path)
    assert "by IPC" in table
    assert "30 were right" in table, table
    assert len((tmp_path / "mps").read_text().splitlines()) == 2


ROW = '{"what": "a", "measured": "b", "target": "", "good": null}'
FAILING = {
    "import os; os.abort()": ["ended with exit code -6: "],
    "import time; time.sleep(60)": ["ended after 1 s, its limit"],
    f"print('{ROW}'); raise SystemExit('no GPU')": ["b", "ended with exit code 1: no GPU"],
    "import os; raise SystemExit(os.environ['HPCAI_TIMEOUT_S'] + ' s for a wait')": [
        "ended with exit code 1: 18 s for a wait"
    ],
}


@pytest.mark.parametrize("program", FAILING)
def test_a_part_that_fails_is_a_row_and_the_next_one_runs(program, tmp_path):
    parts = [
        gpu_check.Part("x", ("-c", program), 1 if "sleep" in program else 30),
        gpu_check.Part("y", ("-c", f"print('{ROW}')"), gpu_check.WHOLE_S),
    ]
    for law in (False, True):
        assert (
            gpu_check.check([parts[0]._replace(law=law), parts[1]], time.time(), True, tmp_path)
            == law
        )
        parts_written = json.loads((tmp_path / "gpu.json").read_text())["parts"]
        assert [row["measured"] for row in parts_written["x"]] == FAILING[program]
        assert [row["measured"] for row in parts_written["y"]] == ["b"]


def test_the_limits_fit_the_budget():
    assert sum(part.limit_s + gpu_check.END_S for part in PARTS.values()) <= gpu_check.WHOLE_S
    assert sum(part.limit_s for part in gpu_check.FIRST_PARTS) <= 5 * 60


def test_laws_that_were_not_tried_are_listed_and_no_failure(tmp_path):
    assert gpu_check.check([PARTS["laws"]], 0, True, tmp_path) == 0
    report = (tmp_path / "gpu.md").read_text()
    assert report.startswith("# On a SIMULATED GPU")
    assert report.endswith("## Not tried\n\n- laws: no time was left\n")


@pytest.mark.parametrize(
    "printed, holds",
    [
        ("[gw1] [ 5%] PASSED tests/a.py::test", True),
        ("[gw1] [ 5%] FAILED tests/a.py::test", False),
        ("tests/a.py::test FAILED [ 5%]", False),
        (ROW.replace("null", "false"), False),
    ],
)
def test_a_part_that_the_budget_cuts_short_keeps_its_failures(monkeypatch, printed, holds):
    monkeypatch.setattr(gpu_check, "output", lambda *_: (None, printed))
    rows, succeeded = gpu_check.run(PARTS["laws"], 20, False)
    assert succeeded == holds
    assert gpu_check.not_tried({"laws": rows}) == ["laws: no time was left for the rest"]


def test_what_the_doctor_and_pytest_leave_out_is_listed():
    rows = gpu_check.rows("NCCL     not available: one GPU\nSKIPPED [2] tests/a.py:7: no nvcc")
    assert gpu_check.not_tried({"x": list(rows)}) == [
        "x: NCCL: one GPU",
        "x: some of tests/a.py: no nvcc",
    ]


def test_cudnn_is_compared(tmp_path):
    code, table = checked("cuDNN", tmp_path)
    assert (code, table.count("| yes |")) == (0, 3), table


@needs_mpirun
@pytest.mark.parametrize("gpus, backend", [(1, "gloo"), (2, "nccl")])
def test_ddp_runs_with_the_hook(tmp_path, monkeypatch, gpus, backend):
    variables = torch_cuda.environment(gpus)
    monkeypatch.setattr(gpu_rehearsal, "variables", lambda with_torch: variables)
    code, table = checked("DDP with the hook", tmp_path)
    assert (code, table.count(f"over {backend}")) == (0, 2), table
    assert ("## Not tried" in table) == (gpus == 1)


@needs_mpirun
@pytest.mark.parametrize(
    "name, programs", [("cupy programs", 5), ("NCCL by sockets", 5), ("PyTorch programs", 3)]
)
def test_the_programs_pass(tmp_path, name, programs):
    if PARTS[name].package == "torch":
        torch_cuda.environment()  # skips the test where PyTorch cannot be simulated
    code, table = checked(name, tmp_path)
    assert (code, table.count("| yes |")) == (0, programs), table


@pytest.mark.parametrize("error", [1, float("nan")])
def test_a_program_with_a_wrong_result_on_one_rank_fails(error):
    xp = device.library("cupy")

    def program(rank):
        yield rank.late_values(0) + (error if rank.comm.rank else 0), expected[rank.comm.rank]

    def rows(comm):
        programs = {"wrong": gpu_programs.Program(program)}
        return list(gpu_programs.checked(gpu_programs.Rank(comm, xp, 1), programs))

    expected = [gpu_programs.values(rank, 0) for rank in range(2)]
    (row,), _ = threads.run(2, rows)
    assert row.good is False


@needs_mpirun
def test_an_nccl_that_refuses_a_shared_gpu_is_not_tried(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_rehearsal, "AS_HOSTS", {"STANDIN_DEVICES": "1"})
    code, table = checked("NCCL by sockets", tmp_path)
    assert code == 0, table
    assert "a GPU for each rank" in table.partition("## Not tried")[2], table


@needs_mpirun
def test_each_rank_gets_its_own_host_id():
    program = (
        "import os; row = ROW.replace('b', os.environ['NCCL_HOSTID']); os.write(1, row.encode())"
    ).replace("ROW", repr(ROW + "\n"))
    rows, succeeded = gpu_check.run(
        PARTS["NCCL by sockets"]._replace(command=("-c", program)), 30, True
    )
    assert succeeded
    assert len({row["measured"] for row in rows}) == 2


def test_the_programs_of_a_folder_are_parts(tmp_path, monkeypatch):
    (tmp_path / "_helper.py").write_text("WORD = 'fine'")
    (tmp_path / "good.py").write_text("import _helper; print(_helper.WORD)")
    (tmp_path / "wrong.py").write_text("raise SystemExit('wrong sum')")
    options = "--rehearse", "--programs", tmp_path, "--only", "*.py", "--to", tmp_path
    monkeypatch.setattr("sys.argv", ["gpu_check", *map(str, options)])
    assert gpu_check.main() == 1
    parts = json.loads((tmp_path / "gpu.json").read_text())["parts"]
    assert {name: row["measured"] for name, (row,) in parts.items()} == {
        "good.py": "fine",
        "wrong.py": "ended with exit code 1: wrong sum",
    }


def test_tools_are_put_before_a_part_where_they_are(tmp_path, monkeypatch):
    part = PARTS["memcheck"]._replace(command=("-c", "print('ran')"))
    monkeypatch.setenv("PATH", str(tmp_path))
    assert gpu_check.run(part, 90, False) == (
        [gpu_check.note_row("not tried: compute-sanitizer is not installed")],
        True,
    )
    monkeypatch.undo()
    pretend(
        monkeypatch,
        tmp_path / "tools",
        **{"compute-sanitizer": '#!/bin/sh\necho "========= ERROR SUMMARY: 3 errors"; exit 9\n'},
    )
    rows, fine = gpu_check.run(part, 90, False)
    assert not fine
    assert rows[0]["measured"] == "ERROR SUMMARY: 3 errors"
