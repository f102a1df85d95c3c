"""The examples of the page "Your own loop" end as their single-process loops do, whatever happens
to them.
"""

import re
from pathlib import Path

import numpy as np
import pytest

from hpcai.common import pytrees
from tests.support import command, pages
from tests.support.command import needs_mpirun

pytestmark = pytest.mark.skipif(not pages.DOCS.exists(), reason="installed without docs")
LIBRARIES = ("numpy", "torch", "jax")


def example(library):
    return pages.ROOT / "examples" / f"own_loop_{library}.py"


def single_process(library):
    """Return the example's text without the lines that hpcai adds, and with all steps and whole
    batches.
    """
    lines = []
    is_in_block = False
    for line in example(library).read_text().splitlines():
        is_in_block = line.startswith("with hpcai.Run") or (is_in_block and bool(line))
        if not line.endswith("# added"):
            lines.append(line.removeprefix("    ") if is_in_block else line)
    return "\n".join(lines[1:]).replace("run.steps(", "range(").replace("[run.comm.chunk(96)]", "")


def undisturbed(library):
    names = {}
    exec(single_process(library), names)
    parameters = (
        names["params"]
        if "params" in names
        else [parameter.detach() for parameter in names["model"].parameters()]
    )
    return np.concatenate(
        [np.asarray(leaf).reshape(-1) for _, leaf in sorted(pytrees.leaves(parameters))]
    )


@pytest.mark.parametrize("library", ["numpy", "jax"])
def test_an_example_adds_six_lines(library):
    text = example(library).read_text()
    assert text.count("# added") <= 6
    assert not re.search(r"hpcai|\brun\.|reducer", single_process(library))


def test_the_page_shows_the_example_in_jax():
    text = example("jax").read_text()
    loop = text[text.index("reducer = ") :].partition("\n\n")[0]
    assert loop in (pages.DOCS / "training" / "own-loop.md").read_text()


@needs_mpirun
@pytest.mark.slow
@pytest.mark.parametrize("compress", ["none", "int8"])
@pytest.mark.parametrize("library", LIBRARIES)
def test_an_example_is_preempted_killed_and_resumed_on_other_ranks(
    tmp_path, monkeypatch, library, compress
):
    pytest.importorskip(library)
    monkeypatch.chdir(tmp_path)
    program = (Path(__file__).with_name("disturbed_example.py"), example(library), compress)

    code, _, err = command.run(2, "preempt", 20, program=program)
    assert code == 85, err
    assert err.count("a checkpoint at step 20.") == 1
    owed = np.load("owed-end.npy")
    assert owed.any() == (compress == "int8")

    code, _, err = command.run(2, "kill", 40, program=program)
    assert code not in (0, 85)
    assert np.array_equal(np.load("owed-start.npy"), owed)

    code, _, err = command.run(3, "preempt", 70, program=program, HPCAI_RANKS_PER_NODE="2")
    assert code == 85, err
    assert "continuing after step 20 of 100" in err
    np.testing.assert_allclose(np.load("owed-start.npy"), owed, atol=1e-5 * np.abs(owed).max())
    owed = np.load("owed-end.npy")

    code, _, err = command.run(1, "none", 0, program=program)
    assert code == 0, err
    np.testing.assert_allclose(np.load("owed-start.npy"), owed, atol=1e-5 * np.abs(owed).max())
    assert_ends_undisturbed(library, compress)


@pytest.mark.slow
@needs_mpirun
@pytest.mark.parametrize("library", ["torch", "jax"])
def test_an_example_runs_on_two_nodes(tmp_path, monkeypatch, library):
    pytest.importorskip(library)
    monkeypatch.chdir(tmp_path)
    program = (Path(__file__).with_name("disturbed_example.py"), example(library), "int8")
    code, _, err = command.run(2, "none", 0, program=program, HPCAI_RANKS_PER_NODE="1")
    assert code == 0, err
    assert_ends_undisturbed(library, "int8")


def assert_ends_undisturbed(library, compress):
    expected = undisturbed(library)
    rounding = 1e-12 if expected.dtype == np.float64 else 1e-5
    error = np.linalg.norm(np.load("params.npy") - expected) / np.linalg.norm(expected)
    assert error < (rounding if compress == "none" else 5e-3)
