"""The verdicts of `make last-release` on programs that are stopped and resumed."""

import pytest

from tests.support.programs import verdicts
from tests.support.programs.cell import Cell, facts_in
from tests.support.programs.verdicts import Fault, Runs

RIGHT = {"epoch 0 on rank 0": [0, 1, 2, 3], "endings on rank 0": ["finished"]}
OTHER_ORDER = RIGHT | {"epoch 0 on rank 0": [3, 2, 1, 0]}
MIXED = RIGHT | {"epoch 0 on rank 0": [3, 2, 2, 3]}


def resumed(facts):
    return {2: facts | {"endings on rank 0": ["preempted", "finished"]}}


def runs(undisturbed, after_resume=None):
    return Runs(undisturbed, resumed(after_resume or undisturbed))


def failed_runs(release, tree, taken_over, fault=None):
    lines = verdicts.failures(release, tree, resumed(taken_over), fault)
    return [line.partition(":")[0] for line in lines]


def test_each_kind_of_run_is_compared():
    release = runs(RIGHT)
    assert not failed_runs(release, release, RIGHT)
    assert failed_runs(release, runs(OTHER_ORDER, RIGHT), RIGHT) == ["undisturbed"]
    assert failed_runs(release, release, MIXED) == ["stopped by the release at step 2"]
    assert failed_runs(release, runs(RIGHT, MIXED), RIGHT) == ["stopped by the tree at step 2"]


def test_a_missing_or_an_extra_fact_differs():
    assert len(verdicts.differences(RIGHT, {})) == len(verdicts.differences({}, RIGHT)) == 2


def test_a_wrong_release_may_be_corrected_but_not_within_an_epoch():
    release, tree, fault = runs(OTHER_ORDER), runs(RIGHT), Fault("another order")
    assert not failed_runs(release, tree, OTHER_ORDER, fault)
    assert not failed_runs(release, tree, RIGHT, fault)
    assert failed_runs(release, tree, MIXED, fault) == ["stopped by the release at step 2"]


def test_a_wrong_resume_excuses_no_undisturbed_run():
    release, fault = runs(RIGHT, MIXED), Fault("repeats samples", is_in_resume=True)
    assert not failed_runs(release, runs(RIGHT), MIXED, fault)
    assert failed_runs(release, runs(OTHER_ORDER), MIXED, fault) == ["undisturbed"]


def test_the_tree_may_finish_a_resume_in_which_a_wrong_release_crashed():
    release = Runs(RIGHT, {2: {"endings on rank 0": ["preempted", "crashed"]}})
    assert not failed_runs(release, runs(RIGHT), RIGHT, Fault("refuses", is_in_resume=True))


@pytest.mark.parametrize("endings", [[], ["finished", "finished"], ["preempted", "crashed"]])
def test_a_release_must_stop_and_then_finish(endings):
    assert not [*verdicts.own_failures(runs(RIGHT), None)]
    assert [*verdicts.own_failures(Runs(RIGHT, {2: {"endings on rank 0": endings}}), None)]
    assert [*verdicts.own_failures(Runs({"endings on rank 0": endings}, {}), None)]


def test_any_order_keeps_repeated_samples(tmp_path):
    for rank, samples in (0, [3, 0]), (1, [2]), (0, [2]):
        Cell(tmp_path, rank).note("epoch 0", *samples)
    assert facts_in(tmp_path) == {"epoch 0 on rank 0": [3, 0, 2], "epoch 0 on rank 1": [2]}
    assert verdicts.in_any_order(facts_in(tmp_path)) == {"epoch 0": [0, 2, 2, 3]}
