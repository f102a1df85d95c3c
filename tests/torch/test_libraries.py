"""accelerate, Trainer and Lightning train on 2 ranks, save, and resume on 3 ranks, with the losses
that they have over Gloo.
"""

import importlib.util
import json
from pathlib import Path

import pytest

from tests.support import command

MISSING = [
    name
    for name in ("torch", "accelerate", "transformers", "lightning")
    if importlib.util.find_spec(name) is None
]
pytestmark = [
    command.needs_mpirun,
    pytest.mark.slow,
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]
PROGRAM = Path(__file__).parent / "programs" / "libraries.py"


def run(ranks, folder, steps, before=(), after=(), **variables):
    program = (*before, PROGRAM)
    code, _, err = command.run(
        ranks,
        folder,
        steps,
        *after,
        program=program,
        limit=400,
        GLOO_SOCKET_IFNAME="lo",
        **variables,
    )
    assert code == 0, err
    assert "runs over Gloo" not in err
    return json.loads((folder / f"{steps}.json").read_text())


def test_each_library_trains_over_hpcai_on_two_nodes(tmp_path):
    seen = run(2, tmp_path, 4, before=("-m", "hpcai.torch"), HPCAI_RANKS_PER_NODE="1")
    for library in ("accelerate", "trainer", "lightning"):
        assert (seen[library]["group"], seen[library]["ranks"]) == ("ProcessGroupHpcai", 2)
        assert len(seen[library]["losses"]) == 4


def test_each_library_trains_and_resumes_on_other_ranks_as_over_gloo(tmp_path_factory):
    """One test for all three libraries, since each rank takes seconds to import them.

    The resumed run uses the import.
    """
    ours = tmp_path_factory.mktemp("hpcai")
    theirs = tmp_path_factory.mktemp("gloo")
    gloo = ("-m", "hpcai.torch", "--backend", "gloo")
    first = run(2, ours, 4, before=("-m", "hpcai.torch")), run(2, theirs, 4, before=gloo)
    resumed = run(3, ours, 8, after=("import",)), run(3, theirs, 8, before=gloo)
    for library in ("accelerate", "trainer", "lightning"):
        for ranks, (over_hpcai, over_gloo) in ((2, first), (3, resumed)):
            seen = over_hpcai[library]
            expected = over_gloo[library]
            assert (seen["group"], expected["group"], seen["ranks"]) == (
                "ProcessGroupHpcai",
                "ProcessGroup",
                ranks,
            ), library
            assert len(seen["losses"]) == 4, library
            assert seen["losses"] == pytest.approx(expected["losses"], rel=1e-4), library
        assert sum(resumed[0][library]["losses"]) < 0.8 * sum(first[0][library]["losses"]), (
            f"{library} began anew"
        )
