"""A value that does not fit a schema is refused with its field, and more strictly than JSON's rules."""

import pytest

from hpcai.checkpoint import manifest, schema


def refused(rules, value):
    try:
        schema.check(rules)(value)
    except schema.SchemaError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    "rules, value",
    [
        ({"type": "number"}, float("inf")),
        ({"type": "number"}, float("nan")),
        ({"type": "integer"}, 1.0),
        (manifest.schema_file()["$defs"]["measured"], "NaN\n"),
    ],
    ids=str,
)
def test_ambiguous_values_are_refused(rules, value):
    assert refused(rules, value)


def test_a_message_has_the_field_its_value_and_the_expectation():
    rules = {
        "type": "object",
        "required": ["a"],
        "properties": {
            "a": {
                "type": "array",
                "items": {"type": "object", "properties": {"b": {"type": "integer", "minimum": 3}}},
            }
        },
        "additionalProperties": False,
    }
    assert refused(rules, {}) == "a is missing"
    assert refused(rules, {"a": [{}, {"b": 2}]}) == "a[1].b is 2; expected 3 or more"
    assert refused(rules, {"a": [{"b": "x" * 1000}]}).startswith("a[0].b is 'xxxx")
    assert len(refused(rules, {"a": [{"b": "x" * 1000}]})) < 150
    assert len(refused(rules, {"a": 10**4000})) < 150
    assert refused(rules, {"a": [], "new\n": 1}) == r"has the unknown field 'new\n'"


@pytest.mark.parametrize("value, deep", [(1, 0), ([], 1), ({"a": [[], 1]}, 3), ([[[[[[[]]]]]]], 4)])
def test_how_deep_lists_and_objects_lie_within_each_other(value, deep):
    assert schema.depth(value, limit=3) == deep


def test_a_message_gives_only_the_size_of_a_list_or_object():
    values = [{"a": 1}, [1, 2], None, True, "x"]
    expected = ["an object of 1", "a list of 2", "null", "true", "'x'"]
    assert [*map(schema.describe_json, values)] == expected
