"""The ranks share the reading of a checkpoint, and refuse an index that they cannot use."""

from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from hpcai.run.tracked import encoding, reading
from hpcai.run.tracked.group import StateRanks
from tests.support.run.helpers import refusal, tracking
from tests.support.run.ranks import on_ranks


@pytest.mark.parametrize(
    "nbytes, shards, lengths",
    [
        (1, 1, [1, 0, 0, 0]),
        (19, 1, [19, 0, 0, 0]),
        (20, 1, [10, 0, 10, 0]),
        (7, 3, [3, 3, 1, 0]),
        (2, 4, [1, 1, 0, 0]),
        (99, 1, [25, 25, 25, 24]),
    ],
)
def test_portions_are_spread_over_the_ranks(monkeypatch, nbytes, shards, lengths):
    monkeypatch.setattr(reading, "MIN_PORTION_BYTES", 10)
    monkeypatch.setattr(reading, "PIECE_BYTES", 16)
    content = np.arange(1, nbytes + 1, dtype=np.int8)

    def program(comm):
        sizes = []

        def read_into(into, array, layout, slices, offset):
            into[:] = content[slices[0]]
            sizes.append(into.size)

        spans = [(None, slice(0, nbytes))] * shards
        reader = SimpleNamespace(spans=lambda array, layout: spans, read_into=read_into)
        stored = reading.DistributedBytes(reader, "x", StateRanks(comm))
        assert stored.broadcast(1, nbytes).tolist() == content[1:].tolist()
        cut = nbytes * comm.rank // 4
        last, first = stored.fetch([(cut, nbytes), (0, cut)])
        assert [*first, *last] == content.tolist()
        return sum(sizes)

    assert on_ranks(4, program) == lengths


def array(area=encoding.SHARED, at=0, dtype="float64", library="numpy"):
    return ["array", [area, at, dtype, [1]], [library]]


@pytest.mark.parametrize(
    "name, field, value, words",
    [
        ("x", "shared", [-1, 8], "bytes -1 to 8 of"),
        ("x", "axis", ..., "a name without its declaration"),
        ("x", "tree", ["graph", None, []], "a value of the kind 'graph'"),
        ("x", "tree", array(library="other"), "an array of 'other'"),
        ("x", "tree", array(dtype="O"), "an array of object"),
        ("x", "tree", array(encoding.PARTS, at=900), "bytes 900 to 908 of"),
        ("own", "table", 900, "bytes 900 to 948 of"),
        ("own", "table", 0, "(bytes "),
    ],
)
def test_an_index_of_another_version_is_refused(tmp_path, monkeypatch, name, field, value, words):
    json_bytes = encoding.json_bytes

    def changed(index):
        if name in index:
            index[name][field] = value
            if value is ...:
                del index[name][field]
        return json_bytes(index)

    monkeypatch.setattr(encoding, "json_bytes", changed)
    program = tracking(tmp_path, lambda comm: {"x": np.ones(1), "own": hpcai.per_rank(1, "sum")})
    on_ranks(2, program)
    assert words in refusal(1, program)


def test_json_is_padded_to_a_power_of_two():
    sizes = [encoding.json_bytes("x" * (length - 2)).size for length in (2, 256, 257, 512, 513)]
    assert sizes == [256, 256, 512, 512, 1024]
