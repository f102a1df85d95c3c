"""Reading a fixed number of bytes from another process of the job."""

import socket

import pytest

from hpcai.comm.launch import keyed


@pytest.fixture
def ended_after_five_bytes():
    reader, writer = socket.socketpair()
    with writer:
        writer.sendall(b"hello")
    with reader:
        reader.settimeout(60)
        yield reader


def test_an_end_before_the_last_byte_is_an_error(ended_after_five_bytes):
    assert keyed.receive(ended_after_five_bytes, 2, 60) == b"he"
    with pytest.raises(ConnectionError, match="the other side ended"):
        keyed.receive(ended_after_five_bytes, 4, 60)


def test_a_text_of_unknown_length_is_read_to_its_end(ended_after_five_bytes):
    assert keyed.receive(ended_after_five_bytes, 100, 60, exact=False) == b"hello"
