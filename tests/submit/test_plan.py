"""The launcher, the binding and the device that a job chooses, on nodes like those of real sites."""

import re
import shlex

import pytest

from hpcai.submit import launchers, plan
from hpcai.submit.allocation import Processors
from tests.support.command import pretend
from tests.support.submit.submit import run

pytestmark = pytest.mark.usefixtures("clean_environment")

CRAY = "MPI VERSION    : CRAY MPICH version 8.1.28.29 (ANL base 3.4a2)"
MPICH = "MPICH Version: 5.0.2"
OPEN_MPI = "Open MPI v5.0.11"
ALL = "cray_shasta pmi2 pmix"


@pytest.mark.parametrize(
    "library, offered, default, has_mpirun, launcher",
    [
        (CRAY, ALL, "cray_shasta", False, "srun"),
        (CRAY, ALL, "", False, "srun"),
        (CRAY, ALL, "pmix", False, "srun-cray_shasta"),
        (CRAY, "pmi2", "none", True, "srun"),
        (MPICH, ALL, "cray_shasta", True, "srun-pmi2"),
        (MPICH, ALL, "pmi2", True, "srun"),
        (MPICH, ALL, "pmix", True, "srun-pmi2"),
        (f"{MPICH} configure: --with-pmix=/usr", ALL, "pmix", True, "srun"),
        (MPICH, "pmix", "none", True, "mpirun"),
        (MPICH, "pmix", "none", False, "srun"),
        (OPEN_MPI, ALL, "pmix_v4", True, "srun"),
        (OPEN_MPI, ALL, "(null)", True, "srun-pmix"),
        (OPEN_MPI, "pmi2", "pmi2", True, "mpirun"),
    ],
)
def test_a_plugin_is_named_only_if_the_default_is_wrong(
    library, offered, default, has_mpirun, launcher
):
    assert launchers.for_slurm(library, offered.split(), default, has_mpirun) == launcher


def planned(seen, variables=(), command=(), **facts):
    """Return what the plan assigns or says, as text."""
    given = {
        "scheduler": "slurm",
        "launcher": "srun-pmix",
        "elastic": "never",
        "library": MPICH,
    } | facts
    lines = plan.statements(plan.HostFacts(**given), command, dict(variables), seen)
    answer = {}
    for verb, name, value in lines:
        if verb == "add":
            answer[name] = f"({answer.get(name, '()')[1:-1]} {value})".replace("( ", "(")
        else:
            answer[{"set": name, "say": "say"}.get(verb, f"{verb} {name}")] = value
    return {"device": "()"} | answer


def slurm_job(tasks, cpus, **more):
    return {"SLURM_TASKS_PER_NODE": tasks, "SLURM_JOB_CPUS_PER_NODE": cpus} | {
        f"SLURM_{name}": more[name] for name in more
    }


THREADED = Processors(cpus=256, cores=128, visible_cpus=256, machine_cpus=256)
PLAIN = Processors(cpus=64, cores=64, visible_cpus=64, machine_cpus=64)
SPECIALIZED = Processors(cpus=112, cores=56, visible_cpus=112, machine_cpus=128)
CONFINED = Processors(cpus=16, cores=8, visible_cpus=16, machine_cpus=256)
CORES = "--threads-per-core=1 --cpu-bind=cores"


@pytest.mark.parametrize(
    "seen, variables, options, binding",
    [
        (THREADED, slurm_job("4(x2)", "256(x2)"), "", f"--cpus-per-task=32 {CORES}"),
        (THREADED, slurm_job("128", "256"), "", "--cpu-bind=cores"),
        (THREADED, slurm_job("256", "256"), "", "--cpu-bind=cores"),
        (THREADED, slurm_job("4", "256", CPUS_PER_TASK="8"), "", "--cpu-bind=cores"),
        (THREADED, slurm_job("4", "128"), "", f"--cpus-per-task=16 {CORES}"),
        (SPECIALIZED, slurm_job("8", "112"), "", f"--cpus-per-task=7 {CORES}"),
        (SPECIALIZED, slurm_job("8", "56"), "", f"--cpus-per-task=7 {CORES}"),
        (CONFINED, slurm_job("2", "16"), "", f"--cpus-per-task=4 {CORES}"),
        (PLAIN, slurm_job("3,4", "64,32"), "", "--cpus-per-task=8 --cpu-bind=cores"),
        (PLAIN, slurm_job("4", "64"), "--cpu-bind=none", "--cpu-bind=none"),
        (PLAIN, slurm_job("4", "64"), "-c2", "--cpu-bind=cores -c2"),
        (PLAIN, slurm_job("4", "64"), "-n 8", "-n 8"),
        (PLAIN, slurm_job("4", "64", CPU_BIND="ldoms"), "", ""),
        (
            PLAIN,
            slurm_job("64", "64", CPU_BIND="mask_cpu:1", CPU_BIND_TYPE="mask_cpu:"),
            "",
            "--cpu-bind=cores",
        ),
    ],
)
def test_srun_divides_the_jobs_cores(seen, variables, options, binding):
    assert (
        planned(seen, variables, launcher_options=options)["launch"]
        == f"({f'srun --mpi=pmix {binding}'.strip()})"
    )


