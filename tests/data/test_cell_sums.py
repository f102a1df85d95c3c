"""The scales of a field: a deviation for each channel, and a mean for each cell that needs one."""

import numpy as np
import pytest

from hpcai.data.encoding.cell_sums import CellSums
from hpcai.data.encoding.preprocessing import Scale


@pytest.mark.parametrize("climate, has_cell_means", [(0, False), (3, True)])
def test_cells_get_own_means_only_if_these_differ_by_more_than_chance(climate, has_cell_means):
    shape = (2, 16, 16)
    noise = np.random.default_rng(0).normal(size=(50, *shape))
    fields = noise + climate * np.linspace(-1, 1, 16)
    zeros = np.zeros((2, 1, 1))
    sums = CellSums(Scale(zeros, zeros + 1, zeros.astype(int)), shape)
    scales = sums.add(fields).scales()
    assert ("cell_means" in scales) == has_cell_means
    assert scales["scale_shape"] == [2, 1, 1]
