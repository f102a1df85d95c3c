"""A virtual environment that is quick to stage."""

import sys
import sysconfig
import venv
from pathlib import Path

from hpcai.common.version import PACKAGE_DIR


def create(folder):
    """Return the Python of a new environment with the module `mine`.

    hpcai is an editable install there. numpy and mpi4py stay in the tests' environment, which a
    .pth file names.
    """
    venv.create(folder, symlinks=True)
    packages = site_packages(folder)
    (packages / "mine.py").write_text("VALUE = 1\n")
    (packages / "outside.pth").write_text(
        f"{Path(PACKAGE_DIR).parent}\n{sysconfig.get_path('purelib')}\n"
    )
    return folder / "bin/python"


def site_packages(folder):
    """Return the folder of an environment's packages."""
    return folder / f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
