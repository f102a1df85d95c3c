"""Ranks that are killed in the midst of collectives, under Open MPI; HPCAI_TORTURE=1000 kills so
many.
"""

import math
import os
from pathlib import Path

import pytest

from hpcai.ops import native
from tests.comm.jobs import killed
from tests.support.command import run, ulfm

KILLS = int(os.environ.get("HPCAI_TORTURE", "4"))


@ulfm
@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
@pytest.mark.parametrize("seed", range(math.ceil(KILLS / len(killed.WAYS))))
def test_survivors_continue_when_ranks_are_killed_within_collectives(seed, tmp_path):
    report_file = tmp_path / "said"
    program = (str(Path(killed.__file__)),)
    report_file.touch()
    code, _, err = run(
        killed.RANKS,
        seed,
        report_file,
        program=program,
        launcher=["--with-ft", "ulfm"],
        HPCAI_TIMEOUT_S="20",
    )
    assert (code, len(report_file.read_text().splitlines())) == (0, len(killed.WAYS)), (
        report_file.read_text() + err
    )
