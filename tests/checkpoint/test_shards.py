"""Where runs lie in a shard, and what its header and the manifest say about them."""

import numpy as np
import pytest

from hpcai.checkpoint import contents, image, shards
from hpcai.checkpoint.image import Extent
from hpcai.checkpoint.shards import NO_CHECKSUM, StoredRun


def run(start, stop, nonzero=None, array="params"):
    return StoredRun(array, start, stop, "int8", 0, NO_CHECKSUM, nonzero)


def test_elements_have_the_bytes_that_numpy_gives_them():
    for name in ("float64", "float32", "float16", "bfloat16", "int64", "int32", "int8"):
        assert shards.itemsize(name) == np.dtype(name).itemsize


@pytest.mark.parametrize(
    "accepted, refused",
    [(run(5, 6), run(5, 5)), (run(1, 2**26 + 1), run(0, 2**26 + 1)), (run(5, 9, 4), run(5, 9, 5))],
)
def test_a_header_lists_only_possible_runs(accepted, refused):
    header = shards.header([accepted])
    assert len(header) % 8 == 0
    assert shards.read_header(header) == [accepted._replace(at=len(header))]
    with pytest.raises(ValueError, match="impossible length"):
        shards.read_header(shards.header([refused]))


def test_a_span_sums_the_runs_of_all_copies():
    runs = [run(10 + rank, 18 + rank, 3, f"memory.{rank}") for rank in (1, 4, 7, 8, 9, 10, 20)]
    copies = (range(1, 8, 3), range(8, 11), range(20, 21))
    assert contents.spans_of(runs) == (("memory", 0, "int8", 11, 38, 7 * 8, 7 * 4, 7 * 5, copies),)


def test_wide_dtypes_come_first_and_only_neighbors_in_one_array_are_joined():
    extents = [
        Extent("b", 1, "int8", 9, 10),
        Extent("b", 1, "int32", 7, 9),
        Extent("b", 0, "int32", 6, 7),
        Extent("a", 0, "int32", 4, 6),
        Extent("a", 0, "int32", 3, 4),
        Extent("a", 0, "int32", 0, 2),
    ]
    plan, offsets = image.plan(extents)
    assert [(one.start, one.stop) for one in plan.runs] == [(0, 2), (3, 6), (6, 7), (7, 9), (9, 10)]
    assert [offset - plan.runs[0].at for offset in offsets] == [32, 24, 20, 12, 8, 0]


@pytest.mark.parametrize("megabytes, lengths", [(3, [1] * 3), (8, [2] * 4), (320, [64] * 5)])
def test_runs_grow_with_their_shard_up_to_the_limit_of_readers(megabytes, lengths, monkeypatch):
    monkeypatch.setattr(image, "MAX_CUT_RUNS", 4)
    plan, _ = image.plan([Extent("params", 0, "float32", 0, megabytes * 2**18)])
    assert [one.nbytes / 2**20 for one in plan.runs] == lengths
