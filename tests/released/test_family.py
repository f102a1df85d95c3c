"""The verdicts of `make last-release` on its family of files and models."""

import math

import numpy as np
import pytest

from tests.support.family import verdicts
from tests.support.family.verdicts import Outcome

GOOD = Outcome(0.1, [12], [240, 60], 64, [0.02, 0.03])
POOR = GOOD._replace(error=0.9)
REFUSED = Outcome(refusal="DataError: x has nan; a new model with --impute mean takes it")


@pytest.mark.parametrize(
    "outcome, other, is_worse",
    [
        (POOR, GOOD, True),
        (POOR._replace(warnings=["give --sample-dim member,time"]), GOOD, True),
        (GOOD, POOR, False),
        (GOOD._replace(error=0.14), GOOD, False),
        (GOOD._replace(error=math.inf), GOOD, True),
        (POOR._replace(error=300), POOR, False),
        (REFUSED, POOR, True),
        (POOR, REFUSED, False),
        (REFUSED, REFUSED, False),
    ],
)
def test_clearly_worse(outcome, other, is_worse):
    assert verdicts.is_clearly_worse(outcome, other) == is_worse


@pytest.mark.parametrize(
    "change",
    [
        {"shape": [300]},
        {"samples": [239, 60]},
        {"steps": 8},
        {"losses": [0.0201, 0.03]},
        {"losses": [0.02, math.nan]},
        {"error": 0.09},
        {"refusal": "the process ended with exit code -11"},
    ],
)
def test_a_resume_may_differ_only_by_rounding(change):
    assert not [*verdicts.resume_differences(GOOD, GOOD._replace(error=0.100001))]
    assert len([*verdicts.resume_differences(GOOD, GOOD._replace(**change))]) == 1


@pytest.mark.slow
def test_the_error_is_that_of_the_probe_in_any_order_of_axes():
    for library in "h5py", "netCDF4", "xarray", "zarr":
        pytest.importorskip(library)
    from tests.support.family.members import MEMBERS

    assert len(MEMBERS) >= 100
    member = MEMBERS["levels-level"]
    exact = member.drawn("probe")[1].y.values
    assert member.error({"prediction": exact.transpose(1, 0, 3, 2)}) == 0
    means = np.broadcast_to(exact.mean((0, 2, 3), keepdims=True), exact.shape)
    assert member.error({"prediction": means}) == pytest.approx(1, abs=0.01)
    without_smallest_level = np.concatenate([exact[:, :-1], means[:, -1:]], 1)
    assert member.error({"prediction": without_smallest_level}) > 0.3
    assert member.error({"prediction": exact[1:]}) == math.inf
    assert member.error({"prediction": np.nan * exact}) == math.inf
