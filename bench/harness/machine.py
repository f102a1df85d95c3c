"""The line that says where a benchmark ran."""

from __future__ import annotations

import os
import platform
import sys

import numpy as np

from bench import PINNED
from hpcai.bench.machine import processor_name
from hpcai.comm.communicator import Communicator
from hpcai.ops import blas


def processor() -> str:
    """Describe the processor, Python, numpy, and the BLAS kernel in use."""
    versions = f"Python {platform.python_version()}, numpy {np.__version__}"
    kernel = blas.describe()
    if PINNED:
        kernel += f" (OPENBLAS_CORETYPE={PINNED} was set and is not used)"
    return f"{processor_name()}, {os.cpu_count()} cores; {versions}, {kernel}"


def machine(comm: Communicator) -> str:
    """Describe the processor, the transport, and torch if it is loaded."""
    line = f"{processor()}, {comm.transport.describe()}"
    if "torch" in sys.modules:
        line += f", torch {sys.modules['torch'].__version__}"
    return line
