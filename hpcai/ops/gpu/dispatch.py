"""Runs an operation on cupy arrays by its CUDA kernel if it has one, else by its reference.

Only this module imports cupy. All other modules ask an array for its library (xp.namespace).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import cupy
import numpy as np
from cupyx.scipy import special

from hpcai.common.xp import on_its_gpu
from hpcai.ops.gpu import (  # noqa: F401  (they register their kernels)
    image_launches,
    language_launches,
    layer_launches,
    update_launches,
)
from hpcai.ops.gpu.launches import KERNELS
from hpcai.ops.reference import codecs, gated, images, layers, rows

REFERENCES = (layers, codecs, rows, images, gated)

library = cupy
erf = special.erf
layers.ERF[cupy] = erf


def implementation(operation: Callable[..., Any], dtype: np.dtype) -> Callable[..., Any]:
    """Return the function that runs an operation on GPU arrays.

    An operation without a reference works with any library.

    dtype: of the operation's first array.
    """
    name = operation.__name__
    references = (getattr(module, name) for module in REFERENCES if hasattr(module, name))
    reference = next(references, operation)
    if name in layer_launches.F32_ONLY and dtype == np.float64:
        return on_its_gpu(reference)
    return on_its_gpu(KERNELS.get(name, reference))
