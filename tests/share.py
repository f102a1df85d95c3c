"""A share of the cases of all tests, drawn by a seed: what CI runs in minutes.

HPCAI_SHARE=4 keeps a quarter of each test's cases; of four tests with one case each, about one. HPCAI_SHARE=2+ keeps half of them, but
at least one of each test. HPCAI_SHARE_SEED says which (CI takes the commit's number, so that all have their turn).
"""

from __future__ import annotations

import os
import zlib
from collections import defaultdict


def drawn(items):
    """Return the collected tests that are to run, in their order: all unless HPCAI_SHARE is set."""
    setting, seed = os.environ.get("HPCAI_SHARE", "1"), os.environ.get("HPCAI_SHARE_SEED", "0")
    share, least = int(setting.removesuffix("+")), int(setting.endswith("+"))
    cases = defaultdict(list)
    for item in items:
        cases[item.nodeid.partition("[")[0]].append(item)
    kept = set()
    for name, same in cases.items():
        count = max(least, int(len(same) / share + draw(seed, name)))
        kept.update(sorted(same, key=lambda item: draw(seed, item.nodeid))[:count])
    return [item for item in items if item in kept]


def draw(seed, name):
    """Return a number from 0 to below 1, the same for the same seed and name."""
    return zlib.crc32(f"{seed} {name}".encode()) / 2**32
