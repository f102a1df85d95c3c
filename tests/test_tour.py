"""The tour runs, and its runs agree with what it says of them.

A page's output is compared line by line and within 5%, which cannot show that three losses are
equal. So these tests also read the summaries that the tour's commands write.
"""

import json

import pytest

from tests.support import device, pages
from tests.support.command import needs_mpirun

TOUR = pages.DOCS / "tour.md"
pytestmark = [
    pytest.mark.slow,
    needs_mpirun,
    pytest.mark.skipif(not TOUR.exists(), reason="installed without docs"),
]
MESHES = ("dp", "tp", "pp")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The working directory of a reader who has followed the tour."""
    path = tmp_path_factory.mktemp("tour")
    assert not (failed := pages.run_page(TOUR, path)), failed
    return path


def summary(folder, run):
    return json.loads((folder / "runs" / run / "summary.json").read_text())


def assert_a_quarter_of_the_bytes(run):
    traffic = run["compression"]
    assert traffic["sender"] == "node"
    # On two nodes, an exact all-reduce sends each element once, in f32, with a little padding.
    assert traffic["plain_bytes"] == pytest.approx(4 * run["parameters"], rel=1e-3)
    assert traffic["sent_bytes"] / traffic["plain_bytes"] == pytest.approx(0.25, abs=0.01)


def assert_equal_losses(run, expected):
    assert run["epoch_losses"] == pytest.approx(expected["epoch_losses"], rel=1e-5)
    assert run["test_loss"] == pytest.approx(expected["test_loss"], rel=1e-5)


@pytest.mark.promise
def test_fp8_sends_a_quarter_of_the_bytes(folder):
    assert_a_quarter_of_the_bytes(summary(folder, "fp8"))


@pytest.mark.promise
def test_data_tensor_and_pipeline_parallelism_have_equal_losses(folder):
    for axis in MESHES:
        run = summary(folder, axis)
        assert run["mesh"][axis] == 2
        assert_equal_losses(run, summary(folder, "dp"))


@device.needs_gpu
def test_the_commands_for_gpus_agree_with_those_for_cpus(folder):
    (block,) = [block for block in pages.blocks(TOUR) if "--device cuda" in block.text]
    variables = pages.with_this_python()
    if not device.REAL:
        variables["PYTHONPATH"] = f"{device.STANDIN}:{variables['PYTHONPATH']}"
    done = pages.run_block(block, folder, variables)
    assert done.returncode == 0, done.stderr
    assert "numpy" not in (folder / "ring_gpu.py").read_text()
    assert "[10. 10. 10.]" in done.stdout
    assert_a_quarter_of_the_bytes(summary(folder, "gpu-fp8"))
    for axis in MESHES:
        assert_equal_losses(summary(folder, f"gpu-{axis}"), summary(folder, "dp"))