@pytest.mark.parametrize(
    "variables, is_in_blocks",
    [
        (slurm_job("8", "64"), True),
        (slurm_job("8", "64", CPUS_PER_TASK="2"), False),  # blocks would leave a socket idle
        (slurm_job("8", "64", DISTRIBUTION="cyclic"), False),
    ],
)
def test_srun_fills_a_whole_node_in_blocks(variables, is_in_blocks):
    assert ("block:block" in planned(PLAIN, variables).values()) == is_in_blocks


FOUR = slurm_job("4", "64", NTASKS_PER_NODE="4")


@pytest.mark.parametrize(
    "seen, variables, facts, launch, note",
    [
        (PLAIN, FOUR, {"library": OPEN_MPI}, "--bind-to core --map-by ppr:4:node:PE=16", ""),
        (PLAIN, FOUR | {"SLURM_CPUS_PER_TASK": "2"}, {}, "-bind-to core:2", ""),
        (
            PLAIN,
            slurm_job("4,3", "64(x2)"),
            {"library": OPEN_MPI},
            "--bind-to core --map-by slot:PE=16 -n 7",
            "",
        ),
        (CONFINED, slurm_job("2", "16"), {}, "-bind-to core:4", ""),
        (PLAIN, FOUR, {"library": "Intel(R) MPI Library 2021"}, "", ""),
        (
            PLAIN,
            FOUR,
            {"library": OPEN_MPI, "launcher_options": "--bind-to numa"},
            "--map-by ppr:4:node --bind-to numa",
            "",
        ),
        (PLAIN, slurm_job("4", "4"), {}, "", "other jobs may use the same cores"),
        (THREADED, slurm_job("256", "256"), {}, "", "more ranks than cores"),
        (PLAIN, {}, {"library": "Open MPI v4.1.6", "elastic": "grow"}, "--bind-to none", ""),
        (PLAIN, FOUR, {"elastic": "grow"}, "", "new ranks need free cores"),
    ],
)
def test_mpirun_binds_only_to_cores_that_the_job_owns(seen, variables, facts, launch, note):
    result = planned(seen, variables, launcher="mpirun", **facts)
    assert result["launch"] == f"({f'mpirun {launch}'.strip()})"
    assert note in result["say"] if note else "say" not in result


POLARIS = Processors(cpus=64, cores=32, visible_cpus=64, machine_cpus=64)
PALS = "/opt/cray/pals/1.4/bin/mpiexec"


@pytest.mark.parametrize(
    "facts, launch",
    [
        (
            {"library": CRAY, "mpiexec": "/usr/bin/mpiexec"},
            "mpiexec -n 8 --ppn 4 --no-transfer --depth 8 --cpu-bind depth",
        ),
        (
            {"mpiexec": PALS, "select": "2:ncpus=8:mpiprocs=4"},
            "mpiexec -n 8 --ppn 4 --no-transfer --depth 2 --cpu-bind depth",
        ),
        (
            {"mpiexec": PALS, "launcher_options": "--cpu-bind=list:1:2"},
            "mpiexec -n 8 --ppn 4 --no-transfer --cpu-bind=list:1:2",
        ),
        ({"mpiexec": "/venv/bin/mpiexec"}, "mpirun -n 8 -ppn 4"),
        ({"select": "2:ncpus=64:mpiprocs=4"}, "mpirun -n 8 -ppn 4 -bind-to core:8"),
        (
            {"library": OPEN_MPI, "mpiexec": PALS, "select": "2:ncpus=64:mpiprocs=4"},
            "mpirun --hostfile nodes -x HPCAI_LR --bind-to core --map-by ppr:4:node:PE=8",
        ),
    ],
)
def test_the_launchers_under_pbs(facts, launch):
    facts = {
        "scheduler": "pbs",
        "launcher": "auto",
        "tasks": "4\n4",
        "select": "2:ncpus=4:mpiprocs=4",
    } | facts
    assert (
        planned(POLARIS, {"PBS_NODEFILE": "nodes", "HPCAI_LR": "1", "OTHER": ""}, **facts)["launch"]
        == f"({launch})"
    )


