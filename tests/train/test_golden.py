"""Training matches the record (golden.py): bit for bit on the machine of the record, up to rounding
elsewhere.
"""

import json

import pytest

from tests.train import golden

pytestmark = pytest.mark.usefixtures("clean_environment")
RECORD = json.loads(golden.RECORD.read_text())


@pytest.mark.parametrize("name", golden.CONFIGURATIONS)
def test_training_matches_the_record(tmp_path, name):
    actual = golden.outcome(*golden.CONFIGURATIONS[name], tmp_path)
    recorded = RECORD["outcomes"][name]
    assert actual["losses"] == pytest.approx(recorded["losses"], rel=1e-3)
    if golden.machine() == RECORD["machine"]:
        assert actual == recorded


def test_all_that_is_recorded_is_compared():
    assert RECORD["outcomes"].keys() == golden.CONFIGURATIONS.keys()
