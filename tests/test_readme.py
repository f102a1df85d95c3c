"""README: short, and with measured figures. test_pages.py runs its programs."""

import re

import pytest

from tests.support import pages

README = pages.ROOT / "README.md"
pytestmark = pytest.mark.skipif(not README.exists(), reason="installed without README")


def test_it_is_short():
    lines = README.read_text().splitlines()
    assert len(lines) <= 190
    for block in pages.blocks(README):
        assert len(block.text.splitlines()) <= 16


def test_its_figures_are_in_the_files_that_it_names():
    rows = re.findall(r"\((bench/results/.*?)\)(.*)", README.read_text())
    assert rows
    for name, row in rows:
        measured = re.findall(r"\d+\.\d+", (pages.ROOT / name).read_text())
        assert set(re.findall(r"([\d.]+)x", row)) <= set(measured), name
