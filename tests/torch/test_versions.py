"""The range of PyTorch's versions that hpcai is tested with."""

import pytest

torch = pytest.importorskip("torch")

from hpcai.comm import threads  # noqa: E402
from hpcai.torch import versions  # noqa: E402


def test_the_tested_range_includes_both_ends():
    for (major, minor), outwards in ((versions.OLDEST, -1), (versions.NEWEST, 1)):
        assert versions.untested(f"{major}.{minor}.9") == ""
        assert "is not tested" in versions.untested(f"{major}.{minor + outwards}.0")


def test_an_untested_version_is_warned_of_once(monkeypatch, capsys):
    monkeypatch.setattr(torch, "__version__", "99.1.0+cpu")
    for _ in range(2):
        versions.check(threads.alone())
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("hpcai.torch: warning: PyTorch 99.1.0 is not tested")
