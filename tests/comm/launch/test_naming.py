import pytest

from hpcai.comm.launch.naming import host_list, rank_ranges


@pytest.mark.parametrize(
    "ranks, text",
    [
        ([0], "rank 0"),
        ([0, 1], "ranks 0, 1"),
        ([2, 3, 4], "ranks 2-4"),
        ([2, 3, 5], "ranks 2, 3, 5"),
        ([2, 4, 6, 8], "ranks 2, 4, 6, 8"),
        ([0, 2, 3, 4, 9], "ranks 0, 2-4, 9"),
        ([2, 4, 6, 8, 10], "ranks 2, 4, ..., 10"),
        (range(70), "ranks 0-69"),
        (range(3, 16384, 128), "ranks 3, 131, ..., 16259"),
        (range(99, -1, -1), "ranks 99, 98, ..., 0"),
        ([n * n for n in range(2, 12)], "ranks 4, 9, 16, 25, 36, 49, 64, 81 and 2 more"),
    ],
)
def test_ranks(ranks, text):
    assert rank_ranges(ranks) == text


@pytest.mark.parametrize(
    "hosts, text",
    [
        (["a"], "a"),
        (["nid000017"], "nid000017"),
        (["n9", "n10", "n8", "n"], "n,n[8-10]"),
        (["n09", "n9", "n010"], "n[9,09,010]"),
        (["x1c0n1", "x1c0n0", "x1c1n0"], "x1c0n[0-1],x1c1n0"),
        (["b1.site.org", "b2.site.org"], "b1.site.org,b2.site.org"),
        ([f"n{i}" for i in range(0, 40, 2)], "n[0,2,4,6,8,10,12,14] and 12 more"),
    ],
)
def test_hosts(hosts, text):
    assert host_list(hosts) == text
