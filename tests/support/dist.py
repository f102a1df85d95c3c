"""`make dist`: builds the sdist and wheels, and tests each in an empty environment.

    python -m tests.support.dist [--to FOLDER] [PYTHON ...]

builds the sdist of this tree and from it a wheel for each Python (3.11 to 3.15, if installed),
checks their lists of files, and lets auditwheel give them their manylinux tag. It installs each
wheel into its own environment, and trains the digits on 2 ranks: by mpirun with no compiler on PATH,
and by the batch script that hpcai.submit writes, from a staged copy. Wheels are built and installed
from a folder of wheels alone, as at a site without internet. With the first Python it also installs
from a git URL, without a compiler.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import tomllib
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
VERSIONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
GENERATED = ("PKG-INFO", "setup.cfg", "hpcai.egg-info/")
"""What setuptools adds to an sdist."""
LEFT_OUT = (".ci/", ".github/", ".gitignore")
NEED_EXTRAS = ("hpcai.serve", "hpcai.torch")
SHARED = ("slurm", "containers")
STEPS = "12"
BUILD_TOOLS = ("cmake", "ninja")
"""What the build asks for beyond pyproject.toml, on a machine that lacks them."""


def main():
    """Build and test everything; exit at the first failure."""
    parser = argparse.ArgumentParser(prog="tests.support.dist")
    parser.add_argument(
        "--to", type=Path, default=ROOT / "dist", help="where the sdist and wheels go (dist)"
    )
    parser.add_argument(
        "pythons", nargs="*", help="interpreters (python3.11 to python3.15 that run)"
    )
    chosen = parser.parse_args()
    pythons = chosen.pythons or [
        f"python{version}" for version in VERSIONS if runs(f"python{version}", version)
    ]
    if not pythons:
        raise SystemExit(f"none of python{', python'.join(VERSIONS)} runs here")
    with tempfile.TemporaryDirectory(prefix="hpcai-dist-") as folder:
        scratch = Path(folder)
        sdist, tree = make_sdist(scratch, chosen.to, pythons[0])
        url = make_repository(tree, scratch / "repository")
        for i, python in enumerate(pythons):
            wheel = make_wheel(python, tree, scratch / f"wheel-{i}", chosen.to)
            try_wheel(python, wheel, scratch / f"environment-{i}")
        without_compiler(pythons[0], url, scratch / "without")
    say(f"{sdist.name} and {len(pythons)} wheel{'s' * (len(pythons) > 1)} are in {chosen.to}")


def say(text):
    """Print a line with the seconds since the start."""
    print(f"{time.monotonic() - BEGIN:5.1f} s  {text}", flush=True)


def run(*command, fails=False, **more):
    """Run a command and return its output.

    Exit with the output if the command fails, or if it should fail and does not.
    """
    words = [str(word) for word in command]
    environment = {
        k: v
        for k, v in os.environ.items()
        if not k.startswith(("HPCAI_", "PYTHON", "VIRTUAL_ENV", "SLURM_"))
    }
    environment |= more.pop("env", {})
    done = subprocess.run(
        words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=environment, **more
    )
    if bool(done.returncode) != fails:
        raise SystemExit(f"{done.stdout}\n{' '.join(words)} ended with {done.returncode}")
    return done.stdout


def runs(python, version):
    """Return whether this interpreter exists and has the version in its name: some names only
    redirect.
    """
    try:
        done = subprocess.run(
            [python, "-c", "import sys, venv; print(sys.version)"], capture_output=True, text=True
        )
    except OSError:
        return False
    return done.stdout.startswith(f"{version}.")


def same(archive, actual, expected):
    """End the program unless both lists have the same names."""
    more = sorted(set(actual) - set(expected))
    fewer = sorted(set(expected) - set(actual))
    if more or fewer:
        raise SystemExit(f"{archive} has unexpected files: {more}; and lacks: {fewer}")


def tracked():
    """Return the files of the repository, new ones too."""
    return run("git", "ls-files", "-co", "--exclude-standard", cwd=ROOT).split()


def files(folder):
    """Return all files below a folder."""
    return [path for path in folder.rglob("*") if path.is_file()]


def environment(python, folder):
    """Create a virtual environment and return its Python."""
    run(python, "-m", "venv", folder)
    return folder / "bin" / "python"


def offline(wheels):
    """Return the variables with which pip knows no index and no settings, only a folder of wheels."""
    return {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels)}


def make_repository(tree, folder):
    """Commit the unpacked sdist to a new repository, and return its URL for pip."""
    run("git", "init", "-q", folder)
    git = (
        "git",
        "-C",
        folder,
        f"--work-tree={tree}",
        "-c",
        "user.name=test",
        "-c",
        "user.email=test@example.invalid",
    )
    run(*git, "add", "--all")
    run(*git, "commit", "-q", "--no-gpg-sign", "-m", "sdist")
    return f"git+{folder.as_uri()}"


def make_sdist(scratch, to, python):
    """Build the sdist. Return its path and the unpacked tree, the only input of the wheels."""
    tool = environment(python, scratch / "tool")
    run(tool, "-m", "pip", "install", "-q", "build")
    run(tool, "-m", "build", "--sdist", "--outdir", to, ROOT)
    sdist = max(to.glob("hpcai-*.tar.gz"), key=lambda path: path.stat().st_mtime)
    with tarfile.open(sdist) as archive:
        top = sdist.name.removesuffix(".tar.gz")
        names = [
            member.name.removeprefix(f"{top}/")
            for member in archive.getmembers()
            if member.isfile()
        ]
    run("tar", "xzf", sdist, "-C", scratch)
    packed = [name for name in names if not name.startswith(GENERATED)]
    same(sdist.name, packed, [name for name in tracked() if not name.startswith(LEFT_OUT)])
    say(f"{sdist.name}: {len(names)} files, which are those of the repository")
    return sdist, scratch / top


def make_wheel(python, tree, folder, to):
    """Build a wheel of the unpacked sdist, kernels required, and check its list of files."""
    tool = environment(python, folder)
    requirements = tomllib.loads((tree / "pyproject.toml").read_text())["build-system"]["requires"]
    run(tool, "-m", "pip", "download", "-q", "-d", folder / "wheels", *requirements, *BUILD_TOOLS)
    variables = offline(folder / "wheels") | {"HPCAI_KERNELS": "required"}
    run(tool, "-m", "pip", "wheel", "-q", "--no-deps", "-w", folder / "made", tree, env=variables)
    wheel = next((folder / "made").glob("*.whl"))
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        kernels = [
            name for name in names if name.startswith("hpcai/_native.") and name.endswith(".so")
        ]
        if len(kernels) != 1 or str(tree).encode() in archive.read(kernels[0]):
            raise SystemExit(
                f"{wheel.name} should have one kernel file without build paths, got {kernels}"
            )
    about, data = (
        next(name.split("/")[0] for name in names if f".{kind}/" in name)
        for kind in ("dist-info", "data")
    )
    expected = {str(path.relative_to(tree)) for path in files(tree / "hpcai")}
    expected |= {
        f"hpcai/{path.relative_to(tree)}"
        for part in ("cuda", "include")
        for path in files(tree / "kernels" / part)
    }
    expected |= {
        f"{data}/data/share/hpcai/{path.relative_to(tree)}"
        for name in SHARED
        for path in (tree / name).iterdir()
    }
    expected |= {
        f"{about}/{name}"
        for name in ("METADATA", "WHEEL", "RECORD", "top_level.txt", "entry_points.txt")
    }
    expected |= {f"{about}/licenses/{name}" for name in ("LICENSE", "hpcai/data/digits.LICENSE")}
    same(wheel.name, names, expected | set(kernels))
    run(tool, "-m", "pip", "install", "-q", "auditwheel", "patchelf")
    path = {"PATH": f"{tool.parent}:{os.environ['PATH']}"}
    run("auditwheel", "repair", "-w", folder / "audited", wheel, env=path)
    wheel = next((folder / "audited").glob("*manylinux*.whl"))
    shutil.move(wheel, to / wheel.name)
    say(f"{wheel.name}: {len(names)} files")
    return to / wheel.name


def try_wheel(python, wheel, folder):
    """Install the wheel into an empty environment and train in an empty folder, by mpirun and by
    the batch script.
    """
    tool = environment(python, folder)
    wheels = folder.with_name(f"{folder.name}-wheels")
    run(tool, "-m", "pip", "wheel", "-q", "-w", wheels, f"{wheel}[mpich]")
    run(tool, "-m", "pip", "install", "-q", f"{wheels / wheel.name}[mpich]", env=offline(wheels))
    here = folder / "here"
    here.mkdir()
    path = {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}"}
    output = run(
        "mpirun",
        "-n",
        "2",
        folder / "bin/hpcai",
        "train",
        "--steps",
        STEPS,
        cwd=here,
        env={"PATH": str(folder / "bin")},
        timeout=120,
    )
    trained(
        output,
        "kernels are not built" not in output and (here / "runs/digits-mlp/summary.json").is_file(),
    )
    submit = (
        "python",
        "-m",
        "hpcai.submit",
        "--launcher",
        "mpirun",
        "--dry-run",
        "--",
        "--steps",
        STEPS,
        "--run-dir",
        "by-script",
    )
    (here / "train.sbatch").write_text(run(*submit, cwd=here, env=path))
    disk = folder.with_name(f"{folder.name}-disk")
    settings = {
        "HPCAI_LAUNCHER_OPTIONS": "-n 2",
        "HPCAI_STAGE": str(disk),
        "HPCAI_CACHE": str(here / "cache"),
    }
    output = run("bash", "train.sbatch", cwd=here, env=path | settings, timeout=300)
    trained(output, f"{disk}/hpcai-" in output and "not staged" not in output)
    site = str(folder / "share/hpcai/slurm/site.sh")
    trained(
        output,
        (here / "by-script/summary.json").is_file() and site in (here / "train.sbatch").read_text(),
    )
    say(f"{wheel.name} trains on 2 ranks, by mpirun and by a batch script from a staged copy")
    listed = re.findall(r"^  (\w+) ", run(folder / "bin/hpcai", cwd=here, env=path), re.MULTILINE)
    if "train" not in listed:
        raise SystemExit(f"expected train among the commands, got {listed}")
    for command in listed:
        if f"hpcai.{command}" not in NEED_EXTRAS:
            run(folder / "bin/hpcai", "help", command, cwd=here, env=path, timeout=120)
    say("each command starts")


def trained(output, also):
    """Exit with the output unless two ranks have trained."""
    if not re.search("  ranks +2 ", output) or not also:
        raise SystemExit(f"{output}\nexpected training on 2 ranks with kernels")


def without_compiler(python, url, folder):
    """Install from a git URL.

    Check that a failing compiler gives a one-line warning, or a one-line error if kernels are
    required.
    """
    tool = environment(python, folder)
    none = {"CXX": "/nonexistent/c++"}
    install = (tool, "-m", "pip", "install", "--no-deps", "--no-cache-dir", url)
    output = run(*install, env=none | {"HPCAI_KERNELS": "required"}, fails=True)
    once(
        output,
        "hpcai: HPCAI_KERNELS=required, but the native kernels could not be built (Could not find",
    )
    # which no C++ header survives
    output = run(*install, "-v", env={"CXXFLAGS": "-Wfatal-errors -Dsize_t=@"})
    once(output, "hpcai: installing without native kernels: numpy does their work, slower")
    once(next(folder.glob("lib/*/site-packages/hpcai/build_error.txt")).read_text(), " error: ")
    say(
        "from a git URL: if the compiler fails it installs, and keeps the first error; where "
        "kernels are required it ends with one line"
    )


def once(output, line):
    """Exit unless exactly one line of the output contains `line`."""
    if sum(line in printed for printed in output.splitlines()) != 1:
        raise SystemExit(f"{output}\nexpected once: {line}")


BEGIN = time.monotonic()

if __name__ == "__main__":
    sys.exit(main())
