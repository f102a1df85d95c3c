"""Whatever servers had when ranks failed, in the end each parameter has each gradient once."""

import json
import random

import numpy as np
import pytest

from hpcai.parallel.zero import Piece
from hpcai.strategies.parameter_server.ledger import BatchPart, Ledger, PartMetrics, merge_ledgers

SIZE = 60
STEPS = 3
PARTS = 4


def cut(rng, servers):
    """The pieces of so many servers: two each, of which some are empty."""
    ends = sorted(rng.choices(range(SIZE + 1), k=2 * servers - 1))
    runs = [slice(*ends) for ends in zip([0, *ends], [*ends, SIZE], strict=True)]
    rng.shuffle(runs)
    return {
        10 + i: [Piece(run, slice(7, 7 + run.stop - run.start)) for run in runs[2 * i : 2 * i + 2]]
        for i in range(servers)
    }


@pytest.mark.parametrize("seed", range(40))
def test_failures_neither_lose_nor_repeat_a_gradient(seed):
    rng = random.Random(seed)
    counts = np.zeros((STEPS, PARTS, SIZE), int)
    ledger = Ledger(5, STEPS, PARTS)
    figures = {}
    for last in (False, False, False, True):
        pieces = cut(rng, rng.choice([1, 2, 3]))
        applied = {server: {} for server in pieces}
        for task in ledger.remaining():
            figures[task] = PartMetrics(rng.random(), 1.0)
            for server, own in pieces.items():
                if last or rng.random() < 0.6:
                    for piece in ledger.missing(task, own):
                        assert (
                            piece.shard.stop - piece.shard.start
                            == piece.flat.stop - piece.flat.start
                        )
                        counts[task.step - 5, task.part, piece.flat] += 1
                    applied[server][task] = figures[task]
        fresh = Ledger()
        fresh.load_json(json.loads(json.dumps(merge_ledgers(ledger, applied, pieces).to_json())))
        ledger = fresh
    assert (counts == 1).all()
    assert not list(ledger.remaining())
    assert ledger.done == {
        BatchPart(5 + i, part): figures[BatchPart(5 + i, part)]
        for i in range(STEPS)
        for part in range(PARTS)
    }
