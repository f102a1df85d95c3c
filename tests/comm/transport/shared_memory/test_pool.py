"""Blocks of memory stay as long as any rank holds them."""

from types import SimpleNamespace

from hpcai.comm import threads
from hpcai.comm.transport.shared_memory.pool import PAGE, POOL_BYTES, BlockPool


def test_a_block_is_used_again_or_given_back_only_after_the_last_rank_dropped_it():
    def program(comm):
        given_back = []
        results = []
        pool = BlockPool(
            comm.transport, lambda number, stride: SimpleNamespace(stride=stride), given_back.extend
        )
        owners = [set(), set()]
        pool.drop_with(owners[0], pool.take(PAGE)[0])
        pool.drop_with(owners[1], pool.take(POOL_BYTES)[0])
        for dropping in (0, 1, None):
            if comm.rank == dropping:
                owners.clear()
            results.append((pool.take(PAGE)[0], [*given_back]))
        return results

    assert threads.run(2, program) == [[(3, []), (1, [2]), (4, [2])]] * 2


def test_the_pool_keeps_256_mib_and_hands_out_the_smallest_block_that_fits():
    given_back = []
    transport = SimpleNamespace(size=2, allreduce_object=lambda own, combine: own)
    pool = BlockPool(
        transport, lambda number, stride: SimpleNamespace(stride=stride), given_back.extend
    )
    assert [pool.take(mib << 20)[1].stride >> 20 for mib in (80, 47, 0)] == [80, 48, 2]
    pool.dropped.update([1, 2, 3])
    assert [pool.take(mib << 20)[0] for mib in (22, 40, 40)] == [4, 2, 1]
    assert (given_back, pool.dropped) == ([3], set())
