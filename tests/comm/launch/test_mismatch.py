"""Starts that cannot work.

PALS, Flux and Cray's MPI are stood in for by their documented variables and names.
"""

import functools
import os
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from hpcai.comm.launch import host, launcher, mismatch
from hpcai.comm.launch.launcher import Launch
from hpcai.comm.transport.mpi import library
from hpcai.errors import LaunchError
from tests.support.command import environment, needs_mpirun, run

CRAY = (
    "MPI VERSION    : CRAY MPICH version 8.1.25.17 (ANL base 3.4a2)\n"
    "MPI BUILD INFO : Sun Feb 26 15:15 2023\n"
)


@pytest.mark.parametrize(
    "row, name, command",
    [
        (launcher.SRUN, "CRAY MPICH version 8.1", "srun --mpi=cray_shasta"),
        (launcher.SRUN, "Intel(R) MPI Library 2021.17", "srun --mpi=pmi2"),
        (launcher.FLUX, "Open MPI v5.0.11", "flux run -o pmi=pmix"),
        (launcher.FLUX, "CRAY MPICH version 8.1", "flux run -o pmi=cray-pals"),
        (launcher.PALS, "CRAY MPICH version 8.1", "mpiexec --pmi=cray"),
        (launcher.PALS, "MPICH 5.0.2", "the launcher of MPICH 5.0.2"),
    ],
)
def test_the_message_says_what_to_type(monkeypatch, row, name, command):
    monkeypatch.setenv("CRAYPE_VERSION", "2.7.30")
    message = mismatch.wrong_launcher(
        Launch(row.name, 0, 8, 4), name, "each process is rank 0 of 1"
    )
    assert f"Start with {command}," in message
    assert 'MPICC="cc -shared" pip install' in message


@pytest.mark.parametrize("per_node, speakers", [(4, [0]), (1, [1])])
def test_one_process_of_pals_refuses_though_none_knows_the_size(per_node, speakers):
    def launched(rank):
        numbers = {
            "PALS_RANKID": rank,
            "PALS_LOCAL_RANKID": rank % per_node,
            "PALS_LOCAL_SIZE": per_node,
        }
        return launcher.launch({name: str(number) for name, number in numbers.items()})

    assert [
        rank for rank in range(8) if launched(rank).size > 1 and mismatch.speaks(launched(rank))
    ] == speakers


@pytest.mark.parametrize(
    "failing, everywhere, printing",
    [
        (range(8), False, [0, 4]),
        (range(8), True, [0]),
        ([1, 2, 3], False, [1]),
        ([3, 4, 5], False, [3, 4]),
    ],
)
def test_an_error_of_the_start_is_printed_by_rank_0_and_later_once_a_node(
    monkeypatch, tmp_path, failing, everywhere, printing
):
    naps = {}
    printed = []
    for rank in failing:
        monkeypatch.setenv("TMPDIR", str(tmp_path / f"node{rank // 4}"))
        (tmp_path / f"node{rank // 4}").mkdir(0o700, exist_ok=True)
        nap = functools.partial(naps.__setitem__, rank)
        monkeypatch.setattr(mismatch, "time", SimpleNamespace(sleep=nap, time=time.time))
        if mismatch.takes_turn(Launch("srun", rank, 8, 4, rank % 4), everywhere):
            printed.append(rank)
    assert printed == printing
    assert naps == {rank: 1.25 if everywhere or rank == 4 else 2.5 for rank in failing if rank}


