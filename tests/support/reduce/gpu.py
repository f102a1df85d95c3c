"""What reduce/test_gpu.py shares with other tests."""

import numpy as np

from hpcai.reduce.reducers.codec_table import CODECS
from tests.support import device

ARGUMENTS = {"BITS": "4", "RATIO": "0.1", "RANK": "2"}

NAMES = [
    f"{base}:{ARGUMENTS[argument]}" if argument else base
    for base, _, argument in (row.partition(":") for row in CODECS)
]
"""A value of --compress for every row of the table."""


def arrays_in(x):
    if isinstance(x, tuple):
        return [array for child in x for array in arrays_in(child)]
    return [np.array(device.off(x))] if x is not None else []
