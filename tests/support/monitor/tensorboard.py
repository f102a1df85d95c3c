"""What monitor/test_tensorboard.py shares with other tests."""

import pytest

pytest.importorskip("tensorboardX")
from tensorboardX.proto import event_pb2


def records(folder):
    """The events of a folder's files: 8 bytes of length, 4 of its checksum, the event, 4 of its
    checksum.
    """
    for path in sorted(folder.iterdir()):
        content = path.read_bytes()
        while content:
            length = int.from_bytes(content[:8], "little")
            yield event_pb2.Event.FromString(content[12 : 12 + length])
            content = content[16 + length :]
