"""Asynchronous parameter servers: a mirror replaces a failed server, and a failed worker costs its
own part.

Needs Open MPI.
"""

import json

import pytest

from tests.support import marks
from tests.support.command import ulfm
from tests.train.elastic.runs import struck


@ulfm
@pytest.mark.parametrize(
    "strikes, strategy, ranks, left, node",
    [
        ("0 pushing 7", "ps:async", 3, 2, "1"),
        ("3 taking 7 2 taking 20", "ps:async", 5, 3, "0"),
        ("4 copying 7", "ps:ssp:2 --servers 3", 5, 4, "1"),
        ("2 meeting 39", "ps:ssp:2", 4, 3, "0"),
        ("3 evaluating 39", "ps:async --spare-ranks 1", 5, 4, "1"),
    ],
)
@pytest.mark.slow
def test_every_part_counts_once(tmp_path, strikes, strategy, ranks, left, node):
    flags = [*marks.FLAGS, "--servers", "2", "--strategy", *strategy.split()]
    code, err = struck(tmp_path, strikes, *flags, ranks=ranks, HPCAI_NODE=node)
    assert code == 0, err
    assert not marks.wrong(tmp_path / "marks", tmp_path / "run", 40)
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["ranks"] == left
    assert "Traceback" not in err