@pytest.mark.parametrize(
    "version, support, mapped, starts",
    [
        (CRAY, "1", "/opt/cray/pe/lib64/libmpi_gnu.so.12", False),
        (CRAY, "1", "/opt/cray/pe/lib64/libmpi_gtl_cuda.so.0", True),
        (CRAY, "0", "", True),
        ("MPICH Version: 5.0.2", "1", "", True),
    ],
)
@pytest.mark.parametrize("amd, gtl", [(True, "hsa"), (False, "cuda")])
def test_crays_mpi_without_its_gtl_is_refused_before_it_aborts(
    monkeypatch, tmp_path, version, support, mapped, starts, amd, gtl
):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/maps").write_text(f"7f00-7f10 r-xp 00000000 08:01 42      {mapped}\n")
    monkeypatch.setattr(host, "_ROOT", tmp_path)
    monkeypatch.setattr(mismatch, "AMD_GPUS", str(tmp_path if amd else tmp_path / "absent"))
    monkeypatch.setattr(library, "launch", lambda: Launch("srun", 0, 8, 4))
    monkeypatch.setenv(mismatch.GPU_SUPPORT, support)
    calls = []
    MPI = SimpleNamespace(Get_library_version=lambda: version, get_vendor=lambda: ("MPICH", (3, 4)))
    MPI.Init_thread = lambda: calls.append("init")
    if starts:
        library._start(MPI)
    else:
        with pytest.raises(LaunchError, match=rf"export LD_PRELOAD=\S*libmpi_gtl_{gtl}.so"):
            library._start(MPI)
    assert calls == (["init"] if starts else [])


def test_the_name_of_crays_mpi():
    assert (
        library._name(SimpleNamespace(Get_library_version=lambda: CRAY))
        == "CRAY MPICH version 8.1.25.17 (ANL base 3.4a2)"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "text, name",
    [
        (
            "PALS_RANKID={0} PALS_LOCAL_RANKID={0} PALS_LOCAL_SIZE=2",
            "PALS's mpiexec started several processes",
        ),
        (
            "FLUX_TASK_RANK={0} FLUX_TASK_LOCAL_ID={0} FLUX_JOB_SIZE=2",
            "flux run started 2 processes",
        ),
    ],
)
def test_processes_that_would_each_run_alone_end_with_one_line_in_all(text, name):
    command = [sys.executable, "-c", "import hpcai; hpcai.init(); print('alone')"]
    processes = []
    for rank in range(2):
        variables = environment(**dict(word.split("=") for word in text.format(rank).split()))
        processes.append(
            subprocess.Popen(
                command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
        )
    (line,) = "".join(process.communicate(timeout=150)[0] for process in processes).splitlines()
    assert line.startswith(f"LaunchError: {name}, but")
    assert [process.returncode for process in processes] == [1, 1]


AS_PALS = """
import os, sys
from hpcai.comm.jobs import job
from hpcai.comm.launch import launcher
launcher.LAUNCHERS = (launcher.PALS._replace(rank="RANK_OF_STAND_IN", local_rank="", local_size=""),)
os.environ["RANK_OF_STAND_IN"] = "7"
assert not launcher.launch().knows_size
assert job.position().size == 3
comm = job.init()
assert launcher.launch() == launcher.Launch("PALS's mpiexec", comm.rank, 3, 3, comm.rank), launcher.launch()
"""


@pytest.mark.slow
@needs_mpirun
def test_mpi_tells_what_the_launcher_does_not():
    code, _, err = run(3, program=("-c", AS_PALS))
    assert code == 0, err


@pytest.mark.parametrize("knows_size, started, count", [(True, "8", "8"), (False, "several", "N")])
def test_the_mpirun_beside_python_is_recommended(monkeypatch, tmp_path, knows_size, started, count):
    (tmp_path / "mpirun").touch()
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    message = mismatch.wrong_launcher(Launch("x", 0, 8, 4, 0, knows_size), "MPICH", "")
    assert message.startswith(f"x started {started} processes")
    assert f"here {tmp_path}/mpirun -n {count} ..." in message
    assert "MPICC=mpicc" in message


@pytest.mark.parametrize("age_s, offset, counts", [(89, 0, True), (90, 0, False), (0, 1, False)])
def test_an_earlier_jobs_error_silences_no_rank(monkeypatch, tmp_path, age_s, offset, counts):
    mark = tmp_path / "mark"
    mark.write_text(str(os.getppid() + offset))
    os.utime(mark, (1000, 1000))
    monkeypatch.setattr(mismatch, "_printed_mark", lambda: mark)
    monkeypatch.setattr(mismatch, "time", SimpleNamespace(time=lambda: 1000 + age_s))
    assert mismatch._has_node_printed() is counts
