"""spin finds no error in the models of the node's protocols, and finds one if a part of a protocol
is left out.
"""

import shutil
import subprocess
from pathlib import Path

import pytest

MODELS = Path(__file__).parents[4] / "kernels/models"
CASES = [
    *(
        "leave",
        "leave ATTACH",
        "leave TREE",
        "leave ATTACH TREE",
        "sleeper",
        "chain",
        "announcements",
        "announcements TREE",
    ),
    *("leave NO_CHECK", "leave NO_CUT_OFF", "leave ATTACH NO_CHECK", "leave ATTACH NO_CUT_OFF"),
    *("sleeper NO_FENCE", "announcements NO_TURNS", "announcements TREE NO_WAIT"),
    *("leave TREE NO_CHECK", "chain NO_BARRIER"),
]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("spin"), reason="spin is not installed")
@pytest.mark.parametrize("case", CASES)
def test_a_model_holds_only_with_its_whole_protocol(case, tmp_path):
    model, *macros = case.split()
    subprocess.run(
        ["spin", *(f"-D{macro}" for macro in macros), "-a", MODELS / f"{model}.pml"],
        cwd=tmp_path,
        check=True,
    )
    subprocess.run(["cc", "-DSAFETY", "-o", "pan", "pan.c"], cwd=tmp_path, check=True)
    report = subprocess.run(["./pan"], cwd=tmp_path, capture_output=True, text=True).stdout
    assert f"errors: {int('NO_' in case)}" in report
    assert "depth too small" not in report
