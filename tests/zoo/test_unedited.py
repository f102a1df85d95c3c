"""Public programs, as they are shipped, finish through three requeues of a real Slurm.

`make requeued-programs` installs them, and runs this.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import command
from tests.support.pages import ROOT
from tests.support.submit.queued import QueuedProgram
from tests.support.submit.slurm_cluster import Cluster, refused, wait_for
from tests.zoo.install import ENVIRONMENTS
from tests.zoo.launch import OFFLINE, ONE_THREAD, Launches
from tests.zoo.packages import chemprop

pytestmark = [
    pytest.mark.skipif("REQUEUED_PROGRAMS" not in os.environ, reason="run make requeued-programs"),
    pytest.mark.timeout(1500),
]

REQUEUES = 3
GMX = ROOT / "build/gromacs/bin/gmx"
LMP = ROOT / "build/lammps/bin/lmp"

TOPOLOGY = """\
#include "oplsaa.ff/forcefield.itp"
#include "oplsaa.ff/spce.itp"
[ system ]
water
[ molecules ]
"""
DYNAMICS = """\
nsteps = 150000
dt = 0.002
coulombtype = reaction-field
rcoulomb = 0.8
rvdw = 0.8
gen-vel = yes
gen-seed = 1
"""

# A restart has equal bits if the atoms keep their order, and neighbors are listed at the same steps.
MELT = """\
atom_modify sort 0 0
if "!$(is_defined(variable,checkpoint))" then &
    "lattice fcc 0.8442" "region box block 0 6 0 6 0 6" "create_box 1 box" "create_atoms 1 box" &
    "mass 1 1" "velocity all create 3 1 loop geom" "pair_style lj/cut 2.5" "pair_coeff 1 1 1 1" &
else "read_restart ${checkpoint}"
neigh_modify every 20 delay 0 check no
fix 1 all nve
restart 20 melt.*.restart
print "begins at step $(step)"
run 2000 upto post no every 20 "shell test -e slow && sleep 5"
write_dump all custom final.dump id x y z vx vy vz modify sort id format float %.17g
"""


@pytest.fixture
def slurm():
    if why := refused():
        pytest.skip(why)
    cluster = Cluster(dead_s=60)
    yield cluster
    cluster.close()


def requeue(job: QueuedProgram, times: int, has_worked) -> None:
    """Announce the time limit, once this allocation's program has done some work."""
    job.wait_for(f"(restarts: {times - 1})")
    wait_for(has_worked, job.log, limit=200)
    job.slurm.run("scancel", "--batch", "--signal=USR1", job.job)
    job.slurm.starts_again(job.job, times=times)


@pytest.mark.parametrize("output", ["-o out", ""], ids=["named", "named by the time"])
def test_chemprop(slurm, tmp_path: Path, output: str) -> None:
    Launches("chemprop", tmp_path)
    folder = tmp_path / "input"
    python = ENVIRONMENTS / "chemprop/bin/python"
    variables = command.environment() | OFFLINE | ONE_THREAD
    variables["PATH"] = f"{python.parent}:{os.environ['PATH']}"
    line = f"--ranks-per-node=2 -- hpcai torch {chemprop.COMMAND} {output} --epochs 400 --devices 2"
    job = QueuedProgram(slurm, python, line.split(), folder, variables)
    for times in range(1, REQUEUES + 1):
        # Lightning prints the model's summary just before the first step.
        requeue(job, times, lambda: job.log().count("Total params") == times)  # noqa: B023
    log = job.completes()
    saved = re.findall(r"preempted: saved \S+ after step (\d+)", log)
    print("saved and resumed after the steps", saved)
    assert len(set(saved)) == REQUEUES
    assert re.findall(r"this training resumes from \S+ after step (\d+)", log) == saved
    assert "`max_epochs=400` reached" in log
    assert "Best model saved" in log
    assert not [*folder.glob("_hpcai*"), *folder.glob("hpc_ckpt*")]


def test_gromacs(slurm, tmp_path: Path) -> None:
    def gmx(line: str) -> None:
        subprocess.run([GMX, *line.split()], cwd=tmp_path, check=True, capture_output=True)

    (tmp_path / "topol.top").write_text(TOPOLOGY)
    (tmp_path / "grompp.mdp").write_text(DYNAMICS)
    gmx("solvate -cs spc216 -box 1.86206 -p topol.top -o conf.gro")
    gmx("grompp -maxwarn 2")
    mdrun = "mdrun -nt 1 -reprod"
    gmx(f"{mdrun} -s topol.tpr -deffnm whole")

    options = ["--checkpoints=state.cpt", "--restart-args=-cpi {checkpoint}", "--save-signal=INT"]
    words = [*options, "--", GMX, *mdrun.split()]
    job = QueuedProgram(slurm, sys.executable, words, tmp_path, command.environment())
    for times in range(1, REQUEUES + 1):
        requeue(job, times, lambda: job.log().count("starting mdrun") == times)  # noqa: B023
    steps = re.findall(r"continuing from step (\d+)", job.completes())
    print("resumed after the steps", steps)
    assert len(set(steps)) == REQUEUES
    assert (tmp_path / "confout.gro").read_text() == (tmp_path / "whole.gro").read_text()


def nodes_of_lammps(folder: Path) -> list[str]:
    """Return the node of each rank that runs in this directory, as its namespace of hostnames."""
    nodes = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "exe").samefile(LMP) and (process / "cwd").samefile(folder):
                nodes.append(os.readlink(process / "ns/uts"))
    return nodes


@pytest.mark.skipif(command.OPEN_MPI, reason="Python must have another MPI than LAMMPS")
@pytest.mark.parametrize("launcher", ["auto", "mpirun"])
def test_lammps_on_another_mpi_than_pythons(slurm, tmp_path: Path, launcher: str) -> None:
    whole = tmp_path / "whole"
    whole.mkdir()
    (tmp_path / "melt.in").write_text(MELT)
    lammps = [LMP, "-in", tmp_path / "melt.in", "-log", "none", "-nonbuf"]
    by_hand = [LMP.with_name("mpirun"), "-n", "2", *lammps]
    # Our nodes share one network address, to which this Open MPI finds no route.
    variables = command.environment(OMPI_MCA_btl_tcp_if_include="lo")
    subprocess.run(by_hand, cwd=whole, env=variables, check=True, capture_output=True)

    (tmp_path / "slow").touch()
    options = ["--checkpoints=melt.*.restart", "--restart-args=-var checkpoint {checkpoint}"]
    words = ["--nodes=2", f"--launcher={launcher}", *options, "--", *lammps]
    job = QueuedProgram(slurm, sys.executable, words, tmp_path, variables)
    for times in range(1, REQUEUES + 1):
        job.wait_for("begins at step", times)
        assert job.log().count("1 by 1 by 2 MPI processor grid") == times, job.log()
        assert len(set(nodes_of_lammps(tmp_path))) == 2
        began = int(re.findall(r"begins at step (\d+)", job.log())[-1])
        requeue(job, times, (tmp_path / f"melt.{began + 20}.restart").exists)
    (tmp_path / "slow").unlink()
    steps = re.findall(r"begins at step (\d+)", job.completes())
    print("began at the steps", steps)
    assert len(steps) == len(set(steps)) == REQUEUES + 1
    assert (tmp_path / "final.dump").read_text() == (whole / "final.dump").read_text()
