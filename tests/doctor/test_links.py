"""The share of the link that the doctor reports, by made-up times."""

import pytest

from hpcai.comm import threads
from hpcai.comm.executors.links import Links, NodeLink
from hpcai.doctor import links
from hpcai.doctor.links import LinkUse


@pytest.mark.parametrize(
    "size, per_node, algorithm, nodes, carriers",
    [(2, 1, "", 2, 1), (6, 2, "", 3, 2), (5, 3, "", 2, 2), (4, 2, "ring", 2, 1)],
)
def test_rates_count_the_bytes_that_must_leave_a_node(
    size, per_node, algorithm, nodes, carriers, monkeypatch, tmp_path
):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    monkeypatch.setenv("HPCAI_ALGORITHM", algorithm)
    monkeypatch.setattr(Links, "measure", lambda self: NodeLink(1e-6, 1e9, 1 << 20))
    monkeypatch.setattr(links, "measure_seconds", lambda comm, call: 0.5)
    bits = 8 * 2 * (1 << 20) * (nodes - 1) / nodes
    assert (
        threads.run(size, links.measure)
        == [pytest.approx((1 << 20, 2 * bits, 8e9, carriers))] * size
    )


def test_a_small_share_names_its_limit():
    full = links.describe(LinkUse(1 << 26, 90e9, 95e9, 8), 100e9, "eth0")
    assert full == [
        "an all-reduce of 64 MiB sends 90 Gbit/s from each node: 90% of eth0 (100 Gbit/s), 95% of "
        "plain transfers (95 Gbit/s); 8 ranks per node send"
    ]
    assert "more ranks" in links.describe(LinkUse(1 << 26, 9e9, 10e9, 1), 100e9, "eth0")[1]
    assert (
        "the work on the nodes" in links.describe(LinkUse(1 << 26, 40e9, 95e9, 8), 100e9, "eth0")[1]
    )


@pytest.mark.parametrize("rate", [0, 10e9])
def test_a_rate_that_the_measurement_exceeds_is_unknown(rate):
    (line,) = links.describe(LinkUse(1 << 26, 20e9, 25e9, 1), rate, "eth0")
    assert line.endswith(
        "80% of plain transfers (25 Gbit/s); 1 rank per node sends; the link's own speed is unknown"
    )


def test_one_node_has_no_link():
    assert threads.run(2, lambda comm: list(links.findings(comm))) == [[], []]