@pytest.mark.parametrize(
    "seen, more, flags, outcome",
    [
        (CONFINED, {"GPUS_ON_NODE": "2"}, "", "(--device cuda)"),
        (CONFINED, {"JOB_GPUS": "0,3"}, "--device=cpu", "--gres reserves GPUs, which stay idle"),
        (CONFINED, {"GPUS_ON_NODE": "4"}, "", "reserves 2 GPUs per rank"),
        (CONFINED, {"TRES_PER_TASK": "cpu=8,gres/gpu=1"}, "--device auto", "(--device cuda)"),
        (CONFINED, {}, "--device cuda", "expected a job with GPUs"),
        (CONFINED, {}, "--device auto", "(--device cpu)"),
        (SPECIALIZED, {}, "--device cuda", "()"),
        (SPECIALIZED, {"GPUS_ON_NODE": "8"}, "", "()"),
        (SPECIALIZED, {"GPUS_ON_NODE": "8", "GPUS_PER_TASK": "mi250:1"}, "", "(--device cuda)"),
    ],
)
def test_a_job_uses_the_gpus_that_it_asked_for(seen, more, flags, outcome):
    variables = slurm_job("2", str(seen.cpus), **more)
    command = ["-m", "hpcai.train", *flags.split()]
    if outcome.startswith("("):
        result = planned(seen, variables, command)
        assert result["device"] == outcome
        assert ("say" in result) == (more == {"GPUS_ON_NODE": "8"})
    else:
        assert outcome in str(planned(seen, variables, command))


def submitted(capsys, monkeypatch, tmp_path, line):
    """Submit 2 x 4 ranks; words such as NAME=VALUE are variables."""
    monkeypatch.chdir(tmp_path)
    for device in ("cpu", "cuda"):
        (tmp_path / f"{device}.yaml").write_text(f"device: {device}\n")
    words = shlex.split(line)
    while words[0][0].isupper():
        monkeypatch.setenv(*words.pop(0).split("=", 1))
    return run(capsys, "--dry-run", "--nodes=2", "--ranks-per-node=4", *words)


RESERVING = [
    "--gpus-per-rank=1",
    "--sbatch=--gres=nvme:10,gpu:a100:4",
    "'--sbatch=--gres gpu'",
    "--sbatch=--gpus=8",
    "--sbatch=-G8",
    "--sbatch=--gpus-per-node=a100:2",
    "--sbatch=--gpus-per-socket=2",
    "--sbatch=--ntasks-per-gpu=2",
    "--sbatch=--tres-per-task=gres/gpu=1",
    "SBATCH_GPUS_PER_NODE=4",
    "SBATCH_GRES=gpu:4",
    "--scheduler=pbs --gpus-per-rank=1",
    "--scheduler=pbs --select=ngpus=4",
]


@pytest.mark.parametrize("reserving", RESERVING)
def test_reserved_gpus_are_used(capsys, monkeypatch, tmp_path, reserving):
    assert (
        "options=(--steps=1 --device cuda)"
        in submitted(capsys, monkeypatch, tmp_path, f"{reserving} -- --steps=1")[1]
    )
    code, _, err = submitted(capsys, monkeypatch, tmp_path, f"{reserving} -- --device=cpu")
    assert code == 0
    assert "reserves GPUs, which stay idle" in err


@pytest.mark.parametrize(
    "line, words",
    [
        ("-- --device cuda", "--gpus-per-task=1"),
        ("-- --config cuda.yaml", "--gpus-per-task=1"),
        ("HPCAI_DEVICE=cuda --", "--gpus-per-task=1"),
        ("HPCAI_CONFIG=cuda.yaml --", "--gpus-per-task=1"),
        ("--sweep=device=cuda --", "--gpus-per-task=1"),
        ("--sbatch=--gres=nvme:10 -- -m hpcai.bench --device=cuda", "--gpus-per-task=1"),
        ("--scheduler=pbs -- --device cuda", ":ngpus=4"),
        ("--gpus-per-rank=1 -- -m hpcai.bench", "hpcai.bench --device cuda)"),
        ("--gpus-per-rank=2 -- true", "options=(true)"),
    ],
)
def test_gpus_that_are_used_are_reserved(capsys, monkeypatch, tmp_path, line, words):
    assert words in submitted(capsys, monkeypatch, tmp_path, line)[1]


@pytest.mark.parametrize(
    "line",
    [
        "--sbatch=--exclusive -- --device cuda",
        "--scheduler=pbs '--qsub=-l place=scatter:excl' -- --device cuda",
        "HPCAI_DEVICE=cuda -- --config cuda.yaml --device cpu",
    ],
)
def test_whole_nodes_and_cpu_jobs_reserve_no_gpus(capsys, monkeypatch, tmp_path, line):
    code, out, _ = submitted(capsys, monkeypatch, tmp_path, line)
    assert (code, "gpus" in out.partition("\n\n")[0].replace(str(tmp_path), "")) == (0, False)


