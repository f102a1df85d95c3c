"""The benchmark's limits of time and memory, on a link of 1 MiB/s with two rails."""

from unittest.mock import Mock

import pytest

from hpcai.bench import link
from tests.support.comm.links import links_of


@pytest.mark.parametrize(
    "left_s, rank_bytes, nbytes, left_out",
    [
        (1000, 1 << 30, 64 << 20, None),
        (10, 1 << 30, 1 << 20, (2 << 20, "time")),
        (1000, 1 << 20, 1 << 20, (2 << 20, "memory")),
        (0, 1 << 30, None, (32 << 10, "time")),
        (1000, 1000, None, (32 << 10, "memory")),
    ],
)
def test_sizes_that_do_not_fit_are_named(left_s, rank_bytes, nbytes, left_out):
    links = links_of("abab")
    links._time_transfer = lambda way, rail_bytes, repeats, **form: 2 * rail_bytes / 2**20
    setting = Mock(comm=Mock(layout=links.layout, runner=Mock(links=links)), rank_bytes=rank_bytes)
    measured, omitted = link.measure(setting, Mock(left_s=lambda: left_s))
    assert (measured and measured.nbytes, omitted) == (nbytes, left_out)
