"""The checks of the arguments of Python functions."""

import numpy as np
import pytest

from hpcai.core.arguments import require, whole
from hpcai.errors import UsageError


def test_a_number_in_a_string_is_no_number():
    require(epochs=(3, whole(1)), steps=(np.array(3), whole(1)))
    with pytest.raises(UsageError, match="epochs: expected a whole number from 1, got '3'"):
        require(epochs=("3", whole(1)))
