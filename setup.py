"""Builds the native kernels when it can.

Otherwise the package installs, numpy does their work, and programs say why.
"""

import contextlib
import hashlib
import os
import platform
import re
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

from scikit_build_core.setuptools.build_cmake import BuildCMake
from setuptools import setup
from setuptools.command.build_py import build_py

NEEDED = (
    "GCC 9 or clang 14 or later (CXX chooses the compiler), CMake, and Python's headers "
    "(python3-dev)"
)


@contextlib.contextmanager
def capture_output(output: list[str]) -> Iterator[None]:
    """Append to `output` what the body and its child processes print, and print it afterwards."""
    with tempfile.TemporaryFile() as log:
        streams = {number: os.dup(number) for number in (1, 2)}
        for number in streams:
            os.dup2(log.fileno(), number)
        try:
            yield
        finally:
            for number, before in streams.items():
                os.dup2(before, number)
                os.close(before)
            log.seek(0)
            output.append(log.read().decode(errors="replace"))
            print(output[-1], flush=True)


def first_error(output: str, error: BaseException) -> str:
    """Return the first error of the compiler, or else of CMake, with the compiler's version."""
    match = re.search(r"^(.*\berror: .*)", output, re.M)
    if not match:
        match = re.search(r"^CMake Error[^\n]*?:\s((?:  .*\n|\n)+|.*)", output, re.M)
    text = match[1].replace(f"{Path.cwd()}/", "") if match else f"{type(error).__name__}: {error}"
    compiler = re.search(r"CXX compiler identification is (.*\d)", output)
    if compiler:
        text = f"{compiler[1]}: {text}"
    return " ".join(text.split())[:400]


def fingerprint(package: Path) -> str:
    """Return a digest of the built kernels, their sources and the compiler's settings."""
    files = [
        Path("CMakeLists.txt"),
        *Path("kernels/cpu").rglob("*.?pp"),
        *Path("kernels/include").rglob("*.?pp"),
        *package.glob(f"_native{sysconfig.get_config_var('EXT_SUFFIX')}"),
    ]
    settings = [os.environ.get(name) for name in ("CXX", "CXXFLAGS", "LDFLAGS", "CMAKE_ARGS")]
    settings += [shutil.which(os.environ.get("CXX", "c++")), *platform.libc_ver()]
    digest = hashlib.sha256(repr(settings).encode())
    for path in sorted(files):
        digest.update(bytes(path) + path.read_bytes())
    return digest.hexdigest()


class BuildNative(BuildCMake):
    """The CMake build, made optional.

    The reason for a failure goes into the package, where hpcai.ops.native.remedy reads it. The
    environments of a checkout share its kernels, so an editable install keeps current ones.
    """

    def run(self):
        required = os.environ.get("HPCAI_KERNELS")
        if required not in (None, "required"):
            sys.exit(f"hpcai: HPCAI_KERNELS is required or not set, got {required!r}")
        root = "." if self.editable_mode else self.get_finalized_command("build_py").build_lib
        package = Path(root, "hpcai")
        note = package / "build_error.txt"
        output = [""]
        note.unlink(missing_ok=True)
        stamp = Path("build", f"kernels-{sys.implementation.cache_tag}.sha256")
        if self.editable_mode and stamp.exists() and stamp.read_text() == fingerprint(package):
            return
        try:
            with capture_output(output):
                super().run()
        except (Exception, SystemExit) as error:
            reason = first_error(output[-1], error)
            if required:
                sys.exit(
                    "hpcai: HPCAI_KERNELS=required, but the native kernels could not be built "
                    f"({reason}). They need {NEEDED}"
                )
            package.mkdir(parents=True, exist_ok=True)
            for outdated in package.glob(f"_native.{sys.implementation.cache_tag}*.so"):
                outdated.unlink()
            note.write_text(reason, encoding="utf-8")
            warn(
                "hpcai: installing without native kernels: numpy does their work, slower "
                f"({reason}). They need {NEEDED}"
            )
            return
        if self.editable_mode:
            stamp.parent.mkdir(exist_ok=True)
            stamp.write_text(fingerprint(package))


def warn(message: str) -> None:
    """Print on stderr, and on the terminal too: pip hides the output of a build that succeeds."""
    print(message, file=sys.stderr)
    if not sys.stderr.isatty():
        with contextlib.suppress(OSError), open("/dev/tty", "w") as terminal:
            print(f"\n{message}", file=terminal)


class BuildText(build_py):
    """Copies the CUDA sources into the package, since cupy compiles them at run time."""

    def run(self):
        super().run()
        if not self.editable_mode:
            for folder in ("cuda", "include"):
                shutil.copytree(
                    f"kernels/{folder}",
                    f"{self.build_lib}/hpcai/kernels/{folder}",
                    dirs_exist_ok=True,
                )


setup(cmake_source_dir=".", cmdclass={"build_cmake": BuildNative, "build_py": BuildText})
