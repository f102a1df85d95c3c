"""What the manifest of each stored format becomes. tests/released opens whole checkpoints."""

import base64
import zlib

import numpy as np
import pytest

from hpcai.checkpoint import manifest, migration
from hpcai.checkpoint.schema import SchemaError
from hpcai.data.loading.formats import axis_rules
from hpcai.data.loading.formats import format as file_format

BY_NAMES = {
    axis_rules.CELLS_BY_DIM,
    axis_rules.RAW_TIMES,
    axis_rules.TIME_BY_NAME_PART,
    axis_rules.TIME_LAST,
    axis_rules.NO_AXIS_ATTRIBUTES,
}
ALL_RULES = {*BY_NAMES, axis_rules.FIELDS_ON_MAPS, axis_rules.UNDATED_SNAPSHOTS}


def upgraded(format, kind="training", **meta):
    fields = {"format": format, "kind": kind, "meta": {"inputs": {"shape": [2, 3]}} | meta}
    migration.upgrade(fields)
    return fields["meta"]


@pytest.mark.parametrize(
    "step, field, kind",
    [
        (0, "reinforcement", "agent"),
        (0, "embeddings", "embeddings"),
        (0, "inputs", "model"),
        (0, "options", "training"),
        (1, "inputs", "training"),
    ],
)
def test_the_kind_of_format_2_follows_from_its_fields(step, field, kind):
    fields = {"format": 2, "step": step, "meta": {field: {}, "identity": {}}}
    migration.upgrade(fields)
    assert fields["kind"] == kind


@pytest.mark.parametrize(
    "format, stored, rules",
    [
        (7, {}, ALL_RULES),
        (8, {}, BY_NAMES),
        (9, {"rule": 1}, ALL_RULES),
        (9, {"rule": 2}, BY_NAMES),
        (9, {"rule": 3}, {axis_rules.FIELDS_ON_MAPS}),
        (9, {"rule": 4}, set()),
    ],
)
def test_axes_get_named_rules(format, stored, rules):
    axes = upgraded(format, encoding={"axes": {"lead": 0} | stored})["encoding"]["axes"]
    assert {*axes.pop("rules")} == rules
    assert axes == {"lead": 0}


def test_the_schema_takes_each_rule_for_axes():
    encoding = manifest.schema_file()["$defs"]["meta"]["properties"]["encoding"]
    assert {*encoding["properties"]["axes"]["properties"]["rules"]["items"]["enum"]} == ALL_RULES


@pytest.mark.parametrize(
    "format, stored, rule",
    [
        (7, {}, file_format.NONZERO_FILLS),
        (8, {}, file_format.STATED_FILLS),
        (9, {}, None),
        (9, {"fills": "0.4"}, file_format.NONZERO_FILLS),
        (9, {"fills": "0.5"}, file_format.STATED_FILLS),
        (9, {"fills": "0.6"}, file_format.DEFAULT_FILLS),
        (9, {"fills": "xarray"}, file_format.AS_XARRAY),
    ],
)
def test_fill_values_get_a_named_rule(format, stored, rule):
    files = upgraded(format, encoding={"files": {"sorted": True} | stored})["encoding"]["files"]
    state = upgraded(format, "state", state=dict(stored))["state"]
    assert files.get("fills") == state.get("fills") == rule


def packed(values):
    return base64.b64encode(zlib.compress(values.tobytes())).decode()


def test_the_cells_in_a_manifest_of_format_7_become_arrays():
    means = np.arange(6, dtype="<f4")
    mask = np.array([0, 1], np.int8)
    encoding = {"cell_means": packed(means), "label": {"shape": [2], "mask": packed(mask)}}
    upgraded(7, encoding=encoding)
    np.testing.assert_array_equal(encoding["cell_means"].values, means, strict=True)
    np.testing.assert_array_equal(encoding["label"]["mask"].values, mask, strict=True)


@pytest.mark.parametrize(
    "text", ["?", "AAAA", *(packed(np.zeros(count, "<f4")) for count in (5, 7, 1000))]
)
def test_cells_of_another_number_are_refused(text):
    with pytest.raises(SchemaError, match="does not have a value for each cell"):
        upgraded(7, encoding={"cell_means": text})
