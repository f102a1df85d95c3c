"""On 8 ranks: overlapped calls have the bits of the Python executor, which overlaps nothing.

The arguments are indices of CASES.
"""

import os
import sys
import zlib
from functools import partial
from unittest import mock

import numpy as np

import hpcai
from hpcai.comm.algorithms import hierarchical
from hpcai.comm.algorithms.schedule import OnNode
from hpcai.comm.executors import cost_model, links, native
from hpcai.common.xp import DTYPES
from tests.support.collectives import in_place
from tests.support.teams import with_threads

CASES = [
    # ranks on a node, threads of a rank, further variables
    (4, 1, {"HPCAI_RANKS_PER_NUMA": "2"}),
    (4, 3, {"HPCAI_RANKS_PER_NUMA": "2"}),
    (3, 1, {"HPCAI_RANKS_PER_NUMA": "2"}),
    (7, 1, {"HPCAI_RANKS_PER_NUMA": "2"}),
    (4, 3, {"HPCAI_STAGED_BYTES": "0"}),
    (4, 3, {"HPCAI_REACH": "0"}),
    (3, 1, {"HPCAI_REACH": "0"}),
    (2, 1, {"HPCAI_REACH": "0"}),
]
LENGTH = 8 * 45_001


def results_of(comm):
    """Return a checksum for each call, on private and symmetric arrays and on a mix of both."""
    values = np.random.default_rng(comm.rank).standard_normal(LENGTH, np.float32)
    values[::7] *= 0  # of either sign
    private = np.empty_like(values)
    symmetric = comm.symmetric_empty(LENGTH)
    calls = [
        lambda x: in_place(comm.allreduce, x, "max"),
        lambda x: in_place(comm.allreduce, x.astype(DTYPES["bf16"]), "mean"),
        lambda x: comm.allreduce(x, out=np.empty_like(x)),
        lambda x: comm.reduce_scatter(x, out=np.empty(LENGTH // 8, np.float32)),
        lambda x: comm.allgather(x[: LENGTH // 8], out=np.empty_like(x)),
        hpcai.GradientReducer(comm, "fp8").mean,
    ]
    for algorithm, skipped in (("hierarchical", 3), ("halving_doubling", 5)):
        for collective in (comm.allreduce, comm.reduce_scatter, comm.allgather):
            calls.append(partial(by_algorithm, collective, algorithm, skipped))
    checksums = []
    for x in (private, symmetric, symmetric if comm.rank % 2 else private):
        for call in calls:
            x[:] = values
            checksums.append(zlib.crc32(call(x).tobytes()))
    return checksums


def by_algorithm(collective, algorithm, skipped, x):
    """Plans are kept by length, so each algorithm skips another number of elements."""
    with mock.patch.object(cost_model, "choose_for", return_value=algorithm):
        return in_place(collective, x[skipped:])


def main():
    world = hpcai.init()
    hierarchical.BYTES_PER_PEER = 100_000  # several blocks
    links.FABRIC = links.FABRIC._replace(segment_bytes=70_000, column_bytes=1)
    links.Links.way = lambda *_: links.Way()  # whatever a trial would find
    for index in sys.argv[1:]:
        per_node, threads, variables = CASES[int(index)]
        variables = variables | {"HPCAI_RANKS_PER_NODE": str(per_node), "HPCAI_LOSSLESS": "0"}
        with mock.patch.dict(os.environ, variables), with_threads(threads):
            with mock.patch.object(native, "_row", wraps=native._row) as row:
                found = results_of(world.split(0))
            if world.rank % 3:  # the others must notice that
                os.environ["HPCAI_EXECUTOR"] = "python"
            expected = results_of(world.split(0))
        wrong = np.flatnonzero(np.not_equal(found, expected)).tolist()
        assert not wrong, (variables, threads, wrong)
        if world.rank == 0:
            steps = [call.args[0] for call in row.call_args_list]
            on_node = [step for step in steps if isinstance(step, OnNode)]
            assert any(step.windows for step in on_node)
            assert any(step.lag for step in on_node) == ("HPCAI_RANKS_PER_NUMA" in variables)
            print("equal", variables, flush=True)


if __name__ == "__main__":
    main()
