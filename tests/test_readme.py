"""README: short, and its programs run and learn."""

import re
import subprocess
import sys

import pytest

from tests.support import pages
from tests.support.command import environment

README = pages.ROOT / "README.md"
pytestmark = pytest.mark.skipif(not README.exists(), reason="installed without README")


def test_it_is_short():
    lines = README.read_text().splitlines()
    assert len(lines) <= 120
    for block in pages.blocks(README):
        assert len(block.text.splitlines()) <= 16


def test_its_programs_run_one_after_the_other(tmp_path):
    blocks = [block.text for block in pages.blocks(README) if block.language == "python"]
    sure = "assert trained.history[-1]['test_accuracy'] > 0.9 and np.mean(error**2) < 1e-6"
    done = subprocess.run(
        [sys.executable, "-c", "\n".join([*blocks, sure])],
        capture_output=True,
        text=True,
        timeout=200,
        env=environment(),
        cwd=tmp_path,
    )
    assert done.returncode == 0, done.stderr


def test_its_figures_are_in_the_files_that_it_names():
    rows = re.findall(r"\((bench/results/.*?)\)(.*)", README.read_text())
    assert rows
    for name, row in rows:
        measured = re.findall(r"\d+\.\d+", (pages.ROOT / name).read_text())
        assert set(re.findall(r"([\d.]+)x", row)) <= set(measured), name
