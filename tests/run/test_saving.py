"""The stages of a checkpoint, and the votes that advance them."""

import contextlib
import time
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from hpcai.checkpoint import naming
from hpcai.checkpoint.local import LocalStore
from hpcai.errors import CheckpointError
from hpcai.run import saving
from hpcai.run.queue import signals
from hpcai.run.saving import Saver
from hpcai.run.tracked.state import TrackedState
from tests.support.collectives import in_place
from tests.support.command import wait_for
from tests.support.nodes import on_nodes
from tests.support.run.ranks import on_ranks


def state_with(copier, comm):
    state = TrackedState(comm, lambda read: None)
    return SimpleNamespace(capture=lambda step: state.capture(step)._replace(copier=copier))


def gpu_copier():
    return mock.Mock(copying=lambda: contextlib.nullcontext(np.copyto))


@pytest.mark.parametrize("hosts, gpu_rank, stages", [("aba", None, 1), ("aba", 2, 2), ("ab", 1, 1)])
def test_only_ranks_that_share_a_shard_vote_on_their_copies(tmp_path, hosts, gpu_rank, stages):
    def program(comm):
        votes = signals.no_votes()
        saver = Saver(comm, LocalStore(tmp_path), 2, votes)
        copier = gpu_copier() if comm.rank == gpu_rank else None
        saver.save(state_with(copier, comm), 5)
        for _ in range(stages):
            saver.process_votes(signals.no_votes())
            wait_for(votes.any)
            assert (votes[signals.WRITTEN], votes.sum()) == (1, 1)
            saver.process_votes(in_place(comm.allreduce, votes.copy()))
        saver.process_votes(signals.no_votes())
        assert (saver.in_flight, saver.durable) == (True, 0)
        wait_for(lambda: comm.rank or votes.any())
        saver.process_votes(in_place(comm.allreduce, votes.copy()))
        assert (saver.in_flight, saver.durable, votes.sum()) == (False, 5, 0)
        if copier:
            copier.pin.assert_called_once()
            copier.waiter().assert_called_once()

    on_nodes(hosts, program)
    assert LocalStore(tmp_path).names() == [naming.name_of(5)]


@pytest.mark.parametrize("copy_fails", [False, True])
def test_shared_shards_are_committed_within_a_long_step_unless_a_copy_failed(tmp_path, copy_fails):
    def program(comm):
        votes = signals.no_votes()
        saver = Saver(comm, LocalStore(tmp_path), 2, votes)
        copier = gpu_copier()
        if copy_fails and comm.rank == 1:  # rank 0 writes the shard all the same
            copier.waiter().side_effect = RuntimeError("the GPU is lost")
        saver.save(state_with(copier, comm), 5)
        wait_for(votes.any)
        saver.process_votes(in_place(comm.allreduce, votes.copy()))
        wait_for(votes.any)
        if copy_fails:
            time.sleep(2 * saving.FIRST_LOOK_S)
        else:
            wait_for(saver.store.names)
        return saver.store.names(), bool(saver.finish())

    names = [] if copy_fails else [naming.name_of(5)]
    assert on_nodes("aa", program) == [(names, copy_fails)] * 2


def test_a_copy_that_fails_on_one_rank_fails_the_checkpoint_on_all(tmp_path):
    def program(comm):
        saver = Saver(comm, LocalStore(tmp_path), 2, signals.no_votes())
        copier = gpu_copier()
        if comm.rank == 2:
            copier.waiter().side_effect = RuntimeError("the GPU is lost")
        saver.save(state_with(copier, comm), 5)
        with pytest.raises(CheckpointError, match="the GPU is lost"):
            saver.close()
        return saver.durable

    assert on_ranks(3, program) == [0, 0, 0]
    assert not list(tmp_path.iterdir())