def test_a_model_of_the_users_may_choose_its_own_device():
    variables = slurm_job("2", "16", GPUS_PER_TASK="1")
    assert (
        planned(CONFINED, variables, ["-m", "hpcai.train", "--model", "mine:build"])["device"]
        == "()"
    )
    assert (
        planned(CONFINED, variables, ["-m", "hpcai.train", "--model", "cnn"])["device"]
        == "(--device cuda)"
    )


@pytest.mark.parametrize(
    "line, words",
    [
        ("--gpus-per-rank=2 --", "--gpus-per-rank reserves 2 GPUs per rank"),
        ("--sbatch=--gpus=16 --", "--gpus=16 reserves 2 GPUs"),
        ("--gpus-per-rank=1 -- --config cpu.yaml", "idle with --device cpu"),
        ("HPCAI_DEVICE=cpu --gpus-per-rank=1 --", "idle with --device cpu"),
        ("--sweep=device=cpu,cuda --", "idle with --device cpu"),
        (
            "--sbatch=--gres=none -- --device cuda",
            "expected a job with GPUs for --device cuda, got --sbatch=--gres=none",
        ),
        ("--scheduler=pbs --select=ngpus=0 -- --device cuda", "expected a job with GPUs"),
    ],
)
def test_gpus_and_a_device_that_contradict_each_other_get_a_warning(
    capsys, monkeypatch, tmp_path, line, words
):
    code, out, err = submitted(capsys, monkeypatch, tmp_path, line)
    assert (code, out[:2], err.count("warning")) == (0, "#!", 1)
    assert words in err


@pytest.mark.parametrize(
    "line, request_for_cores",
    [
        ("--gpus-per-rank=1 -- hpcai torch -m json", "--mincpus=16"),
        ("--sbatch=--gres=gpu:2 -- -m json", "--mincpus=8"),
        ("--scheduler=pbs --select=ngpus=4 -- -m json", "ncpus=16"),
        ("--scheduler=pbs -- -m hpcai.bench --device cuda", "ncpus=16"),
        ("--gpus-per-rank=1 --cpus-per-rank=8 -- -m json", "--cpus-per-task=8"),
        ("--gpus-per-rank=1 --sbatch=--cpus-per-gpu=2 -- -m json", "--cpus-per-gpu=2"),
        ("--scheduler=pbs --select=ngpus=4:ncpus=32 -- -m json", "ncpus=32"),
        ("--gpus-per-rank=1 --sbatch=--exclude=n7 -- -m json", "--mincpus=16"),
        ("--sbatch=--tres-per-task=cpu=2,gres/gpu=1 -- -m json", ""),
        ("--scheduler=slurm -- -m json", ""),
    ],
)
def test_a_job_with_gpus_asks_for_cores(capsys, monkeypatch, tmp_path, line, request_for_cores):
    code, script, err = submitted(capsys, monkeypatch, tmp_path, line)
    assert code == 0, err
    directives = " ".join(re.findall("(?m)^#(?:SBATCH|PBS) .*", script))
    assert " ".join(re.findall(r"(?:--\S*|n)cpus[\w-]*=\d+", directives)) == request_for_cores
    assert ("at least 4 cores" in err) == request_for_cores.endswith(("cpus=8", "cpus=16"))


def test_small_nodes_take_a_job_with_gpus_after_a_warning(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    small_nodes = '#!/bin/sh\nif [ "$1" = --test-only ]; then ! grep -q mincpus; else echo 7; fi\n'
    pretend(monkeypatch, tmp_path, sbatch=small_nodes)
    code, _, err = run(capsys, "--scheduler=slurm", "--gpus-per-rank=1", "--", "-m", "json")
    assert code == 0
    assert "but has one core" in err


@pytest.mark.parametrize("cpus, warns", [("2", True), ("8", False)])
def test_a_running_job_warns_of_one_core_for_a_gpu(cpus, warns):
    variables = slurm_job("2", cpus, GPUS_PER_TASK="1")
    assert ("but has one core" in str(planned(PLAIN, variables, ["train.py"]))) == warns


def test_the_default_cores_leave_whole_nodes_whole_and_all_nodes_get_nccls_variables():
    facts = {"scheduler": "pbs", "tasks": "4\n4", "select": "2:ncpus=16:mpiprocs=4:ngpus=4"}
    for min_cpus, cores in (("16", 8), ("", 4)):
        plan_of_pals = planned(
            POLARIS._replace(cpus=32), launcher="pals", min_cpus=min_cpus, **facts
        )
        assert f"--depth {cores}" in plan_of_pals["launch"]
    variables = dict.fromkeys(
        ("PBS_NODEFILE", "NCCL_IB_HCA", "CUDA_HOME", "CUDA_VISIBLE_DEVICES"), "x"
    )
    launch = planned(POLARIS, variables, launcher="mpirun", library=OPEN_MPI, **facts)["launch"]
    assert re.findall(r"-x (\w+)", launch) == ["CUDA_HOME", "NCCL_IB_HCA"]
