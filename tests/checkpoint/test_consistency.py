"""Both sides of each limit between the fields of a manifest."""

import pytest

from hpcai.checkpoint import consistency
from hpcai.checkpoint.contents import ArraySpan, FlatLayout, Manifest, Shard
from hpcai.checkpoint.schema import SchemaError


def assert_verdict(words, check, *arguments):
    """Assert that the check fails with these words, or passes if there are none."""
    if not words:
        check(*arguments)
        return
    with pytest.raises(SchemaError, match=words):
        check(*arguments)


def span(array, **fields):
    return ArraySpan(array, 0, "float32", 0, 16, 16, 200, 0)._replace(**fields)


def shards_of(*spans):
    return [Shard("file", 8 + sum(one.nbytes for one in spans), 8, "", spans)]


@pytest.mark.parametrize(
    "more, words",
    [
        (span("owed", layout=1), "is 1, of 1 layout"),
        (span("owed", start=4, elements=12), ""),
        (span("owed", start=4, elements=13), "has 13 elements from 4 to 16"),
        (span("owed", zeros=8, nbytes=33), ""),
        (span("owed", zeros=8, nbytes=32), "has 32 bytes for 16 elements"),
        (span("owed", zeros=16, nbytes=2), ""),
        (span("owed", zeros=17), "has 200 bytes for 16 elements"),
        (span("owed", stop=17), "up to element 17"),
        (span("untrained", stop=17, elements=17), ""),
        (span("optimizer.mean", elements=15), "15 elements .* has 16$"),
        (span("residual", copies=(range(2),), elements=32), ""),
        (span("residual", copies=(range(2),), elements=31), "has 16 in each of 2 copies"),
        (span("residual", copies=(range(4),)), "4 copies .* where 3 compute"),
        (span("residual", copies=(range(1, 3),)), "2 copies .* numbered up to 2"),
        (span("residual", copies=(range(1), range(0))), "does not number the copies"),
        (span("memory", copies=(range(2),)), "2 copies .* where 3 compute"),
        (span("replica.params", copies=(range(3),), elements=48), ""),
    ],
)
def test_a_span_beside_the_parameters(more, words):
    meta = {"mesh": {"dp": 4}, "servers": 1}
    manifest = Manifest("training", 1, meta, [FlatLayout(16, ())], shards_of(span("params"), more))
    assert_verdict(words, consistency.check_shards, manifest)


@pytest.mark.parametrize(
    "array, dtype, index, words",
    [
        ("state.shared", "int8", 15, ""),
        ("state.shared", "int8", 16, "is 16, where state.shared has 16 bytes"),
        ("state.parts", "int8", 0, "has 0 bytes"),
        ("state.shared", "int32", 0, "have state.shared as int32"),
        ("untrained", "int8", 0, "have untrained as int8"),
    ],
)
def test_tracked_state_is_bytes_that_hold_its_index(array, dtype, index, words):
    shards = shards_of(span(array, dtype=dtype))
    manifest = Manifest("state", 1, {"state": {"index": index}}, [FlatLayout(0, ())], shards)
    assert_verdict(words, consistency.check_shards, manifest)


NUMBERS = {"kind": "numbers", "values": [], "columns": [{"kind": "number"}]}


@pytest.mark.parametrize(
    "changed, words",
    [
        ({"progress": {"step": 2, "history": [{"step": 1}, {"step": 2}]}}, ""),
        ({"progress": {"step": 2, "history": [{"step": 1}, {"step": 1}]}}, "a step after 1"),
        ({"cut": [[0, 1], [1, 1]]}, "expected layers from 1 on"),
        ({"encoding": {"label": NUMBERS}}, r"label.columns\[0\] is not described"),
        ({"encoding": {"label": None, "columns": [None]}}, "is not described"),
        ({"encoding": {"label": None, "columns": [{"kind": "hashed"}], "hash_bits": 1}}, "a name$"),
        ({"identity": {"parameters": [["w", [4]]]}}, r"which is of shape \[4\] in"),
        ({"identity": {"parameters": []}}, "which is not in"),
        ({"identity": {"parameters": [["w", [0]], ["v", []]]}}, "parameter 'v'"),
    ],
)
def test_the_meta_of_a_run(changed, words):
    meta = {"ranks": 1, "mesh": {"dp": 1, "tp": 1, "pp": 1}, "counters": [[]]}
    meta |= {"progress": {"step": 2, "history": []}, "identity": {"parameters": [["w", [0]]]}}
    fields = {"step": 2, "meta": meta | changed, "layouts": [[0, [["w", [0], [[0, 0]], 0]]]]}
    assert_verdict(words, consistency.check, fields, "copy")
