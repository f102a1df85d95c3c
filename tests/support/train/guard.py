"""What train/test_guard.py shares with other tests."""

import numpy as np


def distance(first, second):
    return max(float(np.abs(first[name] - second[name]).max()) for name in first)
