"""Solvers that the tests compile, and jobs of a learner and solvers."""

import functools
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hpcai import coupling
from tests.support import command

PROGRAMS = Path(__file__).parent / "programs"
INCLUDE = Path(coupling.__file__).parent
MPICC = command.MPIRUN.with_name("mpicc")
STRICT = ("-Wall", "-Wextra", "-Werror", "-pedantic")
ULFM = ("--with-ft", "ulfm", "--prtemca", "state_base_recoverable", "1")


@pytest.fixture(scope="session")
def solver(tmp_path_factory):
    """Return a function from "c", "fortran", "python" or a file of C or Fortran to the solver's
    command.
    """
    folder = tmp_path_factory.mktemp("solvers")
    run = functools.partial(subprocess.run, check=True, cwd=folder)

    @functools.cache
    def build(language):
        if language == "python":
            return [sys.executable, str(PROGRAMS / "grid.py")]
        is_fortran = language == "fortran" or language.endswith(".f90")
        if not MPICC.exists() or (is_fortran and not shutil.which("gfortran")):
            pytest.skip("needs mpicc beside this Python, and gfortran for Fortran")
        target = folder / Path(language).stem
        if is_fortran:
            source = PROGRAMS / "grid.f90" if language == "fortran" else Path(language)
            run([MPICC, "-c", "-x", "c", "-DHPCAI_FORTRAN", INCLUDE / "hpcai.h", "-o", "hpcai_c.o"])
            run(
                [
                    "gfortran",
                    "-c",
                    "-std=f2018",
                    "-Wall",
                    "-Werror",
                    "-fcheck=all",
                    INCLUDE / "hpcai.f90",
                    source,
                ]
            )
            run(
                [
                    MPICC,
                    PROGRAMS / "bindings.c",
                    "hpcai_c.o",
                    "hpcai.o",
                    f"{source.stem}.o",
                    "-lgfortran",
                    "-lm",
                    "-o",
                    target,
                ]
            )
        else:
            source = PROGRAMS / "grid.c" if language == "c" else language
            run([MPICC, "-std=c99", "-O2", *STRICT, f"-I{INCLUDE}", source, "-o", target, "-lm"])
        return [str(target)]

    return build


def job(learners, scenario, arguments, *programs, **more):
    """Run programs/learner.py beside other programs, each (ranks, command).

    Return the exit code, stdout and stderr.
    """
    others = [word for ranks, words in programs for word in (":", "-n", ranks, *words)]
    return command.run(
        learners, scenario, arguments, *others, program=(PROGRAMS / "learner.py",), **more
    )
