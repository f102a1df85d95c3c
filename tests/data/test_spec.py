"""The spec: columns, classes and labels are found by name, and the comparison fails closed."""

import numpy as np
import pytest

from hpcai.data.encoding.spec import (
    DataSpec,
    choose_label,
    class_positions,
    classes_like,
    match_columns,
    require_match,
)
from hpcai.errors import DataError, UsageError

SCALES = [{"mean": 5.0, "deviation": 2.0}, {"mean": 0.0, "deviation": 3.0}]


def classes(*values):
    return {"classes": len(values), "label": {"kind": "classes", "values": [*values]}}


def spec(**changes):
    return DataSpec.parse(
        {"shape": [2], "names": ["a", "b"], "scales": SCALES} | classes("u", "v") | changes
    )


def test_the_three_stored_namings_give_one_spec():
    columns = [{"name": name, "kind": "number", "mean": 0.0, "deviation": 1.0} for name in "ab"]
    namings = ({"columns": columns}, {"names": ["a", "b"]}, {"input_columns": ["a", "b"]})
    specs = [DataSpec.parse({"shape": [2]} | classes(0, 1) | naming) for naming in namings]
    for model in specs:
        assert model.table_encoding()["columns"] == columns
        assert [require_match(model, data, "m") for data in specs] == [[], [], []]


def test_a_column_is_found_exactly_or_as_the_only_one_in_another_case():
    assert match_columns(["x", "X", "é"], ["X", "E\u0301", "x"], "t") == ["x", "X", "E\u0301"]
    for wanted, present in ((["id"], ["Id", "ID"]), (["ID", "id"], ["ID"]), (["id"], ["id", "id"])):
        with pytest.raises(DataError, match="t has .* 'id'"):
            match_columns(wanted, present, "t")


def test_classes_meet_in_any_spelling_that_is_unique():
    assert class_positions([0, 1], ["True", "False"]) == [1, 0]
    assert class_positions([str(2**53 + 1)], [2**53, 2**53 + 1]) == [1]
    assert class_positions([7], ["07", "007"]) == [-1]


def test_shared_classes_keep_their_numbers_also_in_a_resume():
    rng = np.random.default_rng(0)
    for _ in range(200):
        before, now = (
            rng.permutation([*"abcdef"])[: rng.integers(2, 6)].tolist() for _ in range(2)
        )
        merged = classes_like(spec(**classes(*before)), now)
        assert all(merged.index(name) == before.index(name) for name in set(before) & set(now))
        assert set(now) <= set(merged)
        assert classes_like(spec(**classes(*merged)), now) == merged


def test_the_label_is_not_guessed_among_several():
    with pytest.raises(UsageError, match="got y, target; name the label with --label-column"):
        choose_label(["x", "y", "target"], None, "t")
    assert choose_label(["x", "y", "TARGET"], "target", "t") == ("TARGET", ())
    name, [note] = choose_label(["x", "y", "Label"], None, "t")
    assert name == "Label"
    assert "not y" in note


@pytest.mark.parametrize("transfer", [False, True])
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"names": ["b", "a"], "scales": SCALES[::-1]}, "has b, a; give them in the model's order"),
        ({"names": ["c", "a"]}, "without b"),
        ({"names": ["a", "b", "c"], "scales": []}, "leave out c"),
        ({"scales": []}, "column 'a' as numbers with mean 5 and std 2"),
        (classes("v", "u"), "has v, u; give them in the model's order"),
        (classes("u", "v", "w"), "too few for w"),
    ],
)
def test_what_a_source_did_not_read_like_the_model_is_refused(changes, message, transfer):
    with pytest.raises(DataError, match=message):
        require_match(spec(), spec(**changes), "m", transfer)


@pytest.mark.parametrize(
    "changes",
    [{"names": ["p", "q"]}, classes("s", "t"), classes("u", "t"), {"names": [], "scales": []}],
)
def test_only_further_training_may_change_the_task(changes):
    assert len(require_match(spec(), spec(**changes), "m", transfer=True)) == 1
    with pytest.raises(DataError):
        require_match(spec(), spec(**changes), "m")


@pytest.mark.parametrize("changes", [{"names": []}, {"label": None}])
def test_a_side_without_names_gives_a_warning(changes):
    assert (
        len(require_match(spec(), spec(**changes), "m"))
        == len(require_match(spec(**changes), spec(), "m"))
        == 1
    )


def test_targets_in_another_order_are_refused():
    def targets(names):
        columns = [{"name": name, **SCALES[0]} for name in names.split(",")]
        return spec(classes=0, label={"name": names, "kind": "numbers", "columns": columns})

    with pytest.raises(DataError, match="predicts p,q, but this run q,p"):
        require_match(targets("p,q"), targets("q,p"), "m", transfer=True)
