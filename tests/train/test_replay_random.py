"""The search for random numbers that a replay cannot repeat."""

import subprocess
import sys

PROFILED_AND_FROZEN = """
import cProfile, gc, pstats
import numpy as np
from hpcai.train.optional.replay_random import draws_unseeded

def later(): ...

rng = np.random.default_rng(0)
gc.freeze()
with cProfile.Profile() as profile:
    assert draws_unseeded(lambda: rng.random())
    assert not draws_unseeded(lambda: None)
    later()
assert gc.get_freeze_count()
assert "later" in pstats.Stats(profile).get_stats_profile().func_profiles
"""


def test_a_generator_is_found_under_a_profiler_and_among_frozen_objects():
    subprocess.run([sys.executable, "-c", PROFILED_AND_FROZEN], check=True)
