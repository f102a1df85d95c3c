"""What comm/executors/test_links.py shares with other tests."""

from unittest.mock import Mock

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import links


def links_of(hosts):
    """Return rank 0's links in a job whose other ranks agree with it."""
    transport = Mock(rank=0, route=None, allreduce_object=lambda value, combine: value)
    return links.Links(transport, NodeLayout(hosts), Mock(links.NativeExecutor), Mock())
