"""Ranks that divide the reading of a pretrained model get the values that one process reads."""

import numpy as np
import pytest

from hpcai.checkpoint import finding, streams
from hpcai.checkpoint.assembly import Readers
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.redistribute import Redistribution
from tests.support.nodes import on_nodes
from tests.support.train.new_tokens import write_base


def random_boxes(layout, rng):
    parts = []
    for part in layout.parts[1:]:
        box = tuple(tuple(sorted(rng.choice(n + 1, 2, replace=False).tolist())) for n in part.shape)
        parts.append(part._replace(box=box, start=parts[-1].stop if parts else 0))
    return FlatLayout(parts[-1].stop, tuple(parts))


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "gpt2"])
@pytest.mark.parametrize("seed", range(3))
def test_any_runs_of_any_boxes_arrive(tmp_path, monkeypatch, family, seed):
    monkeypatch.setattr(streams, "WINDOW_ELEMENTS", 97)
    source = finding.newest(write_base(tmp_path, family)["weights"])
    rng = np.random.default_rng(seed)
    layout = random_boxes(source.layouts[0], rng) if seed else source.layouts[0]
    expected = source.read_flat("params", layout)
    # The ranks' runs overlap, and rank 0 has none.
    runs = [np.sort(rng.integers(layout.size, size=40 * rank)).reshape(-1, 2) for rank in range(4)]

    def load(comm):
        arrays = [(start, np.zeros(stop - start)) for start, stop in runs[comm.rank].tolist()]
        blocks = source.blocks(layout, Readers.of(comm), np.dtype(np.float32))
        Redistribution(comm, comm, "reading").to_owners(blocks, layout, arrays)
        return arrays

    for arrays in on_nodes("abaa", load):
        for start, array in arrays:
            np.testing.assert_array_equal(array, expected[start : start + array.size])
