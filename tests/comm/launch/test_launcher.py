import os

import pytest

from hpcai.comm.launch import launcher
from hpcai.comm.launch.launcher import Launch, launch


@pytest.mark.parametrize(
    "environment, rank, size, local",
    [
        ({}, 0, 1, 1),
        (
            {
                "OMPI_COMM_WORLD_RANK": "3",
                "OMPI_COMM_WORLD_SIZE": "8",
                "OMPI_COMM_WORLD_LOCAL_SIZE": "4",
            },
            3,
            8,
            4,
        ),
        ({"PMI_RANK": "1", "PMI_SIZE": "2"}, 1, 2, 2),
        (
            {
                "SLURM_PROCID": "5",
                "SLURM_STEP_NUM_TASKS": "6",
                "SLURM_STEP_TASKS_PER_NODE": "2(x3)",
            },
            5,
            6,
            2,
        ),
        (  # srun --mpi=pmi2
            {
                "PMI_RANK": "2",
                "PMI_SIZE": "4",
                "SLURM_PROCID": "2",
                "SLURM_STEP_NUM_TASKS": "4",
                "SLURM_STEP_TASKS_PER_NODE": "2(x2)",
            },
            2,
            4,
            2,
        ),
        (  # MPICH's mpirun within an allocation, whose proxies srun started
            {
                "PMI_RANK": "1",
                "PMI_SIZE": "2",
                "MPI_LOCALNRANKS": "1",
                "SLURM_PROCID": "1",
                "SLURM_STEP_NUM_TASKS": "2",
                "SLURM_STEP_TASKS_PER_NODE": "1(x2)",
            },
            1,
            2,
            1,
        ),
        ({"SLURM_PROCID": "0", "SLURM_NTASKS": "8"}, 0, 1, 1),  # the batch script itself
        (
            {
                "SLURM_PROCID": "0",
                "SLURM_STEP_NUM_TASKS": "2",
                "OMPI_COMM_WORLD_RANK": "1",
                "OMPI_COMM_WORLD_SIZE": "4",
            },
            1,
            4,
            4,
        ),
    ],
)
def test_launch(environment, rank, size, local):
    assert launch(environment)[1:4] == (rank, size, local)


def test_the_rank_on_its_node():
    common = {"PMI_RANK": "5", "PMI_SIZE": "8", "MPI_LOCALNRANKS": "4"}
    assert launch(common | {"MPI_LOCALRANKID": "1"}).local_rank == 1
    assert launch(common).local_rank == 5  # not known: as on one node


def variables(text):
    return dict(word.split("=") for word in text.split())


# Rank 5 of 8, the second of 4 on its node. PALS, Flux and Cray's plugin as their documentation and
# source describe them.
PMI = "PMI_RANK=5 PMI_SIZE=8"
STEP = (
    "SLURM_JOB_ID=77 SLURM_PROCID=5 SLURM_STEP_NUM_TASKS=8 SLURM_LOCALID=1 "
    "SLURM_STEP_TASKS_PER_NODE=4(x2) SLURM_NODEID=1"
)
CRAY = f"{PMI} PMI_LOCAL_RANK=1 PMI_LOCAL_SIZE=4 PALS_RANKID=5 PALS_LOCAL_RANKID=1 PALS_NODEID=1"
AURORA = (
    "PALS_APID=1bfa8ab0-3232 PALS_RANKID=5 PALS_LOCAL_RANKID=1 PALS_LOCAL_SIZE=4 PALS_NODEID=1 "
    "PMIX_RANK=5 PBS_JOBID=9.pbs"
)
FLUX = "FLUX_TASK_RANK=5 FLUX_JOB_SIZE=8 FLUX_TASK_LOCAL_ID=1 FLUX_JOB_NNODES=2"
HYDRA = f"{PMI} MPI_LOCALRANKID=1 MPI_LOCALNRANKS=4"
OPEN_MPI = (
    "OMPI_COMM_WORLD_RANK=5 OMPI_COMM_WORLD_SIZE=8 OMPI_COMM_WORLD_LOCAL_RANK=1 "
    "OMPI_COMM_WORLD_LOCAL_SIZE=4"
)

