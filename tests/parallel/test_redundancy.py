"""Copies of shards that neighbors keep."""

import pytest

from hpcai.comm import threads
from hpcai.strategies.strategy import find_state
from hpcai.strategies.wrappers.redundant import Redundant
from hpcai.train.builders import class_weights
from hpcai.train.step import train_step
from tests.support.train.loop import options
from tests.support.train.planned import load, new_replica
from tests.train.elastic.runs import FLAGS


@pytest.mark.parametrize("more", [(), ("--class-weights", "1,2,3,4,5,6,7,8,9,100")])
@pytest.mark.parametrize("optimizer", ["adam", "momentum", "sgd"])
def test_a_backup_has_the_bits_of_the_shard(tmp_path, optimizer, more):
    chosen = options(
        tmp_path,
        *FLAGS,
        "--zero",
        "1",
        "--redundancy",
        "1",
        "--optimizer",
        optimizer,
        "--clip-norm",
        "0.5",
        *more,
    )

    def program(comm):
        dataset = load(chosen, comm)
        if chosen.class_weights:
            dataset = class_weights.resolve(chosen.class_weights, dataset, comm)
        replica = new_replica(chosen, dataset, comm)
        for at in range(5):
            share = slice(10 * comm.rank, 10 * comm.rank + 10)
            train_step(
                replica,
                dataset.x_train[share].astype("f8"),
                dataset.y_train[share],
                10 * comm.size,
                at,
                0.1,
            )
        replica.mesh.dp.barrier()
        return replica.buffers.optimizer, find_state(replica.state, Redundant).backup.state

    for ranks in (2, 3):
        results = threads.run(ranks, program)
        for rank in range(ranks):
            for name, array in results[rank - 1][0].items():
                assert results[rank][1][name].tobytes() == array.tobytes()
