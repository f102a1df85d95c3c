"""cupyx.scipy.special."""

import math

import numpy as np
from cupy._array import computed

_erf = np.vectorize(math.erf, otypes=[np.float64])


def erf(x):
    """Return the error function."""
    return computed(lambda values: _erf(values).astype(values.dtype) if values.size else values, x)
