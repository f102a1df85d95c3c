"""The recipes of docs/notes/recipes.md work on a copy of the source, and the pages' paths exist."""

import re
import shutil
import subprocess
import sys

import ml_dtypes
import numpy as np
import pytest

from hpcai.ops import native
from hpcai.ops.reference import wire
from tests.support import pages
from tests.support.command import needs_mpirun

PAGE = pages.DOCS / "architecture.md"
RECIPES = pages.DOCS / "notes/recipes.md"

pytestmark = [
    needs_mpirun,
    pytest.mark.skipif(not PAGE.exists(), reason="installed without docs"),
]


def follow(heading, folder):
    """Copy the source to `folder`, apply a section's changes, and save its program as check.py."""
    for name in ("hpcai", "kernels", "slurm"):
        shutil.copytree(pages.ROOT / name, folder / name)
    section = folder / "section.md"
    section.write_text(RECIPES.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0])
    for block in pages.blocks(section, ("diff",)):
        header, *lines = block.text.splitlines(keepends=True)
        path = folder / header.split()[1]
        before = "".join(line[1:] for line in lines if line[0] != "+")
        after = "".join(line[1:] for line in lines)
        assert path.read_text().count(before) == 1
        path.write_text(path.read_text().replace(before, after))
    (program,) = pages.blocks(section)
    (folder / "check.py").write_text(program.text)


def shell(command, folder):
    block = pages.Block("shell", command, "", "")
    return pages.run_block(block, folder, pages.with_this_python(folder))


def assert_runs(command, folder):
    done = shell(command, folder)
    assert done.returncode == 0, done.stdout + done.stderr


def remove_kernels(folder):
    for path in folder.glob("hpcai/_native*.so"):
        path.unlink()
    # Else an editable install would supply its own.
    (folder / "hpcai/_native.py").write_text("raise ModuleNotFoundError")


def test_the_files_and_names_on_the_page_exist():
    text = PAGE.read_text()
    pictures = "".join(path.read_text() for path in pages.DOCS.glob("pictures/*.svg"))
    paths = re.findall(
        r"[`>]((?:hpcai|kernels|docs)/[\w/.]+)", text + pictures + RECIPES.read_text()
    )
    names = re.findall(r"`([\w/.]+)`\S* \| `(\w+)` \|", text.split("\n## ")[1])
    assert paths
    assert names
    assert [path for path in paths if not (pages.ROOT / path).exists()] == []
    for path, name in names:
        assert name in (pages.ROOT / path).read_text()


def test_the_readme_of_the_kernels_lists_every_file():
    kernels = pages.ROOT / "kernels"
    listed = re.findall(r"`(\w+)[.\w]*`", (kernels / "README.md").read_text())
    sources = [path for path in kernels.rglob("*") if path.suffix in (".cpp", ".hpp", ".cu")]
    names = {re.sub("_(avx2|avx512|vnni|table)$", "", path.stem) for path in sources}
    assert names - set(listed) == set()


@pytest.mark.slow
def test_one_row_adds_an_algorithm(tmp_path):
    follow("Add an algorithm", tmp_path)
    assert_runs("HPCAI_ALGORITHM=star mpirun -n 3 python check.py", tmp_path)
    assert_runs("python -m hpcai.train --allreduce-algorithm star --print-config", tmp_path)


@pytest.mark.slow
def test_one_row_adds_a_wire_format_to_the_reference(tmp_path):
    follow("Add a wire format", tmp_path)
    if native.is_native():
        done = shell("mpirun -n 2 python check.py", tmp_path)
        assert done.returncode != 0
        assert "got 'int2'; add its kernel" in done.stderr
    remove_kernels(tmp_path)
    assert_runs("HPCAI_KERNELS= mpirun -n 3 python check.py", tmp_path)


E5M2 = """
#include "hpcai/wire.hpp"
#include <cstdio>
using namespace hpcai::wire;

struct E5m2 : SmallFloat<5, 2> {
    HPCAI_TILE static float scale(float absmax) { return absmax / 57344.0f; }
};

int main() {
    const float scale = scale_of<E5m2>(1.0f);
    for (float x; std::scanf("%f", &x) == 1;) {
        const Level level = E5m2::round(x * inverse_of(scale), 0);
        std::printf("%a\\n", scale * field_value<E5m2>(level.code, 0));
    }
}
"""


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("c++"), reason="needs a C++ compiler")
def test_a_small_float_with_a_scale_equals_its_row_of_the_reference(tmp_path, monkeypatch):
    (tmp_path / "e5m2.cpp").write_text(E5M2)
    include = pages.ROOT / "kernels/include"
    command = ["c++", "-std=c++17", f"-I{include}", "e5m2.cpp", "-o", "e5m2"]
    subprocess.run(command, cwd=tmp_path, check=True)
    x = np.geomspace(1e-11, 1, 256, dtype=np.float32) * np.tile(np.float32([1, -1]), 128)
    text = " ".join(float(value).hex() for value in x)
    printed = subprocess.check_output([tmp_path / "e5m2"], input=text, text=True)

    row = wire.WireFormat("", bits=8, largest=57344, dtype=ml_dtypes.float8_e5m2)
    for table, entry in ((wire.FORMATS, row), (wire.BITS, row.bits), (wire.FLOATS, row.dtype)):
        monkeypatch.setitem(table, "e5m2", entry)
    records = np.empty(wire.record_bytes("e5m2"), np.uint8)
    wire.encode("e5m2", np.array([1, 0, 0, 0, 0, x.size]), records, x, None, records, 0)
    assert wire._decoded("e5m2", records).tolist() == list(map(float.fromhex, printed.split()))


@pytest.mark.slow
@pytest.mark.timeout(2000)
def test_a_new_wire_format_runs_in_the_rebuilt_kernels(tmp_path):
    follow("Add a wire format", tmp_path)
    for name in ("CMakeLists.txt", "LICENSE", "README.md", "pyproject.toml", "setup.py"):
        shutil.copy(pages.ROOT / name, tmp_path)
    for path in tmp_path.glob("hpcai/_native*.so"):
        path.unlink()
    installed = tmp_path / "installed"
    install = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", installed, tmp_path]
    subprocess.run(install, check=True, timeout=1800)
    assert list(installed.glob("hpcai/_native*.so"))
    shutil.copy(tmp_path / "check.py", installed)
    assert_runs("mpirun -n 3 python check.py", installed)
