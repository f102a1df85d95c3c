"""`python -m hpcai.torch`: programs run unchanged, and each mistake gets one line that says what to
do.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import command

pytest.importorskip("torch")
pytestmark = [command.needs_mpirun, pytest.mark.slow]

from hpcai.comm import threads  # noqa: E402
from hpcai.torch import __main__ as runner  # noqa: E402
from hpcai.torch.launcher.program import UserProgram  # noqa: E402

FOR_TORCHRUN = Path(__file__).parent / "programs" / "for_torchrun.py"
FORKED = ("--workers", "fork", "fork")
BEGIN = "import os, sys, torch, torch.distributed as dist\n"


def run(ranks, *arguments, **more):
    return command.run(
        ranks, *arguments, program=("-m", "hpcai.torch"), GLOO_SOCKET_IFNAME="lo", **more
    )


def run_source(ranks, source, tmp_path, *options, **more):
    (tmp_path / "train.py").write_text(BEGIN + source)
    return run(ranks, *options, tmp_path / "train.py", **more)


def seen_by(ranks, *arguments, **more):
    code, out, err = run(ranks, *arguments, **more)
    assert code == 0, err
    return json.loads(out.splitlines()[-1]), err


@pytest.mark.promise
def test_a_program_for_torchrun_runs_as_a_module_on_uneven_nodes_with_compression(tmp_path):
    stale = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1", "RANK": "5", "WORLD_SIZE": "9"}
    options = ("--threads", "1", "--compress", "int8", "--symmetric")
    program = ("-m", "tests.torch.programs.for_torchrun", tmp_path / "checkpoint", *FORKED)
    seen, err = seen_by(3, *options, *program, HPCAI_RANKS_PER_NODE="2", **stale)
    for asked, (heard, *classes) in seen["groups"].items():
        assert (heard, classes) == (asked.replace("None", "undefined"), ["ProcessGroupHpcai"] * 2)
    assert (seen["threads"], seen["views"]) == ([1, "1"], True)
    assert ["".join(names[:5]) for names in seen["variables"]] == ["03020", "13120", "23011"]
    assert seen["variables"][0][5:] == seen["variables"][2][5:] != ["127.0.0.1", "1"]
    assert sum(seen["losses"][4:]) < sum(seen["losses"][:4])
    assert err.count("hpcai.torch: 3 ranks on 2 nodes, 1 thread a rank\n") == 1
    assert err.count('asks for "gloo"; hpcai is used') == 1
    assert "a logger's thread fails" in err
    assert "compress gradients with int8" in err
    assert "had no effect" not in err


def test_a_program_for_torchrun_runs_as_over_gloo_and_resumes_on_other_ranks(tmp_path):
    folder = tmp_path / "checkpoint"
    expected, _ = seen_by(2, "--backend", "gloo", FOR_TORCHRUN, tmp_path / "other", *FORKED)
    seen, _ = seen_by(2, "--threads", "1", FOR_TORCHRUN, folder, "--workers", "fork", "spawn")
    assert seen["losses"] == expected["losses"]
    assert expected["groups"]["gloo"] == ["gloo", "ProcessGroup", "ProcessGroup"]
    assert not seen["views"]
    assert ["".join(names[:5]) for names in seen["variables"]] == ["02020", "12120"]

    resumed, _ = seen_by(3, FOR_TORCHRUN, folder, *FORKED, HPCAI_RANKS_PER_NODE="2")
    assert resumed["weights"] == pytest.approx(seen["weights"])


SPAWNING = """
import argparse, torch.multiprocessing as mp

def worker(rank, size):
    os.environ.update(MASTER_ADDR="localhost", MASTER_PORT="1")
    dist.init_process_group("gloo", rank=rank, world_size=size)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64, bias=False))
    model(torch.randn(1, 64, generator=torch.Generator().manual_seed(0))).sum().backward()
    rounded = torch.equal(model.module.weight.grad, model.module.weight.grad.bfloat16().float())
    sys.stdout.write(f"{rank} {arguments.local_rank} {type(dist.group.WORLD).__name__} {rounded}\\n")

