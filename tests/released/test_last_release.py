"""The comparison of fresh runs that `make last-release` makes."""

import pytest

import hpcai
from hpcai.comm import threads
from tests.support import last_release


def test_a_change_of_samples_or_a_worse_score_is_a_difference(tmp_path):
    def facts(name, **options):
        hpcai.fit(
            "softmax", "digits", threads.alone(), run_dir=tmp_path / name, epochs=1, **options
        )
        found = last_release.facts_of(tmp_path / name / "summary.json")
        return {f"run: {key}": value for key, value in found.items()}

    good, poor = facts("good", lr=0.05), facts("poor", lr=1e-6, validation=0.1)
    assert not [*last_release.differences(good, good)]
    worse = " ".join(last_release.differences(good, poor))
    assert "test_accuracy was" in worse
    assert "training samples was 1438" in worse
    assert "test_accuracy" not in " ".join(last_release.differences(poor, good))


def test_only_a_private_score_may_differ_by_its_noise():
    def differs(private, score):
        before = {"run: private": private, "run: test_accuracy": 0.995}
        return bool([*last_release.differences(before, before | {"run: test_accuracy": score})])

    assert differs(private=False, score=0.97)
    assert not differs(private=True, score=0.97)
    assert differs(private=True, score=0.9)


@pytest.mark.parametrize("private", [None, {"noise_multiplier": 1, "delta": 1e-5}])
def test_the_facts_tell_a_private_run_from_a_plain_one(tmp_path, private):
    pytest.importorskip("dp_accounting")
    hpcai.fit("softmax", "digits", threads.alone(), run_dir=tmp_path, epochs=1, private=private)
    assert last_release.facts_of(tmp_path / "summary.json")["private"] == bool(private)
