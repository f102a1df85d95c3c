"""The range of PyTorch's versions that hpcai is tested with."""

import re
import threading
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

from hpcai.comm import threads  # noqa: E402
from hpcai.errors import LaunchError  # noqa: E402
from hpcai.torch.backend import versions  # noqa: E402
from hpcai.torch.sharded import reductions  # noqa: E402
from tests.support import command  # noqa: E402


def test_the_tested_range_includes_both_ends():
    for (major, minor), outwards in ((versions.OLDEST, -1), (versions.NEWEST, 1)):
        assert versions.untested(f"{major}.{minor}.9") == ""
        assert "is not tested" in versions.untested(f"{major}.{minor + outwards}.0")


def test_an_untested_version_gets_one_quiet_line(monkeypatch, capsys):
    monkeypatch.setattr(torch, "__version__", "99.1.0+cpu")
    for _ in range(2):
        versions.check(threads.alone())
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("hpcai.torch: PyTorch 99.1.0 is not tested")
    assert "warning" not in line


@pytest.mark.parametrize("version, lines", [("2.12.0", 1), ("99.1.0", 0)])
def test_fsdp2_adds_no_line_to_that_of_an_untested_version(monkeypatch, capsys, version, lines):
    monkeypatch.setattr(torch, "__version__", version)
    assert not reductions._is_known_version.__wrapped__()
    assert capsys.readouterr().err.count("FSDP2 waits") == lines


@command.needs_mpirun
def test_readmes_program_prints_no_warning(tmp_path):
    readme = (Path(__file__).parents[2] / "README.md").read_text()
    (source,) = re.findall("file: ddp.py -->\n```python\n(.*?)```", readme, re.DOTALL)
    (tmp_path / "ddp.py").write_text(source)
    code, _, err = command.run(2, tmp_path / "ddp.py", program=("-m", "hpcai.torch"), PYTHONPATH="")
    assert code == 0, err
    expected = ("hpcai.torch: 2 ranks on", "hpcai.torch: the program asks", "hpcai: PyTorch takes")
    assert [line for line in err.splitlines() if not line.startswith(expected)] == []


def test_ranks_may_have_other_builds_but_no_other_releases(monkeypatch):
    class OfThread(threading.local):
        def __str__(self):
            return self.version

    def program(comm, *by_rank):
        torch.__version__.version = by_rank[comm.rank]
        versions.check(comm)

    monkeypatch.setattr(torch, "__version__", OfThread())
    threads.run(2, program, "2.6.0+cpu", "2.6.0+cu124")
    with pytest.raises(
        LaunchError,
        match=r"version of PyTorch: .* got '2.6.0' on rank 0 and '2.7.0' on rank 1; activate",
    ):
        threads.run(2, program, "2.6.0", "2.7.0")


def test_versions_outside_the_tested_range_are_named():
    assert [
        bool(versions.untested(version))
        for version in ("2.5.1", "2.6.0", "2.10.0a0", "2.16.1", "2.17.0.dev1", "3.0")
    ] == [
        1,
        0,
        0,
        0,
        1,
        1,
    ]
    assert "PyTorch 2.17.0 is not tested" in versions.untested("2.17.0")
