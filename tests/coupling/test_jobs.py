"""A learner and solvers in one job, under the launcher."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.coupling.conftest import INCLUDE, MPICC, PROGRAMS, STRICT, ULFM, job
from tests.support import command, pages
from tests.support.command import ulfm

pytestmark = [command.needs_mpirun, pytest.mark.slow]
BURGERS = pages.ROOT / "examples/burgers"


@pytest.mark.parametrize("shared", ["1", "0"], ids=["memory", "messages"])
@pytest.mark.parametrize("language", ["c", "fortran", "python"])
def test_blocks_arrive_whole_and_without_halos(solver, language, shared):
    code, out, err = job(1, "values", "2", (4, solver(language)), HPCAI_NODE=shared)
    assert (code, out.split()) == (0, ["passed"]), err
    assert (
        "hpcai: warning: episode 4 of solver group 0 is dropped: the solver reports that it has "
        "diverged" in err
    )


def test_learner_ranks_share_the_groups_and_leave_other_programs_alone(solver):
    bystander = [sys.executable, "-c", "from mpi4py import MPI"]
    code, out, err = job(2, "values", "solvers=range(3, 6)", (1, bystander), (3, solver("c")))
    assert (code, out.count("passed")) == (0, 2), err


def test_a_rank_may_have_an_empty_block(solver):
    code, out, err = job(1, "failures", "7", (7, solver("c")))
    assert (code, out.split()) == (0, ["passed"]), err


def test_the_learner_can_start_all_groups(solver):
    code, out, err = job(1, "values", f"2, count=2, command={solver('c')}")
    assert (code, out.split()) == (0, ["passed"]), err


def test_a_solver_is_a_gymnasium_environment(solver):
    pytest.importorskip("gymnasium")
    code, out, err = job(1, "gymnasium_interface", "1", (2, solver("c")))
    assert (code, out.split()) == (0, ["passed"]), err


@pytest.mark.parametrize(
    ("scenario", "arguments", "language", "fault", "message"),
    [
        ("values", "3", "c", (), "expected a multiple of group_size=3, got 2 solver ranks"),
        (
            "values",
            "2, spares=1",
            "c",
            (),
            "expected 2 solver groups for each of 1 learner rank, got 1 in all",
        ),
        (
            "values",
            "2, command=['no-such-solver']",
            "c",
            (),
            "expected an executable program, got 'no-such-solver'",
        ),
        (
            "values",
            "2",
            "c",
            ("outside",),
            "hpcai: u: expected a block within 4 elements of dim 1, got 4 from 1",
        ),
        ("values", "2", "fortran", ("section",), "hpcai: u: expected a whole array, got a section"),
        (
            "failures LEAVE",
            "2",
            "c",
            (),
            "ended before the learner stopped it; under Open MPI 5's mpirun --with-ft ulfm",
        ),
        ("failures LEAVE", "2", "python", (), "ended before the learner stopped it"),
    ],
)
def test_a_fault_ends_the_job_with_its_reason(
    solver, scenario, arguments, language, fault, message
):
    code, _, err = job(1, scenario, arguments, (2, [*solver(language), *fault]))
    assert code != 0
    assert message in err


def test_fortran_declares_the_memory_itself(solver):
    code, out, err = job(1, "declared", "1", (1, solver(str(PROGRAMS / "declared.f90"))))
    assert (code, out.split()) == (0, ["passed"]), err


SCATTERED = (
    "component",
    "plane",
    "single",
    "element",
    "row",
    "reversed",
    "passed",
    "pointer",
    "associate",
)


@pytest.mark.parametrize("way", [*SCATTERED, "unallocated"])
def test_fortran_refuses_memory_that_is_no_whole_array(solver, way):
    code, _, err = job(1, "declared", "1", (1, [*solver(str(PROGRAMS / "declared.f90")), way]))
    assert code != 0
    assert f"hpcai: u: expected {'a whole' if way in SCATTERED else 'an allocated'} array" in err


@pytest.mark.skipif(not shutil.which("gfortran"), reason="needs gfortran")
def test_fortran_does_not_compile_a_temporary(tmp_path):
    subprocess.run(["gfortran", "-c", INCLUDE / "hpcai.f90"], cwd=tmp_path, check=True)
    head = "use hpcai; type(hpcai_solver) :: s; real(8), target :: u(4); real(8) :: no_target(4)"
    for array in ("u", "2 * u", "(u)", "u([1, 3])", "real(u)", "no_target"):
        (tmp_path / "solver.f90").write_text(
            f"{head}\ncall hpcai_array(s, 'u', HPCAI_ACTION, {array})\nend\n"
        )
        done = subprocess.run(
            ["gfortran", "-fsyntax-only", "solver.f90"], cwd=tmp_path, capture_output=True
        )
        assert (done.returncode == 0) == (array == "u"), array


def test_python_takes_views_and_arrays_that_are_declared_anew():
    code, out, err = job(1, "declared", "1", (1, [sys.executable, PROGRAMS / "copies.py"]))
    assert (code, out.split()) == (0, ["passed"]), err


@pytest.mark.parametrize("way", ["by_index", "converted", "rebound", "of_action", "masked"])
def test_python_refuses_an_array_whose_values_would_not_travel(way):
    code, _, err = job(1, "declared", "1", (1, [sys.executable, PROGRAMS / "copies.py", way]))
    assert code != 0
    assert ("copy: expected a plain" if way == "masked" else "copy: the solver's rank 0") in err


def test_a_loaded_agent_keeps_its_bounds():
    pytest.importorskip("gymnasium")
    code, out, err = job(1, "bounds", "1", (1, [sys.executable, PROGRAMS / "copies.py"]))
    assert (code, out.split()) == (0, ["passed"]), err


def test_ranks_that_never_connect_are_named():
    code, _, err = job(
        1, "values", "timeout_s=1", (1, [sys.executable, "-c", "from mpi4py import MPI"])
    )
    assert code != 0
    assert "the ranks 1 of the job did not call hpcai_connect within 1 s" in err


def test_a_solver_without_a_learner_says_how_to_start(solver):
    done = subprocess.run(
        [command.MPIRUN, "-n", "1", *solver("c")],
        capture_output=True,
        text=True,
        env=command.environment(),
    )
    assert done.returncode != 0
    assert "expected a learner in the job" in done.stderr


@ulfm
@pytest.mark.parametrize(
    ("language", "failures"), [("c", "DIE FREEZE LEAVE EXIT"), ("python", "DIE EXIT")]
)
def test_failed_groups_are_replaced_by_a_spare_and_then_by_new_ones(solver, language, failures):
    arguments = (
        f"2, spares=1, command={solver(language)}{', timeout_s=15' * ('FREEZE' in failures)}"
    )
    code, out, err = job(1, f"failures {failures}", arguments, (6, solver(language)), launcher=ULFM)
    assert (code, out.split()) == (0, ["passed"]), err


@ulfm
@pytest.mark.parametrize(
    ("scenario", "arguments", "expected", "message"),
    [
        ("failures DIE", "2", 85, "there is no spare group left"),
        ("dies", "2", 1, "solver group 1 ends, since its learner has died"),
        ("values", "3", 2, "expected a multiple of group_size=3"),
    ],
)
def test_solvers_end_with_their_learner(solver, scenario, arguments, expected, message):
    code, _, err = job(1, scenario, arguments, (4, solver("c")), launcher=ULFM)
    assert code == expected, err
    assert message in err


@pytest.mark.skipif(not BURGERS.exists(), reason="installed without examples")
def test_the_example_learns_to_calm_the_flow_alike_on_any_number_of_ranks(
    solver, tmp_path, monkeypatch
):
    pytest.importorskip("gymnasium")
    lines = []
    for learners in (1, 2):
        (tmp_path / str(learners)).mkdir()
        monkeypatch.chdir(tmp_path / str(learners))
        others = (":", "-n", 2, *solver(str(BURGERS / "solver.c")))
        code, out, err = command.run(
            learners, "--group-size=1", "--steps=6000", *others, program=(BURGERS / "learner.py",)
        )
        assert code == 0, err
        lines.append(out.splitlines()[-1])
    free, controlled = map(float, re.findall(r"[0-9.]+", lines[0]))
    assert controlled < free / 3
    assert lines[0] == lines[1]
    assert len((BURGERS / "learner.py").read_text().splitlines()) < 100


@pytest.mark.skipif(not MPICC.exists(), reason="needs mpicc beside this Python")
def test_the_header_is_cpp_too():
    flags = ("-x", "c++", "-fsyntax-only", "-DOMPI_SKIP_MPICXX", "-DMPICH_SKIP_MPICXX", *STRICT)
    subprocess.run([MPICC, *flags, f"-I{INCLUDE}", "-"], input=b'#include "hpcai.h"\n', check=True)
