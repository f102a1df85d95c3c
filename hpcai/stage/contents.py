"""What is staged: the environment (env/), the standard library (python/), and hpcai (checkout/).

Each part keeps its inner layout, since libraries find each other by relative paths. What ranks do
not need at their start becomes a link to the original.
"""

from __future__ import annotations

import hashlib
import os
import stat
import sys
import sysconfig
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from hpcai.common.importing import STAGED_MODULE
from hpcai.common.version import PACKAGE_DIR
from hpcai.errors import UsageError

PYTHON = "env/bin/python"
COPIED_FROM_PREFIX = ("bin", "etc", "lib", "lib64", "libexec", "opt", "share", "pyvenv.cfg")
LINKED_FROM_STDLIB = ("site-packages", "dist-packages", "test", "idlelib", "ensurepip", "config-*")
CONTAINER_VARIABLES = ("APPTAINER_CONTAINER", "SINGULARITY_CONTAINER", "SHIFTER_RUNTIME")
BLOCK_BYTES = 4096


class StagedFile(NamedTuple):
    """One file, folder or link of the copy."""

    name: str
    source: str = ""  # the file that is copied
    text: str = ""  # the content of a file that has no original
    link: str = ""
    size: int = 0
    changed_ns: int = 0

    @property
    def is_bytecode(self) -> bool:
        """Whether this is cached bytecode, which any import may add or replace."""
        return "__pycache__" in self.name.split("/")


class Installation(NamedTuple):
    """The folders of a Python with hpcai."""

    prefix: Path
    site_packages: Path
    stdlib: Path
    package: Path


def this_installation() -> Installation:
    """Return the folders of the running Python.

    Raises: UsageError if it is not one that can be staged.
    """
    if any(name in os.environ for name in CONTAINER_VARIABLES):
        raise UsageError(
            "expected a Python outside a container, since an image is one file already; unset "
            "HPCAI_STAGE"
        )
    if STAGED_MODULE in sys.modules:
        raise UsageError(f"expected the original environment, got its staged copy {sys.prefix}")
    prefix = Path(sys.prefix)
    if not ((prefix / "pyvenv.cfg").exists() or (prefix / "conda-meta").exists()):
        raise UsageError(
            f"expected a virtual environment or one of conda, got {prefix}; make one with python "
            "-m venv"
        )
    site_packages = Path(sysconfig.get_path("purelib"))
    if not site_packages.resolve().is_relative_to(prefix.resolve()):
        raise UsageError(
            f"expected the packages within {prefix}, got a link to {site_packages.resolve()}"
        )
    return Installation(
        prefix=prefix,
        site_packages=site_packages,
        stdlib=Path(sysconfig.get_path("stdlib")),
        package=Path(PACKAGE_DIR),
    )


def entries(installation: Installation) -> list[StagedFile]:
    """Return all that the copy has. Cost: one file call for each file."""
    prefix = installation.prefix
    found: list[StagedFile] = []
    for path in sorted(prefix.iterdir()):
        if path.name in COPIED_FROM_PREFIX:
            found += _tree(path, f"env/{path.name}", root=prefix)
        else:
            found.append(StagedFile(f"env/{path.name}", link=str(path)))

    moved = {}
    stdlib = installation.stdlib
    if not stdlib.is_relative_to(prefix):
        name = f"python/{stdlib.parent.name}/{stdlib.name}"
        found += _standard_library(stdlib, name)
        moved = {str(stdlib): name, str(stdlib / "lib-dynload"): f"{name}/lib-dynload"}

    checkout = None
    if not installation.package.resolve().is_relative_to(installation.site_packages.resolve()):
        checkout = "checkout"
        found += _checkout(installation.package, checkout)

    site_packages = f"env/{installation.site_packages.relative_to(prefix)}"
    first_line = f"import {STAGED_MODULE}; {STAGED_MODULE}.activate({moved!a}, {checkout!a})\n"
    startup = Path(__file__).with_name("startup.py")
    found += _tree(startup, f"{site_packages}/{STAGED_MODULE}.py", root=prefix)
    pth_file = f"{site_packages}/00-hpcai-staged.pth"
    found.append(StagedFile(pth_file, text=first_line, size=len(first_line)))
    return found


def fingerprint(listed: list[StagedFile]) -> str:
    """Return a name for this state of an environment.

    It changes when a file is added, removed or written to.
    """
    stable = [entry for entry in listed if not entry.is_bytecode]
    return hashlib.sha256(ascii(stable).encode()).hexdigest()[:20]


def disk_bytes(listed: list[StagedFile]) -> int:
    """Return about how much room the copy takes."""
    return sum(entry.size + BLOCK_BYTES for entry in listed)


def _standard_library(stdlib: Path, name: str) -> Iterator[StagedFile]:
    """Yield the entries that put the standard library at `name` in the copy.

    Its sibling folders and the parts in LINKED_FROM_STDLIB become links to the originals.
    """
    # conda's modules load libssl and others from there
    for neighbor in sorted(stdlib.parent.iterdir()):
        if neighbor != stdlib:
            yield StagedFile(f"{os.path.dirname(name)}/{neighbor.name}", link=str(neighbor))
    for path in sorted(stdlib.iterdir()):
        if any(fnmatch(path.name, pattern) for pattern in LINKED_FROM_STDLIB):
            yield StagedFile(f"{name}/{path.name}", link=str(path))
        else:
            yield from _tree(path, f"{name}/{path.name}", root=stdlib)


def _checkout(package: Path, name: str) -> Iterator[StagedFile]:
    """Yield the entries that put a checkout's package and CUDA sources at `name` in the copy."""
    package = package.resolve()
    yield from _tree(package, f"{name}/hpcai", root=package)
    for part in ("kernels/cuda", "kernels/include"):  # the source that NVRTC compiles
        source = package.parent / part
        if source.is_dir():
            yield from _tree(source, f"{name}/{part}", root=source)


def _tree(path: Path, name: str, root: Path) -> Iterator[StagedFile]:
    """Yield a file, or a folder with all that is in it.

    A link stays within the copy if its target is below `root`.
    """
    status = path.lstat()
    if stat.S_ISLNK(status.st_mode) and path.suffix in (".py", ".pyc") and path.exists():
        status = path.stat()  # a view of Spack has a link for each file
    if stat.S_ISLNK(status.st_mode):
        target = os.path.normpath(path.parent / os.readlink(path))
        if Path(target).is_relative_to(root):
            yield StagedFile(name, link=os.path.relpath(target, path.parent))
        else:
            yield StagedFile(name, link=os.path.realpath(path))
    elif stat.S_ISREG(status.st_mode):
        yield StagedFile(name, source=str(path), size=status.st_size, changed_ns=status.st_ctime_ns)
    elif stat.S_ISDIR(status.st_mode):
        yield StagedFile(name)
        for child in sorted(os.listdir(path)):
            if path.name != "__pycache__" or _is_usual_bytecode(child):
                yield from _tree(path / child, f"{name}/{child}", root)


def _is_usual_bytecode(name: str) -> bool:
    """Return False for bytecode of `python -O` or of other Pythons, and for temporary files."""
    return name.endswith(f".{sys.implementation.cache_tag}.pyc")
