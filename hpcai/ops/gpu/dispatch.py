"""Verbs on the arrays of a GPU, which cupy makes: a kernel where there is one, else the verb's specification.

This module alone imports cupy. All others ask an array for its library (xp.namespace).
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import cupy
import numpy as np
from cupyx.scipy import special

from hpcai.core.xp import Array
from hpcai.ops.gpu import layer_launches
from hpcai.ops.gpu.launches import KERNELS
from hpcai.ops.reference import codecs, layers, rows

REFERENCES = (layers, codecs, codecs, rows, rows)

library, erf = cupy, special.erf


@functools.cache
def implementation(verb: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function that computes a verb on device arrays. A verb without a specification is written for any library."""
    name = verb.__name__
    found = next((getattr(module, name) for module in REFERENCES if hasattr(module, name)), verb)
    if name not in layer_launches.F32_ONLY:
        return KERNELS.get(name, found)

    def by_dtype(first: Array, *more: Any) -> Any:
        return (KERNELS[name] if first.dtype == np.float32 else found)(first, *more)

    return by_dtype