# What outer launchers leave: a step of daemons, one a node; a step of one shell on a Cray; a Flux
# job of daemons.
DAEMONS = (
    "SLURM_JOB_ID=77 SLURM_PROCID=1 SLURM_STEP_NUM_TASKS=2 SLURM_LOCALID=0 "
    "SLURM_STEP_TASKS_PER_NODE=1(x2)"
)
SHELL = (
    "SLURM_JOB_ID=77 SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=1 PMI_RANK=0 PMI_SIZE=1 PALS_RANKID=0 "
    "PALS_APID=77.0"
)
OUTER_FLUX = (
    "FLUX_TASK_RANK=1 FLUX_JOB_SIZE=2 FLUX_TASK_LOCAL_ID=0 FLUX_JOB_NNODES=2 PMI_RANK=1 PMI_SIZE=2"
)

STARTS = {
    "srun with Cray's plugin": (f"{STEP} {CRAY} PALS_APID=77.0", launcher.SRUN),
    "the same without a PALS_APID": (f"{STEP} {CRAY}", launcher.SRUN),
    "srun with PMIx in a shell's step": (f"{SHELL} {STEP}", launcher.SRUN),
    "Polaris": (f"{AURORA} {CRAY}", launcher.PALS),
    "an older PALS": (f"{CRAY} PALS_APID=1bfa8ab0", launcher.PALS),
    "PALS in a shell's step": (f"{SHELL} {AURORA} {CRAY}", launcher.PALS),
    "Flux": (f"{FLUX} {PMI}", launcher.FLUX),
    "Flux with PMIx": (FLUX, launcher.FLUX),
    "Flux for Cray's MPI": (f"{FLUX} PALS_RANKID=5 PALS_APID=123456 PALS_NODEID=1", launcher.FLUX),
    "Flux in Slurm": (f"{DAEMONS} {FLUX} {PMI}", launcher.FLUX),
    "Flux in MPICH's mpiexec": (f"MPI_LOCALNRANKS=1 MPI_LOCALRANKID=0 {FLUX} {PMI}", launcher.FLUX),
    "MPICH's mpiexec in Flux": (f"{OUTER_FLUX} {HYDRA}", launcher.HYDRA),
    "MPICH's mpiexec in a shell's step": (f"{SHELL} {HYDRA}", launcher.HYDRA),
    "mpirun in Slurm on a Cray": (f"{SHELL} {DAEMONS} {OPEN_MPI}", launcher.OPEN_MPI),
    "mpirun with daemons from PALS": (
        f"PALS_RANKID=1 PALS_LOCAL_SIZE=1 PBS_JOBID=9.pbs {OPEN_MPI}",
        launcher.OPEN_MPI,
    ),
}


@pytest.mark.parametrize("start", STARTS)
def test_the_innermost_launcher_counts(start):
    text, row = STARTS[start]
    assert launch(variables(text))[:6] == (row.name, 5, 8, 4, 1, True)


@pytest.mark.parametrize("outer", ["", SHELL, f"{DAEMONS} PMI_RANK=1 PMI_SIZE=2"])
def test_pals_without_pmi_gives_a_lower_bound_of_the_size(outer):
    assert launch(variables(f"{outer} {AURORA}")) == Launch(
        launcher.PALS.name, 5, 6, 4, 1, knows_size=False
    )
    first = launch(variables(f"{outer} {AURORA} PALS_RANKID=0 PALS_LOCAL_RANKID=0"))
    assert (first.size, first.knows_size) == (4, False)


def test_a_batch_script_is_no_rank():
    assert launch(
        variables("PBS_JOBID=9.pbs PBS_NODEFILE=/nodes FLUX_URI=local:///run SLURM_PROCID=0")
    ) == Launch("", 0, 1, 1)


