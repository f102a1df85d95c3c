"""What parallel/test_parity.py shares with other tests."""

import os

STEPS = "20" if os.environ.get("HPCAI_ALL") else "6"

MODEL = [
    *["--layers", "4", "--width", "16", "--heads", "4", "--context", "12"],
    *["--steps", STEPS, "--batch", "16", "--micro-batches", "4", "--clip-norm", "1"],
]
