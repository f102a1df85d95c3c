"""The share of cases that CI draws: as many as it says, by a seed, in their order."""

from types import SimpleNamespace

import pytest

from tests import share

NAMES = [*(f"test_many[{i}]" for i in range(9)), "test_one", "test_two[a]", "test_two[b]"]


class Item(SimpleNamespace):
    __hash__ = object.__hash__


@pytest.fixture
def items():
    return [Item(nodeid=f"tests/test_a.py::{name}") for name in NAMES]


def names(selected):
    return [item.nodeid.partition("::")[2] for item in selected]


def test_all_are_kept_unless_a_share_is_asked_for(items, monkeypatch):
    monkeypatch.delenv("HPCAI_SHARE", raising=False)
    assert share.drawn(items) == items


def test_a_share_of_each_tests_cases_is_kept_and_of_tests_with_few_some(items, monkeypatch):
    monkeypatch.setenv("HPCAI_SHARE", "3")
    kept, seeds = [], range(60)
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
        assert [name.partition("[")[0] for name in kept] == ["test_many"] * 3 + ["test_one", "test_two"]


def test_another_seed_draws_others_and_in_time_all(items, monkeypatch):
    monkeypatch.setenv("HPCAI_SHARE", "3")
    drawn = set()
    for seed in range(30):
        monkeypatch.setenv("HPCAI_SHARE_SEED", str(seed))
        kept = names(share.drawn(items))
        assert kept == names(share.drawn(items))
        drawn |= set(kept)
    assert drawn == set(names(items))
