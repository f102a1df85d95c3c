"""A share of the cases of all tests, drawn by a seed: what CI runs within an hour.

| variable | meaning |
|---|---|
| HPCAI_SHARE=4 | keep a quarter of each test's cases; of four tests with one case each, about one |
| HPCAI_SHARE=2+ | keep half of them, but at least one of each test |
| HPCAI_SHARE_SEED | says which; CI takes the commit's hash, so that all cases have their turn |
| HPCAI_SHARE_WHOLE | folders, separated by blanks, whose cases are all kept |
| HPCAI_SHARE_AFTER_QUICK=1 | leave out the cases that `make test` has just run |
"""

from __future__ import annotations

import hashlib
import os
from collections import defaultdict

QUICK_SHARE = "1000+"
QUICK_SEED = "0"
"""The share and the seed of `make test`."""


def drawn(items):
    """Return the collected tests that are to run, in their order: all unless HPCAI_SHARE is set."""
    setting = os.environ.get("HPCAI_SHARE", "1")
    seed = os.environ.get("HPCAI_SHARE_SEED", "0")
    folders = tuple(f"{folder}/" for folder in os.environ.get("HPCAI_SHARE_WHOLE", "").split())
    done = set()
    if os.environ.get("HPCAI_SHARE_AFTER_QUICK") == "1":
        quick = [item for item in items if "slow" not in item.keywords]
        done = _sample(quick, QUICK_SHARE, QUICK_SEED, done=set())
    left = [item for item in items if item not in done]
    kept = _sample(left, setting, seed, done)
    return [item for item in left if item in kept or item.nodeid.startswith(folders)]


def _sample(items, setting, seed, done):
    """Return a share of each test's cases. A test with a case in `done` needs no further one."""
    share = int(setting.removesuffix("+"))
    tried = {_test_name(item) for item in done}
    cases = defaultdict(list)
    for item in items:
        cases[_test_name(item)].append(item)
    kept = set()
    for name, same in cases.items():
        count = int(len(same) / share + draw(seed, name))  # rounded up or down at random
        if setting.endswith("+") and name not in tried:
            count = max(count, 1)
        shuffled = sorted(same, key=lambda item: draw(seed, item.nodeid))
        kept.update(shuffled[:count])
    return kept


def _test_name(item):
    return item.nodeid.partition("[")[0]


def draw(seed, name):
    """Return a number from 0 to below 1, the same for the same seed and name.

    A checksum will not do: CRC32 is linear, so similar names would be drawn together whatever the
    seed.
    """
    digest = hashlib.blake2b(f"{seed} {name}".encode(), digest_size=4).digest()
    return int.from_bytes(digest) / 2**32
