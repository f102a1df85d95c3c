"""The share of cases that CI draws: as many as it says, by a seed, in their order."""

import hashlib
import re
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests import share

NAMES = [*(f"test_many[{i}]" for i in range(9)), "test_one", "test_two[a]", "test_two[b]"]


class Item(SimpleNamespace):
    __hash__ = object.__hash__


def collected(file, names, keywords=()):
    return [Item(nodeid=f"{file}::{name}", keywords=keywords) for name in names]


@pytest.fixture
def items(clean_environment):
    return collected("tests/test_a.py", NAMES)


def names(selected):
    return [item.nodeid.partition("::")[2] for item in selected]


def test_all_are_kept_unless_a_share_is_asked_for(items):
    assert share.drawn(items) == items


def test_a_share_of_each_tests_cases_is_kept_and_of_tests_with_few_some(items, monkeypatch):
    monkeypatch.setenv("HPCAI_SHARE", "3")
    kept = []
    seeds = range(60)
    for seed in seeds:
        monkeypatch.setenv("HPCAI_SHARE_SEED", str(seed))
        selected = names(share.drawn(items))
        assert sum(name.startswith("test_many") for name in selected) == 3
        assert selected == [name for name in names(items) if name in selected]
        kept += selected
    assert 10 < kept.count("test_one") < 30
    assert 25 < sum(name.startswith("test_two") for name in kept) < 55


def test_one_case_of_each_test_is_kept_where_that_is_asked_for(items, monkeypatch):
    monkeypatch.setenv("HPCAI_SHARE", "3+")
    for seed in range(30):
        monkeypatch.setenv("HPCAI_SHARE_SEED", str(seed))
        kept = names(share.drawn(items))
        assert [name.partition("[")[0] for name in kept] == ["test_many"] * 3 + [
            "test_one",
            "test_two",
        ]


def test_another_seed_draws_others_and_in_time_all(items, monkeypatch):
    monkeypatch.setenv("HPCAI_SHARE", "3")
    drawn = set()
    for seed in range(30):
        monkeypatch.setenv("HPCAI_SHARE_SEED", str(seed))
        kept = names(share.drawn(items))
        assert kept == names(share.drawn(items))
        drawn |= set(kept)
    assert drawn == set(names(items))


def test_each_of_similar_cases_is_drawn_equally_often(clean_environment, monkeypatch):
    cases = collected("tests/test_a.py", [f"test_sum[{ranks}-f32]" for ranks in range(1, 7)])
    monkeypatch.setenv("HPCAI_SHARE", "6")
    counts = Counter()
    for commit in range(3000):
        monkeypatch.setenv("HPCAI_SHARE_SEED", hashlib.sha1(bytes(commit)).hexdigest())
        counts.update(share.drawn(cases))
    for case in cases:
        assert counts[case] == pytest.approx(500, abs=80)  # four standard deviations


def test_all_cases_of_whole_folders_are_kept(clean_environment, monkeypatch):
    inside = collected("tests/comm/test_a.py", NAMES) + collected("tests/ops/gpu/test_a.py", NAMES)
    outside = collected("tests/command/test_a.py", NAMES[:9])
    monkeypatch.setenv("HPCAI_SHARE", "3")
    monkeypatch.setenv("HPCAI_SHARE_WHOLE", "tests/comm tests/ops")
    kept = share.drawn(inside + outside)
    assert kept[: len(inside)] == inside
    assert len(kept) == len(inside) + 3


def test_the_quick_tests_and_the_run_after_them_make_all_cases_once(items, monkeypatch):
    slow = collected("tests/test_b.py", NAMES, keywords=("slow",))
    makefile = (Path(__file__).parents[1] / "Makefile").read_text()
    with monkeypatch.context() as patch:
        for name, value in re.findall(
            r"(\w+)=(\S+)", re.search("^ONE_CASE := (.*)", makefile, re.MULTILINE)[1]
        ):
            patch.setenv(name, value)
        quick = share.drawn(items)
    monkeypatch.setenv("HPCAI_SHARE_AFTER_QUICK", "1")
    monkeypatch.setenv("HPCAI_SHARE_SEED", "another")
    assert Counter(quick + share.drawn(items + slow)) == Counter(items + slow)

    monkeypatch.setenv("HPCAI_SHARE", "1000+")
    assert [item in slow for item in share.drawn(items + slow)] == [True] * 3
