"""Staging on a real Slurm.

Each of its nodes has its own /dev/shm, which stands for the node's disk.
"""

import os
import re
import shlex
import shutil
import sys
import sysconfig

import pytest

from hpcai.common.version import PACKAGE_DIR
from tests.support.command import OPEN_MPI, environment, needs_mpirun, pretend
from tests.support.file_calls import STRACE, calls_below, require_strace
from tests.support.stage import small_environment
from tests.support.submit.slurm_cluster import Cluster, refused

pytestmark = [pytest.mark.slow, needs_mpirun]

MAX_SHARED_CALLS = 150
"""Python reads its own files and its first modules before it reaches the copy."""

COPIES = f"/dev/shm/hpcai-{os.geteuid()}/environments"
JOB = """#!/bin/bash
set -e
python=$({python} -m hpcai.stage /dev/shm)
srun --mpi={plugin} bash -c '{strace} {folder}/trace-$SLURM_PROCID "$@"' - \\
    "$python" -m hpcai.train --steps 2 --hidden 16 --run-dir {folder}/run
srun -n 2 --ntasks-per-node=1 --mpi=none sh -c 'echo $(hostname) has $(ls {copies})'
rm {folder}/cache/environments/*.tar
test "$({python} -m hpcai.stage /dev/shm)" = "$python"
PATH={folder}/venv/bin:$PATH HPCAI_SITE={folder}/site.sh bash slurm/train.sbatch --steps 2 --hidden 16 --run-dir {folder}/by-script
echo 'VALUE = 2' > {mine}
srun -N 1 -n 1 -w node2 --mpi=none mount -t tmpfs -o size=1m tmpfs /dev/shm
{python} -m hpcai.stage /dev/shm || echo "exit code $?"
"""


@pytest.fixture
def slurm():
    require_strace()
    if why := refused():
        pytest.skip(why)
    cluster = Cluster(nodes=2, dead_s=120)
    yield cluster
    cluster.close()


def test_ranks_import_from_their_nodes_and_the_copy_serves_again(slurm, tmp_path, monkeypatch):
    recorder = f'#!/bin/sh\n{shutil.which("sbcast")} "$@"\necho $? >> {tmp_path}/broadcasts'
    pretend(monkeypatch, tmp_path / "bin", sbcast=recorder)
    python = small_environment.create(tmp_path / "venv")
    script = JOB.format(
        python=python,
        plugin="pmix" if OPEN_MPI else "pmi2",
        strace=shlex.join(STRACE),
        folder=tmp_path,
        copies=COPIES,
        mine=small_environment.site_packages(tmp_path / "venv") / "mine.py",
    )
    (tmp_path / "job").write_text(script)
    (tmp_path / "site.sh").write_text("export HPCAI_STAGE=/dev/shm\n")
    options = ("--parsable", "-N2", "--ntasks-per-node=1", f"--output={tmp_path}/log")
    # the site's MPI
    variables = environment(
        HPCAI_CACHE=str(tmp_path / "cache"), LD_LIBRARY_PATH=f"{sys.prefix}/lib"
    )
    job = slurm.say(
        "sbatch", *options, tmp_path / "job", env=variables, cwd=os.path.dirname(PACKAGE_DIR)
    )
    assert slurm.ends(job, limit=400) == "COMPLETED", slurm.about(job)

    log = (tmp_path / "log").read_text()
    assert len(re.findall("  ranks +2 ", log)) == 2
    for rank in (0, 1):
        trace = tmp_path / f"trace-{rank}"
        assert calls_below(trace, tmp_path / "venv", PACKAGE_DIR) == []
        assert len(calls_below(trace, sysconfig.get_path("stdlib"))) <= MAX_SHARED_CALLS
        assert len(calls_below(trace, COPIES)) > 1000
    assert (tmp_path / "broadcasts").read_text() == "0\n"
    (key,) = {line.split()[2] for line in log.splitlines() if line.startswith("node")}
    assert f"node1 has {key} lock\n" in log
    assert f"node2 has {key} lock\n" in log
    assert f"{COPIES}/{key}/env/bin/python -m hpcai.train" in log  # the batch script's command
    assert not list(tmp_path.glob("cache/environments/*.tar"))
    assert "hpcai.stage: error: the environment is not staged: on node2: expected " in log
    assert log.endswith("exit code 1\n")