parser = argparse.ArgumentParser()
parser.add_argument("--local_rank", type=int, default=-1)
arguments = parser.parse_args()
torch.optim.SGD([torch.ones(1, requires_grad=True)], 1).step()
mp.spawn(worker, args=(2,), nprocs=2)
"""


def test_a_spawning_program_gets_its_local_rank_and_the_ranks_replace_its_processes(tmp_path):
    code, out, err = run_source(2, SPAWNING, tmp_path, "--compress", "bf16")
    assert sorted(out.splitlines()) == [
        "0 0 ProcessGroupHpcai True",
        "1 1 ProcessGroupHpcai True",
    ], err
    assert "each rank's program gets --local_rank" in err
    assert "share their parent's global variables" in err  # it has no `if __name__ == "__main__"`
    assert err.count("each of the 2 ranks trains alone") == 1  # in its step before the spawn
    assert code == 0


KEEPS_ITS_DEFAULT = """
import argparse, atexit
parser = argparse.ArgumentParser()
parser.add_argument("--local_rank", default="default")
print(parser.parse_args().local_rank)
atexit.register(os._exit, 7)
"""


def test_a_program_keeps_its_local_rank_and_ends_in_an_exit_function(tmp_path):
    code, out, err = run_source(1, KEEPS_ITS_DEFAULT, tmp_path, "--no-local-rank")
    assert (code, out) == (7, "default\n"), err


def test_ranks_that_train_alone_are_warned_and_nccl_without_a_gpu_is_one_line(tmp_path):
    source = (
        "torch.optim.SGD([torch.ones(1, requires_grad=True)], 1).step()\n"
        "dist.init_process_group('nccl')"
    )
    code, _, err = run_source(2, source, tmp_path, "--symmetric", CUDA_VISIBLE_DEVICES="")
    assert code == 1
    assert (
        err.count("each of the 2 ranks trains alone")
        == err.count("To train on CPUs, run mpirun -n 2 python -m hpcai.torch --cuda-as-cpu")
        == 1
    )
    assert "--symmetric had no effect" in err
    assert "Traceback" not in err


FOR_GPUS = """
local = int(os.environ["LOCAL_RANK"])
torch.cuda.set_device(local)
dist.init_process_group("nccl", device_id=torch.device("cuda", local))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1).to(local).cuda(), [local], output_device=local)
x = torch.full((2,), 1.0 + 2 * local).pin_memory().to(f"cuda:{local}", torch.float32, non_blocking=True)
torch.compile(model, backend="eager")(x + torch.zeros(2, device="cuda").cuda(local)).backward()
torch.cuda.synchronize()
torch.save(model.module.weight.grad, f"{sys.argv[0]}.{local}")
gradient = torch.load(f"{sys.argv[0]}.{local}", map_location=f"cuda:{local}")
assert gradient.tolist() == [[2, 2]] and gradient.to(torch.int8).dtype == torch.int8
assert (dist.get_backend(), type(dist.new_group()).__name__) == ("nccl", "ProcessGroupHpcai")
"""


@pytest.mark.promise
def test_pretended_gpus_copy_count_and_train_as_real_ones(tmp_path):
    source = FOR_TORCHRUN.with_name("pretended_gpus.py").read_text() + FOR_GPUS
    code, _, err = run_source(2, source, tmp_path, "--cuda-as-cpu", CUDA_VISIBLE_DEVICES="")
    assert code == 0, err


def test_a_program_that_asks_for_a_missing_gpu_is_told_of_cuda_as_cpu(tmp_path):
    source = """
try:
    dist.init_process_group("nccl")
except RuntimeError as error:
    print(error)
