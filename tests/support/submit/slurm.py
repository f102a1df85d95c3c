"""What submit/test_slurm.py shares with other tests."""

from pathlib import Path

ROOT = Path(__file__).parents[3]

TINY = ("--hidden", "16", "--batch", "64")
