"""A ledger of sample ids over random histories. HPCAI_FUZZ=1000 runs a thousand."""

import itertools
import json
import os

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from tests.data.loading import files

HISTORIES = int(os.environ.get("HPCAI_FUZZ", 12))
EPOCHS = 3


@pytest.mark.parametrize("seed", range(HISTORIES))
def test_any_history_gives_the_order_of_an_undisturbed_run(seed, tmp_path, monkeypatch):
    """Each life has its own ranks, nodes, batch and cache.

    It saves at a random batch, and goes on a little before it dies.
    """
    files.divide_finely(monkeypatch)
    rng = np.random.default_rng(seed)
    lengths = [int(rng.integers(1, 60)), *rng.integers(0, 60, rng.integers(0, 5)).tolist()]
    source = files.parquet(tmp_path, lengths, int(rng.integers(3, 30)))
    samples = sum(lengths)
    shuffle = [True, False, int(rng.integers(1, 80)), int(rng.integers(1, 80))][rng.integers(4)]
    undisturbed = files.alone(source, seed=seed, shuffle=shuffle)
    expected = [i for _ in range(EPOCHS) for batch in undisturbed for i in batch["id"].tolist()]
    assert all(
        sorted(expected[epoch * samples : (epoch + 1) * samples]) == [*range(samples)]
        for epoch in range(EPOCHS)
    )

    def life(comm, state, batch, cache, saved_after, lost):
        loader = hpcai.data.loader(
            source, batch, comm, 0 if state else seed, shuffle=shuffle, cache=cache
        )
        if state:
            loader.from_state(json.loads(state))
        batches = (files.check(share) for _ in range(loader.epoch, EPOCHS) for share in loader)
        kept = [*itertools.islice(batches, saved_after)]
        state = json.dumps(loader.state())
        list(itertools.islice(batches, lost))
        return kept, state

    ledger = []
    state = ""
    while not state or json.loads(state)["epoch"] < EPOCHS:
        monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(rng.choice([1, 2, 3, 8])))
        plan = (
            int(rng.integers(1, samples // 2 + 9)),
            bool(rng.integers(2)),
            int(rng.integers(0, 9)),
            int(rng.integers(3)),
        )
        by_rank, states = zip(
            *threads.run(int(rng.integers(1, 9)), life, state, *plan), strict=True
        )
        assert len(set(states)) == 1
        ledger = ledger + [i for batch in files.merged(by_rank) for i in batch]
        state = states[0]
    assert ledger == expected


@pytest.mark.mpi
@pytest.mark.parametrize("cache", [True, False])
def test_processes_share_the_order_of_one_rank(comm, tmp_path, monkeypatch, cache):
    files.divide_finely(monkeypatch)
    source = comm.on_root(lambda: files.parquet(tmp_path, [50, 0, 7, 130]))
    loader = hpcai.data.loader(source, 17, comm, cache=cache, shuffle=60)
    ours = files.merged(
        comm.allgather_object([files.check(share) for _ in range(2) for share in loader])
    )
    single = files.alone(source, 17, shuffle=60)
    assert ours == [batch["id"].tolist() for _ in range(2) for batch in single]
    comm.barrier()
