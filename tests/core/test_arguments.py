"""The checks of the arguments of Python functions."""

import numpy as np
import pytest

from hpcai.core.arguments import integer, require
from hpcai.errors import UsageError


def test_a_number_in_a_string_is_no_number():
    require(epochs=(3, integer(min=1)), steps=(np.array(3), integer(min=1)))
    with pytest.raises(UsageError, match="epochs: expected an integer from 1, got '3'"):
        require(epochs=("3", integer(min=1)))