torch.cuda.set_device(0)
"""
    code, out, err = run_source(1, source, tmp_path, CUDA_VISIBLE_DEVICES="")
    assert code == 1
    assert "To train on CPUs, run mpirun -n 1 python -m hpcai.torch --cuda-as-cpu" in out
    assert err.endswith("put --cuda-as-cpu before the program.\n")


NEED_A_GPU = {
    "device_ids": "torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1), [0])",
    "device_ids of a CPU": "torch.nn.parallel.DistributedDataParallel("
    "torch.nn.Linear(1, 1), device_ids=[torch.device('cpu')])",
    "a tensor": "torch.ones(1, device='cuda')",
    "a number": "torch.ones(1).to(0)",
    "a count": "0 % torch.cuda.device_count()",
    "an accelerator": "torch.accelerator.set_device_index(0)",
    "a file": "torch.save(torch.ones(1), 'x.pt'); torch.load('x.pt', map_location='cuda:0')",
    "a cause": "try: torch.ones(1).cuda()\nexcept Exception as error: raise KeyError from error",
    "an exit": "try: torch.ones(1).cuda()\nexcept Exception: sys.exit(1)",
    "a group": "dist.destroy_process_group()\n"
    "dist.init_process_group('gloo', device_id=torch.device('cuda', 0))",
}


@pytest.mark.parametrize("name", NEED_A_GPU)
def test_an_error_that_cuda_as_cpu_cures_names_it(monkeypatch, tmp_path, name):
    monkeypatch.chdir(tmp_path)
    source = f"dist.init_process_group('gloo')\n{NEED_A_GPU[name]}"
    code, _, err = run_source(1, source, tmp_path, CUDA_VISIBLE_DEVICES="")
    assert (code, "put --cuda-as-cpu before" in err) == (1, True), err
    code, _, err = run_source(1, source, tmp_path, "--cuda-as-cpu", CUDA_VISIBLE_DEVICES="")
    assert code == 0, err


@pytest.mark.parametrize(
    "source, options", [("1 / 0", ()), ("torch.cuda.get_device_name()", ("--cuda-as-cpu",))]
)
def test_other_errors_do_not_name_cuda_as_cpu(tmp_path, source, options):
    code, _, err = run_source(1, source, tmp_path, *options, CUDA_VISIBLE_DEVICES="")
    assert (code, "put --cuda-as-cpu" in err) == (1, False), err


def test_two_versions_of_pytorch_are_one_line():
    source = (
        BEGIN
        + "import hpcai.torch\ntorch.__version__ = f\"2.1{os.environ['RANK']}.0\"\ndist.init_process_group()"
    )
    code, _, err = command.run(2, program=("-c", source))
    assert code == 1
    assert re.fullmatch(
        "LaunchError: .* got '2.10.0' on rank 0 and '2.11.0' on rank 1; activate the same .*\n", err
    ), err


def test_a_program_without_a_process_group_is_told_so(tmp_path):
    code, _, err = run_source(1, "", tmp_path, "--symmetric")
    assert (code, err.count("never used the hpcai backend")) == (0, 1), err
    assert "--symmetric had no effect" in err


FOR_CCL = """
import oneccl_bindings_for_pytorch
dist.init_process_group("ccl")
dist.all_reduce(x := torch.ones(1), group=dist.new_group())
print("sum", x.item(), dist.get_backend(), type(dist.group.WORLD).__name__, os.environ["LOCAL_SIZE"])
"""

HANGS = """
import time
dist.init_process_group("gloo")
dist.all_reduce(x := torch.ones(3))
dist.group.WORLD.comm.set_timeout(1)
if dist.get_rank() == 1:
    time.sleep(60)
dist.all_reduce(x)
"""


@pytest.mark.promise
def test_a_stall_in_a_repeated_call_names_the_lines_of_both_ranks(tmp_path):
    code, _, err = run_source(2, HANGS, tmp_path)
    assert code
    assert re.search(r"allreduce of float32\[3\].*train.py:9 ", err), err
    assert "train.py:8 " in err


SWITCHES = {
    "TORCH_FR_BUFFER_SIZE": "100",
    "TORCH_DIST_NAN_CHECK": "1",
    "TORCH_DISTRIBUTED_DEBUG": "DETAIL",
}


def test_a_program_for_ccl_runs_and_ignored_switches_are_named(tmp_path):
    code, out, err = run_source(2, FOR_CCL, tmp_path, **SWITCHES, TORCH_FR_DUMP_ON_TIMEOUT="0")
    assert (code, out.count("sum 2.0 ccl ProcessGroupHpcai 2")) == (0, 2), err
    assert re.findall(r"hpcai.torch: warning: (TORCH\w+)", err) == list(SWITCHES)
    assert "HPCAI_TIMEOUT_S" in err


IMPORTED = """
from hpcai.comm.launch.launcher import launch
dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=launch().rank, world_size=2)
import hpcai.torch
hpcai.init().barrier()
dist.destroy_process_group()
for backend in (None, "mpi", "ccl", "cpu:hpcai,cuda:nccl", "gloo"):
    dist.init_process_group(backend)
    if dist.get_rank() == 0:
        print(dist.get_backend(), type(dist.group.WORLD).__name__)
    dist.barrier()
    dist.destroy_process_group()
