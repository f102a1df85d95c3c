"""The benchmarks on which a figure or a decision rests: `python -m bench.TIER.NAME`.

    core/           collectives, compression and kernels
    training/       steps, accuracy, data and checkpoints
    bridges/        PyTorch over hpcai, and solvers
    tools/          decoding, smaller models and forecasts
    headline/       README's figures, by one command
    results/        a page for each measurement, with its command
    harness/        what the benchmarks share
    versions.py     compares two checkouts
    two_hosts.sh    runs a command on two or more network namespaces

All of them let OpenBLAS choose the kernel for the processor: OPENBLAS_CORETYPE is removed before
numpy is loaded.
"""

import os

# The tier may be left out, as in the batch scripts that start `python -m bench.allreduce`.
__path__ += [os.path.join(__path__[0], tier) for tier in ("core", "training", "bridges", "tools")]

PINNED = os.environ.pop("OPENBLAS_CORETYPE", None)
"""The kernel that OPENBLAS_CORETYPE named, which the benchmarks print; None if it was not set."""
