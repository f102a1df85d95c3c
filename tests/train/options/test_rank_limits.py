"""Options whose cost grows with the ranks are refused past their limits, before the run starts."""

import re
from pathlib import Path

import pytest

from hpcai.errors import UsageError
from hpcai.train.builders import parts
from hpcai.train.options import parser, rank_limits

CASES = [
    ({"strategy": "gossip:async"}, "--strategy gossip:async", 1024),
    ({"strategy": "ps:async"}, "--strategy ps", 1024),
    ({"balance": "auto"}, "--balance auto", 1024),
    ({"robust": "median"}, "--robust", 4096),
    ({"guard": True}, "--guard", 4096),
    ({"elastic": "shrink"}, "--elastic", 4096),
    ({"compress": "int8sum"}, "--compress int8sum", 32_767),
    ({"compress": "int8", "compress_layers": "*.bias=int8sum"}, "--compress int8sum", 32_767),
]


def options_of(**values):
    return parser.from_values({"data": "mnist", "model": "mlp", "batch": 1 << 17, **values})


@pytest.mark.parametrize("values, option, limit", CASES)
def test_the_limit_is_accepted_and_one_more_rank_is_refused(values, option, limit):
    parts.check(options_of(**values), limit)
    expected = f"{option} expected at most {limit:,} data-parallel ranks, got {limit + 1:,}: "
    with pytest.raises(UsageError, match=f"^{re.escape(expected)}[^\n]*$"):
        parts.check(options_of(**values), limit + 1)


@pytest.mark.parametrize(
    "values", [{}, {"zero": 3}, {"compress": "int8"}, {"strategy": "gossip:complete"}, {"strategy": "local:8"}]
)
def test_other_options_have_no_limit(values):
    parts.check(options_of(**values), 128_000)


def test_every_limit_is_tried_and_documented():
    assert {limit.option for limit in rank_limits.LIMITS} == {option for _, option, _ in CASES}
    page = (Path(__file__).parents[3] / "docs/notes/scale.md").read_text()
    for limit in rank_limits.LIMITS:
        assert f"| {limit.option} | {limit.max_ranks:,} |" in page.replace("`", "")
