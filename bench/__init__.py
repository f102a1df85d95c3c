"""Benchmarks: `python -m bench.NAME` under a launcher.

Results and their commands are in bench/results/.

All of them let OpenBLAS choose the kernel for the processor: OPENBLAS_CORETYPE is removed before
numpy is loaded.
"""

import os

PINNED = os.environ.pop("OPENBLAS_CORETYPE", None)
"""The kernel that OPENBLAS_CORETYPE named, which the benchmarks print; None if it was not set."""
