"""Makes ranks of one machine choose their links as ranks of several hosts do, by made-up times."""

from hpcai.comm.executors import links
from hpcai.comm.executors.python import LinkKind
from hpcai.comm.transport import tcp_ring


def made_up_trials(monkeypatch, gbit=10.0, eager=1.0, connections=1.0, coded=1.0):
    """The trials run, and return the time of a link of `gbit`, times a factor for each way: one, or
    a long and a short transfer's.

    Returns the list of the ways that are timed on rank 0.
    """
    timed = []
    time_transfer = links.Links._time_transfer

    def made_up(self, way, rail_bytes, repeats, **form):
        time_transfer(self, way, rail_bytes, repeats, **form)
        if self.transport.rank == 0:
            timed.append(way)
        of_messages = eager if way.pacing == links.EAGER_PACING else 1.0
        factor = {LinkKind.CONNECTIONS: connections, LinkKind.CODED: coded}.get(
            way.link, of_messages
        )
        if isinstance(factor, tuple):
            factor = factor[repeats == links.SHORT_REPEATS]
        return factor * 8e-9 * rail_bytes * self.layout.smallest / gbit

    monkeypatch.setattr(links, "_is_one_machine", lambda facts: False)
    monkeypatch.setattr(links.Links, "_time_transfer", made_up)
    monkeypatch.setattr(tcp_ring, "reach", tcp_ring.Reach())
    # on a busy machine neighbors may take their time
    monkeypatch.setattr(tcp_ring, "HANDSHAKE_S", 60.0)
    monkeypatch.setattr(tcp_ring.host, "has_rdma", lambda: False)
    monkeypatch.setattr(tcp_ring.interfaces, "allowed", lambda: None)
    return timed
