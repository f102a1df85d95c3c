"""What train/private/test_runs.py shares with other tests."""

import pytest

import hpcai

pytest.importorskip("dp_accounting")

BUDGET = "epsilon=1,delta=1e-5"

NOISE = "noise_multiplier=3,delta=1e-5"

SMALL = {"model": "softmax", "batch": 360, "steps": 12}
"""Three epochs of the digits, each with a checkpoint."""


def fit(folder, ranks=1, **options):
    values = SMALL | {"private": BUDGET, "run_dir": folder} | options
    return hpcai.run_threads(ranks, lambda comm: hpcai.fit(comm=comm, **values))[0]
