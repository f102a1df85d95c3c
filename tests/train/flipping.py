"""`python flipping.py KIND RANK STEP BIT OPTIONS`: hpcai.train with a planted fault (see
bench/training/guard.py).
"""

import sys
from pathlib import Path

from hpcai.train.__main__ import main

sys.path.insert(0, str(Path(__file__).parents[2]))
from bench.training.guard import Flip, planted

with planted(Flip(sys.argv[1], *map(int, sys.argv[2:5]))):
    sys.exit(main(sys.argv[5:]))
