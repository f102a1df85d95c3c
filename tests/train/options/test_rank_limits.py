"""Options whose cost grows with the ranks get a warning past their limits, or are refused, before
the run starts.
"""

import re
from pathlib import Path

import pytest

from hpcai.errors import UsageError
from hpcai.train.options import parser, rank_limits
from hpcai.train.planning import checks
from hpcai.train.settings import TrainingSettings
from tests.support.train.loop import train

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
def test_the_limit_is_accepted_and_one_more_rank_is_warned_or_refused(
    values, option, limit, capsys
):
    options = options_of(**values)
    checks.require_mesh(TrainingSettings.of(options, limit))
    rank_limits.warn(options, limit)
    assert capsys.readouterr().err == ""
    if option == "--compress int8sum":
        expected = f"{option} expected at most {limit:,} data-parallel ranks, got {limit + 1:,}: "
        with pytest.raises(UsageError, match=f"^{re.escape(expected)}[^\n]*$"):
            checks.require_mesh(TrainingSettings.of(options, limit + 1))
    else:
        checks.require_mesh(TrainingSettings.of(options, limit + 1))
        rank_limits.warn(options, limit + 1)
        assert (
            f"warning: {option} may be slow on more than {limit:,} data-parallel ranks"
            in capsys.readouterr().err
        )


def test_a_run_past_a_limit_is_warned_once_and_trains(
    tmp_path, monkeypatch, capsys, clean_environment
):
    monkeypatch.setattr(
        rank_limits, "LIMITS", [limit._replace(max_ranks=2) for limit in rank_limits.LIMITS]
    )
    summary = train(
        3,
        parser.from_values(
            {"model": "softmax", "guard": True, "steps": 1, "run_dir": str(tmp_path)}
        ),
    )
    assert summary["steps"] == 1
    assert capsys.readouterr().err.count("--guard may be slow") == 1


@pytest.mark.parametrize(
    "values",
    [
        {},
        {"zero": 3},
        {"compress": "int8"},
        {"strategy": "gossip:complete"},
        {"strategy": "local:8"},
    ],
)
def test_other_options_have_no_limit(values):
    checks.require_mesh(TrainingSettings.of(options_of(**values), 128_000))


def test_every_limit_is_tried_and_documented():
    assert {limit.option for limit in rank_limits.LIMITS} == {option for _, option, _ in CASES}
    page = (Path(__file__).parents[3] / "docs/notes/scale.md").read_text()
    for limit in rank_limits.LIMITS:
        assert f"| {limit.option} | {limit.max_ranks:,} |" in page.replace("`", "")