@pytest.fixture
def started(monkeypatch):
    """Give this process a launcher's variables and ancestors."""

    def start(text, ancestors=()):
        for name in [
            name
            for name in os.environ
            if name.startswith(("PMI", "OMPI_COMM", "MPI_LOCAL", "SLURM_"))
        ]:
            monkeypatch.delenv(name)
        for name, value in variables(text).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(launcher, "_ancestor_names", lambda: ancestors)
        monkeypatch.setattr(launcher, "_by_mpi", {})

    return start


@pytest.mark.parametrize(
    "ancestors, row",
    [
        (["bash", "flux-shell", "flux-broker-1", "prted"], launcher.FLUX),
        (["prted", "flux-shell"], launcher.OPEN_MPI),
        (["mpirun", "flux-shell"], launcher.OPEN_MPI),
        ([], launcher.OPEN_MPI),
    ],
)
def test_the_nearest_daemon_decides_between_launchers(started, ancestors, row):
    started(f"{OPEN_MPI} {OUTER_FLUX}", ancestors)
    assert launch().name == row.name


@pytest.mark.parametrize(
    "text, node, expected",
    [
        (AURORA, (1, 4), (launcher.PALS.name, 5, 8, 4, 1)),
        (f"{FLUX} {PMI}", (0, 3), (launcher.FLUX.name, 5, 8, 3, 0)),
        (f"{FLUX} {PMI}", (0, 1), (launcher.FLUX.name, 5, 8, 1, 0)),
        (HYDRA, (2, 6), (launcher.HYDRA.name, 5, 8, 6, 2)),
        (HYDRA, (0, 1), (launcher.HYDRA.name, 5, 8, 4, 1)),  # MPI's shared memory is switched off
        ("", (1, 4), (launcher.UNKNOWN, 5, 8, 4, 1)),
    ],
)
def test_once_mpi_runs_its_numbers_count(started, text, node, expected):
    started(text)
    launcher.adopt_world(5, 8)
    launcher.adopt_node(*node)
    assert launch() == Launch(*expected)
    assert launcher.knows_local_size()


@pytest.mark.parametrize(
    "text, expected",
    [
        ("", (0, 1, 1, 0, True, True)),
        ("PALS_RANKID=0", (0, 1, 1, 0, False, False)),
        ("PALS_RANKID=0 PMI_RANK=0", (0, 1, 1, 0, False, False)),
        ("PALS_RANKID=0 PMI_RANK=0 PMI_SIZE=1", (0, 1, 1, 0, True, False)),
        (f"{FLUX} FLUX_JOB_NNODES=3", (5, 8, 3, 1, True, False)),
        (f"{FLUX} FLUX_TASK_LOCAL_ID=5", (5, 8, 6, 5, True, False)),
    ],
)
def test_sizes_that_the_launcher_does_not_state_are_estimated(text, expected):
    assert launch(variables(text))[1:] == expected
    assert not launcher.knows_local_size(variables(text))


def test_each_node_of_an_uneven_step_has_its_own_count():
    assert [launcher._tasks_on_node("4(x2),3", node) for node in [*"0123", ""]] == [
        4,
        4,
        3,
        None,
        4,
    ]
    assert launcher._tasks_on_node("4", "2") == 4


@pytest.mark.parametrize("size, name", [(1, ""), (2, launcher.UNKNOWN)])
def test_two_ranks_show_that_there_is_a_launcher(started, size, name):
    started("")
    launcher.adopt_world(0, size)
    launcher.adopt_node(0, size)
    assert launch()[:4] == (name, 0, size, size)


@pytest.mark.parametrize("per_node, node", [("", None), ("0", None), ("1", 7), ("3", 2)])
def test_simulated_nodes(monkeypatch, per_node, node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    assert launcher.pretended_node(7) == node