"""


def test_after_the_import_only_gloo_by_name_runs_over_gloo_and_is_warned_of(tmp_path):
    code, out, err = command.run(
        2,
        tmp_path / "store",
        program=("-c", BEGIN + IMPORTED),
        GLOO_SOCKET_IFNAME="lo",
        CUDA_VISIBLE_DEVICES="",
        HPCAI_RANKS_PER_NODE="1",
    )
    assert code == 0, err
    ours = [
        f"{name} ProcessGroupHpcai" for name in ("undefined", "mpi", "ccl", "cpu:hpcai,cuda:nccl")
    ]
    assert [line for line in out.splitlines() if "ProcessGroup" in line] == [
        *ours,
        "gloo ProcessGroup",
    ]
    assert (err.count("hpcai.torch:"), err.count("`import hpcai.torch` first")) == (2, 1)
    assert err.count("or start it with: mpirun -n 2 python -m hpcai.torch") == 1


def test_the_comparison_prints_a_table():
    quick = (
        "import sys; from hpcai.torch import __main__; from hpcai.torch.launcher import compare as c; "
        "c.ROW_S = c.BLOCK_S = 0; "
        "c.WIDTHS = 8, 8; c.SIZES = dict.fromkeys(c.SIZES, 1024); sys.exit(__main__.main())"
    )
    code, out, err = command.run(
        2,
        "--compare",
        "gloo",
        program=("-c", quick),
        GLOO_SOCKET_IFNAME="lo",
        HPCAI_RANKS_PER_NODE="1",
    )
    assert code == 0, err
    assert re.search(r"your nodes +gloo +hpcai +gloo / hpcai\n", out)
    assert (
        len(re.findall(r"(?:all-reduce of|DDP step).* [0-9.]+ ms +[0-9.]+ ms +[0-9.]+\n", out)) == 6
    )


def test_without_mpi_there_is_one_line():
    line = [sys.executable, "-m", "hpcai.torch", FOR_TORCHRUN]
    done = subprocess.run(
        line,
        env=command.environment(MPI4PY_LIBMPI="/none"),
        capture_output=True,
        text=True,
        timeout=150,
    )
    assert (done.returncode, done.stderr.count("\n")) == (1, 1), done.stderr
    assert "pip install" in done.stderr


WRONG = {
    "": "expected either a program or --compare gloo",
    "--compare gloo train.py": "expected either a program or --compare gloo",
    "--nproc_per_node=4 train.py": "is an option of torchrun",
    "--compres int8 train.py": "--compress meant",
    "--threads 0 train.py": "--threads",
    "--pass-local-rank --no-local-rank train.py": "expected either",
    "--backend gloo --symmetric train.py": "need a program that runs over hpcai",
}


@pytest.mark.parametrize("line", WRONG)
def test_wrong_options_are_one_line(line, capsys):
    assert runner.main(line.split()) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert WRONG[line] in error


def test_torchrun_by_habit_is_one_line(monkeypatch, capsys):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    monkeypatch.setenv("WORLD_SIZE", "4")
    assert runner.main(["train.py"]) == 1
    assert capsys.readouterr().err.endswith(
        "needs an MPI launcher. Run: mpirun -n 4 python -m hpcai.torch PROGRAM.py ARGUMENTS\n"
    )


def program_of(*words):
    return UserProgram.of(runner.torch_options.parse(words, None, prints_help=False))


@pytest.mark.parametrize(
    "words, phrase",
    [
        (["torchrun"], "got the launcher torchrun"),
        (["-m", "torch.distributed.launch"], "got the launcher"),
        (["none.py"], "which is not a file"),
        (["-m", "none.train"], "which Python does not find"),
        (["--no-python", "-m", "pytest"], "either --no-python or -m"),
        (["/usr/bin/python3.12", "train.py"], "this command starts Python itself"),
        ([__file__, "--local_rank=0"], "put --pass-local-rank before"),
    ],
)
def test_wrong_programs_are_refused(words, phrase):
    with pytest.raises(runner.HpcaiError, match=phrase):
        program_of(*words)


def test_an_unreadable_file_is_no_program(monkeypatch):
    monkeypatch.setattr("os.access", lambda *arguments: False)
    with pytest.raises(runner.HpcaiError, match="which you may not read"):
        program_of(__file__)


def test_the_comparison_needs_two_ranks():
    with pytest.raises(runner.UsageError, match="--compare expected at least 2 ranks, got 1"):
        runner.compare.run(threads.alone())
